import { page } from "../lib/ui.js";

export const routes = { "/streams": (root) => root.append(page("Streams")) };

import { page } from "../lib/ui.js";

export const routes = { "/timeline": (root) => root.append(page("Timeline")) };

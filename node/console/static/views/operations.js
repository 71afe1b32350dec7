import { page } from "../lib/ui.js";

export const routes = { "/operations": (root) => root.append(page("Operations")) };

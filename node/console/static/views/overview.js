import { page } from "../lib/ui.js";

export const routes = { "/": (root) => root.append(page("Overview")) };

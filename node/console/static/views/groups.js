import { page } from "../lib/ui.js";

export const routes = { "/groups": (root) => root.append(page("Groups")) };

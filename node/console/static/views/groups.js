/** The consumer groups: their list, and each group's page. */

import { renderGroup } from "./groups/group.js";
import { renderList } from "./groups/list.js";

export const routes = { "/groups": renderList, "/group": renderGroup };

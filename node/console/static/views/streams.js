/** The routes for streams and their events. `streams/` has the parts. */
import { renderEvents, renderLive } from "./streams/events.js";
import { renderSearch } from "./streams/search.js";

export const routes = {
  "/streams": renderSearch,
  "/stream": (...view) => renderEvents("stream", ...view),
  "/tag": (...view) => renderEvents("tag", ...view),
  "/partition": (...view) => renderEvents("partition", ...view),
  "/live": renderLive,
};

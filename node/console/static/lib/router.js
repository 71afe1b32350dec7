/** Routes are in the URL's hash, as in `#/stream?id=order-1`, so the console works under any path prefix. */

let onChange = () => {};
let view = new AbortController();

/** Query parameters from an object or URLSearchParams. Arrays repeat the key; null values are skipped. */
export function search(params) {
  if (params instanceof URLSearchParams) return params.toString();
  const pairs = Object.entries(params ?? {}).flatMap(([key, values]) =>
    [values].flat().filter((value) => value != null).map((value) => [key, value]),
  );
  return new URLSearchParams(pairs).toString();
}

/** The link to a route. */
export function href(path, params) {
  const query = search(params);
  return `#${path}${query && "?"}${query}`;
}

/** The route in the address bar: `{path, params}`. */
export function current() {
  const [, path, query] = location.hash.match(/^#?([^?]*)\??(.*)$/s);
  return { path: path || "/", params: new URLSearchParams(query) };
}

/** Navigate. `replace` adds no history entry, and renders again only if the path changes. */
export function go(path, params, { replace = false } = {}) {
  const target = href(path, params);
  const isSamePath = path === current().path;
  if (replace || target === location.hash) history.replaceState(null, "", target);
  else history.pushState(null, "", target);
  if (!replace || !isSamePath) onChange();
}

/** A signal that aborts when the current view ends. */
export function leaving() {
  return view.signal;
}

/** End the current view. */
export function leave() {
  view.abort();
  view = new AbortController();
}

/** Call `callback` after each navigation. */
export function onNavigate(callback) {
  onChange = callback;
  addEventListener("hashchange", callback);
}

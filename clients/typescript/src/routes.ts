/**
 * Types a request by its route, such as `GET /v1/log`, and builds its URL. The types come from the OpenAPI
 * document, so a route, parameter or field that changes there is a compile error here.
 */

import type { components, paths } from "./api.js";
import { invalid } from "./errors.js";

export type Schemas = components["schemas"];

type Method = "get" | "post" | "delete";

export type Route = {
  [P in keyof paths]: {
    [M in Method]: paths[P][M] extends { responses: unknown } ? `${Uppercase<M>} ${P}` : never;
  }[Method];
}[keyof paths];

type Operation<R> = R extends `${infer M} ${infer P extends keyof paths}`
  ? paths[P][Lowercase<M> & Method]
  : never;

/** The type with read-only arrays, and with `undefined` allowed for each optional key. */
export type Input<T> = T extends readonly (infer Item)[]
  ? readonly Input<Item>[]
  : T extends object
    ? { [K in keyof T]: Input<T[K]> | (undefined extends T[K] ? undefined : never) }
    : T;

type Json<T> = T extends { content: { "application/json": infer Body } } ? Body : never;

export type Params<R extends Route> =
  Operation<R> extends { parameters: infer P; requestBody?: infer B }
    ? Input<Omit<P, "header" | "cookie"> & { body?: Json<B> }>
    : never;

export type QueryOf<R extends Route> = Params<R> extends { query?: infer Query } ? Query : never;

export type Result<R extends Route> =
  Operation<R> extends { responses: infer Responses } ? Json<Responses[keyof Responses]> : never;

export interface AnyParams {
  path?: Record<string, unknown> | undefined;
  query?: Record<string, unknown> | undefined;
  body?: unknown;
}

/** Names that a path cannot carry. They go into the parameter `id`, and the path gets `-`. */
const NOT_IN_PATH = new Set<unknown>(["", ".", "..", "-"]);

/** The path and query of a request. The result ends with `?` or `&`, ready for one more parameter. */
export function targetOf(template: string, { path = {}, query = {} }: AnyParams): string {
  let search = "?";
  const filled = template.replace(/\{(\w+)\}/g, (_, key: string) => {
    if (!NOT_IN_PATH.has(path[key])) return encode(key, path[key]);
    search += `id=${path[key]}&`;
    return "-";
  });
  for (const [key, values] of Object.entries(query)) {
    if (values === undefined) continue;
    for (const value of Array.isArray(values) ? values : [values]) search += `${key}=${encode(key, value)}&`;
  }
  return filled + search;
}

function encode(key: string, value: unknown): string {
  if (typeof value !== "string" && typeof value !== "number" && typeof value !== "boolean") {
    throw invalid(`${key} cannot be ${value === null ? "null" : `of type ${typeof value}`}`);
  }
  try {
    return encodeURIComponent(value); // URLSearchParams would replace a lone surrogate, and change the name
  } catch (error) {
    throw invalid(`${key} has a lone surrogate, so it is not valid Unicode`, error);
  }
}

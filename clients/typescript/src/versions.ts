/** The schema version of an event. As in `allsource.typed`, it is a key of the metadata. */

import { invalid } from "./errors.js";
import { isPlainObject } from "./json.js";

const KEY = "schema_version";

/** The metadata to store. It has version 1 too, because a registry can require a version. */
export function withSchemaVersion(metadata: unknown, version: number | undefined): unknown {
  if (version === undefined) return metadata;
  if (!isVersion(version)) throw invalid(`schemaVersion must be a whole number from 1, not ${version}`);
  const noted = hasKey(metadata) ? metadata[KEY] : undefined;
  if (noted === version) return metadata; // a copy of a stored event
  if (noted !== undefined)
    throw invalid(`the metadata has another ${KEY} than schemaVersion; remove that key`);
  const fields = metadata ?? {};
  if (!isPlainObject(fields)) {
    throw invalid("an event with a schemaVersion needs a plain object as its metadata, or none");
  }
  return Object.assign({ [KEY]: version }, fields, { [KEY]: version }); // the first key, as in Python
}

/** Give a stored event the version in its metadata. It is not enumerable, so a copy has only its own metadata's. */
export function showingSchemaVersion<Event extends { metadata: unknown }>(event: Event): Event {
  const { metadata } = event;
  if (!hasKey(metadata) || !isVersion(metadata[KEY])) return event;
  return Object.defineProperty(event, "schemaVersion", {
    value: metadata[KEY],
    configurable: true,
    writable: true,
  });
}

function hasKey(metadata: unknown): metadata is { [KEY]: unknown } {
  return typeof metadata === "object" && metadata !== null && KEY in metadata;
}

function isVersion(value: unknown): value is number {
  return Number.isSafeInteger(value) && (value as number) >= 1;
}

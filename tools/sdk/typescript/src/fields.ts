/** Merges and compares contract documents, treating values as the daemon stores them. */

import { isObject } from "./checks.js";
import { type Json, stringify } from "./json.js";
import { show } from "./log.js";

/** Responses omit these fields while they have their default. */
export const OMITTED: Json = {
  schemaVersion: null,
  localCommit: "none",
  failureStep: "none",
  postponement: { maxSeconds: null },
  retryWithinProviderWindow: false,
  supportedSchemaVersions: null,
};
const SETS = ["fingerprint.fields", "negativeAck.retryableReasons", "privacy.forbid"];
const UNITS: [RegExp, number][] = [
  [/^(w|wks?|weeks?)$/, 604800],
  [/^(d|days?)$/, 86400],
  [/^(h|hrs?|hours?)$/, 3600],
  [/^(m|mins?|minutes?)$/, 60],
  [/^(s|secs?|seconds?)$/, 1],
  [/^(ms|msecs?|millis?|milliseconds?)$/, 1e-3],
  [/^([uµ]s|[uµ]secs?|micros?|microseconds?)$/, 1e-6],
  [/^(ns|nsecs?|nanos?|nanoseconds?)$/, 1e-9],
];
const PART = /(\d+(?:[.,]\d+)?)\s*([a-zµ]+),?\s*/g;

export function merged(...documents: Json[]): Json {
  const result: Json = {};
  for (const [name, value] of documents.flatMap((document) => Object.entries(document))) {
    const base = result[name];
    if (value !== undefined) result[name] = isObject(value) ? merged(isObject(base) ? base : {}, value) : value;
  }
  return result;
}

/** The value of a duration such as "400d", "1h 30m" or "PT12H". */
function seconds(duration: string): number | undefined {
  const unsigned = duration.trim().replace(/^\+/, "");
  const text = /^p([\dwd]*)(?:t(.+))?$/.exec(unsigned.toLowerCase())?.slice(1).join("") ?? unsigned;
  if (!text || text.replace(PART, "")) return undefined;
  let total = 0;
  for (const [, count = "", unit = ""] of text.matchAll(PART)) {
    total += Number(count.replace(",", ".")) * (UNITS.find(([names]) => names.test(unit))?.[1] ?? NaN);
  }
  return Math.abs(total - Math.round(total)) < 1e-6 ? Math.round(total) : undefined;
}

function normal(name: string, value: unknown): string {
  if (name.endsWith("Seconds") && typeof value === "string") return stringify(seconds(value) ?? value);
  return stringify(
    SETS.includes(name) && Array.isArray(value) ? [...new Set(value.map((each) => stringify(each)))].sort() : value,
  );
}

export function differences(stored: unknown, wanted: unknown, name = ""): string[] {
  if (!isObject(stored) || !isObject(wanted)) {
    return normal(name, stored) === normal(name, wanted) ? [] : [`${name} is ${show(stored)}, not ${show(wanted)}`];
  }
  return Object.entries(wanted).flatMap(([key, value]) => {
    const path = name ? `${name}.${key}` : key;
    return Object.hasOwn(stored, key) ? differences(stored[key], value, path) : `${path} is not a contract field`;
  });
}

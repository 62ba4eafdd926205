/** JSON that keeps large integers exact. Producers in other languages use them as ids and amounts. */

import { randomUUID } from "node:crypto";
import { types } from "node:util";
import { ConfigurationError } from "./errors.js";

export type Json = Record<string, unknown>;

// Node 20 gives revivers no source text, so such an integer passes through as a string with this random prefix.
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");

/** Integers outside the safe range become bigints. */
export function parse(text: string): unknown {
  if (!/[:,[\s]-?\d{16}/.test(text)) return JSON.parse(text);
  let inString = false;
  const marked = text.replace(/\\.|"|-?\d[\d.eE+-]*/g, (token) => {
    if (token === '"') inString = !inString;
    return !inString && /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${MARK}${token}"` : token;
  });
  return JSON.parse(marked, (_, value: unknown) =>
    typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value,
  );
}

/** The type of an object whose contents `JSON.stringify` cannot see, such as a `Blob`, an `Error` or an iterator. */
function hiddenType(value: object): string | undefined {
  if (Array.isArray(value) || Object.getPrototypeOf(value) === Object.prototype) return undefined;
  if (value instanceof Error) return Object.keys(value).includes("message") ? undefined : "Error";
  const type = Object.prototype.toString.call(value).slice("[object ".length, -1);
  const isVisible = type === "Object" || types.isBoxedPrimitive(value) || types.isTypedArray(value);
  return isVisible || Object.keys(value).length ? undefined : type;
}

/** The class of an instance that has no public fields, but has getters or private fields. */
function privateType(value: object): string | undefined {
  let prototype = Object.getPrototypeOf(value) as object | null;
  if (prototype === Object.prototype || Array.isArray(value) || types.isTypedArray(value)) return undefined;
  if (Object.keys(value).length) return undefined;
  // The last prototype is `Object.prototype`, possibly of another realm, and has a getter of its own.
  for (; prototype && Object.getPrototypeOf(prototype); prototype = Object.getPrototypeOf(prototype) as object) {
    const hasGetter = Object.values(Object.getOwnPropertyDescriptors(prototype)).some((each) => "get" in each);
    if (hasGetter || String(prototype.constructor).includes("this.#")) return value.constructor.name || "object";
  }
  return undefined;
}

/**
 * Accepts bigints, and rejects `NaN`, `Infinity`, maps, sets and promises, which `JSON.stringify` would turn into `null`
 * or `{}`. `onLoss` receives the type of any other value that loses its contents. That is not certain for an
 * instance of the application's own class, which may have no data to send.
 */
export function stringify(document: unknown, onLoss?: (type: string, isCertain: boolean) => void): string {
  return JSON.stringify(document, function (this: Json, key, value: unknown) {
    const isOpaque = value instanceof Map || value instanceof Set || value instanceof Promise;
    if (isOpaque || (typeof value === "number" && !Number.isFinite(value))) {
      const what = isOpaque ? `a ${value.constructor.name}` : value;
      throw new ConfigurationError(`${JSON.stringify(key)} is ${what}, which JSON cannot represent; convert it first`);
    }
    if (onLoss && typeof value === "object") {
      const type = value ? hiddenType(value) : types.isDate(this[key]) && "invalid Date";
      const name = type || (value && privateType(value));
      if (name) onLoss(name, Boolean(type));
    }
    return typeof value === "bigint" ? `${MARK}${value}` : value;
  }).replace(MARKED, "$1");
}

/**
 * JSON that keeps integers exact, and tells a number from a bigint. Other languages read the same values.
 *
 * Digits outside the safe range are a bigint, so such a number is written with an exponent. A bigint inside that range
 * is followed by a tab, which is white space to other parsers, and which the daemon delivers unchanged.
 */

import { randomUUID } from "node:crypto";
import { types } from "node:util";
import { ConfigurationError } from "./errors.js";

export type Json = Record<string, unknown>;

// Node 20 gives revivers no source text, so such an integer passes through as a string with this random prefix.
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}([^"]+)"`, "g");

export function parse(text: string): unknown {
  if (!/[:,[\s]-?\d{16}/.test(text) && !text.includes("\t")) return JSON.parse(text);
  let inString = false;
  const marked = text.replace(/\\.|"|-?\d[\d.eE+-]*(\t(?=[,\]}]))?/g, (token, tab?: string) => {
    if (token === '"') inString = !inString;
    const isBig = !inString && /^-?\d+\t?$/.test(token) && (tab || !Number.isSafeInteger(Number(token)));
    return isBig ? `"${MARK}${token.trim()}"` : token;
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

/** Describes a value whose contents `JSON.stringify` would silently lose. `original` is the value before `toJSON`. */
function lossOf(value: unknown, original: unknown): string | undefined {
  if (typeof value === "number") return Number.isFinite(value) ? undefined : String(value);
  if (typeof value !== "object") return undefined;
  if (!value) return types.isDate(original) ? "an invalid Date" : undefined;
  const type = hiddenType(value);
  return type && `an instance of ${type}`;
}

export function stringify(document: unknown): string {
  const text = JSON.stringify(document, function (this: Json, key, value: unknown) {
    const loss = lossOf(value, this[key]);
    if (loss) {
      const place = key ? JSON.stringify(key) : "the data";
      throw new ConfigurationError(`${place} is ${loss}, which JSON cannot represent; convert it first`);
    }
    if (typeof value === "bigint") return `${MARK}${value}`;
    const isLarge = typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
    return isLarge ? `${MARK}${value.toExponential()}` : value;
  });
  return text.replace(MARKED, (_, digits: string) => (Number.isSafeInteger(Number(digits)) ? `${digits}\t` : digits));
}

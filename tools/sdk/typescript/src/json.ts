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

/** The integers that may be a bigint. It also finds them inside strings. */
const CANDIDATES = /[:,[\s](-?\d+\t(?=[,\]}])|-?\d{16,}(?![\d.eE]))/g;
const BACKSLASH = 92;
/** Deeper data may be circular, which `JSON.stringify` reports. */
const MAX_PLAIN_DEPTH = 32;

/** Whether the built-in functions handle it exactly. This check costs far less than a replacer or a search of the text. */
function isPlain(value: unknown, depth: number): boolean {
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || !value) return typeof value !== "bigint" && typeof value !== "function";
  if (!depth || "toJSON" in value) return false;
  if (Array.isArray(value)) return value.every((each) => isPlain(each, depth - 1));
  if (Object.getPrototypeOf(value) !== Object.prototype) return false;
  for (const key in value) if (!isPlain((value as Json)[key], depth - 1)) return false;
  return true;
}

/** The position of the next quotation mark that is not escaped. */
function nextQuote(text: string, from: number): number {
  for (let quote; (quote = text.indexOf('"', from)) >= 0; from = quote + 1) {
    let start = quote;
    while (text.charCodeAt(start - 1) === BACKSLASH) start--;
    if ((quote - start) % 2 === 0) return quote;
  }
  return Infinity;
}

/** Replaces the marked strings in place, which is several times as fast as a reviver. */
function revive(parent: Json): void {
  for (const key in parent) {
    const value = parent[key];
    if (typeof value === "object" && value) revive(value as Json);
    else if (typeof value === "string" && value.startsWith(MARK)) parent[key] = BigInt(value.slice(MARK.length));
  }
}

export function parse(text: string): unknown {
  if (text.includes("\t")) return parseExactly(text);
  // An integer that has lost digits is outside the safe range.
  const plain: unknown = JSON.parse(text);
  return isPlain(plain, MAX_PLAIN_DEPTH) ? plain : parseExactly(text);
}

function parseExactly(text: string): unknown {
  let [quote, inString] = [nextQuote(text, 0), false];
  const marked = text.replace(CANDIDATES, (match, digits: string, position: number) => {
    if (!digits.endsWith("\t") && Number.isSafeInteger(Number(digits))) return match;
    for (; quote < position; quote = nextQuote(text, quote + 1)) inString = !inString;
    return inString ? match : `${match[0]}"${MARK}${digits.trim()}"`;
  });
  const root: Json = { document: JSON.parse(marked) };
  if (marked.length > text.length) revive(root);
  return root.document;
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
  if (isPlain(document, MAX_PLAIN_DEPTH)) return JSON.stringify(document);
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

/** JSON that keeps large integers exact. Producers in other languages use them as ids and amounts. */

import { randomUUID } from "node:crypto";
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

/** Accepts bigints, and rejects values that `JSON.stringify` would turn into `null` or `{}`. */
export function stringify(document: unknown): string {
  return JSON.stringify(document, (key, value: unknown) => {
    const isOpaque = value instanceof Map || value instanceof Set || value instanceof Promise;
    if (isOpaque || (typeof value === "number" && !Number.isFinite(value))) {
      const what = isOpaque ? `a ${value.constructor.name}` : value;
      throw new ConfigurationError(`${JSON.stringify(key)} is ${what}, which JSON cannot represent; convert it first`);
    }
    return typeof value === "bigint" ? `${MARK}${value}` : value;
  }).replace(MARKED, "$1");
}

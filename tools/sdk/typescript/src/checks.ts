/** Validates options, because JavaScript callers have no compiler to do it. */

import { types } from "node:util";
import { ConfigurationError, MAX_SECONDS } from "./errors.js";
import { show } from "./log.js";

/** What an option must be, or undefined if the value is valid. */
export type Check = (value: unknown) => string | undefined;

export function rule(expected: string, isValid: (value: unknown) => boolean): Check {
  return (value) => (value === undefined || isValid(value) ? undefined : expected);
}

export function required(check: Check): Check {
  return (value) => check(value ?? null);
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return Object.prototype.toString.call(value) === "[object Object]";
}

export function seconds(minimum: number): Check {
  return rule(
    `a number of seconds from ${minimum} to ${MAX_SECONDS}`,
    (value) => typeof value === "number" && value >= minimum && value <= MAX_SECONDS,
  );
}

export function count(minimum: number): Check {
  return rule(
    `a whole number from ${minimum} to ${MAX_SECONDS}`,
    (value) => Number.isInteger(value) && !seconds(minimum)(value),
  );
}

export const text = rule("a string", (value) => typeof value === "string");
export const name = rule("a string that is not empty", (value) => typeof value === "string" && value !== "");
export const flag = rule("true or false", (value) => typeof value === "boolean");
export const object = rule("a plain object", isObject);
export const signal = rule("an AbortSignal", (value) => value instanceof AbortSignal);
/** A time in the past is due at once, which would hide a timestamp in seconds. */
export const time = rule(
  "a valid Date that is not in 1970; pass milliseconds to new Date, and not seconds",
  (value) => types.isDate(value) && (value.getTime() <= 0 || value.getUTCFullYear() > 1970),
);
export const callback = rule(
  "a function that is not a generator",
  (value) => typeof value === "function" && !types.isGeneratorFunction(value),
);

/** Also rejects unknown names: a misspelt `graceSeconds` or `transactionId` could repeat an effect. */
export function checkOptions<T extends object>(options: T, checks: Record<keyof T, Check>): void {
  if (!isObject(options))
    throw new ConfigurationError(`pass the options as an object with ${Object.keys(checks).join(", ")}`);
  for (const name of Object.keys(options)) {
    if (Object.hasOwn(checks, name)) continue;
    const known = Object.keys(checks);
    const similar = known.find((key) => key.toLowerCase().startsWith(name.toLowerCase().replaceAll("_", "")));
    throw new ConfigurationError(`unknown option ${show(name)}; use ${similar ?? `one of ${known.join(", ")}`}`);
  }
  for (const key in checks) {
    const expected = checks[key](options[key]);
    if (expected) throw new ConfigurationError(`${key} must be ${expected}`);
  }
}

/** Rejects arguments that would be ignored. */
export function checkCount(given: number, count: number, usage: string): void {
  if (given > count) throw new ConfigurationError(`too many arguments; use ${usage}`);
}

/** A name as one segment of a path. A name that a proxy could decode or normalize is sent in base64. */
export function segment(value: string): string {
  if (typeof value !== "string" || /^$|\p{Cs}/u.test(value))
    throw new ConfigurationError(`${show(value)} is not a usable name; pass valid Unicode that is not empty`);
  const isFragile = /[/\\%?#;\p{Cc}]|^\.\.?$|^~base64~/u.test(value);
  return isFragile ? `~base64~${Buffer.from(value).toString("base64url")}` : encodeURIComponent(value);
}

/** Unlike a spread, this keeps the methods of a class instance, such as its lookup. */
export function copy<T extends object>(options: T, checks: Record<keyof T, Check>): T {
  const entries = Object.keys(checks).map((key) => {
    const value: unknown = options[key as keyof T];
    return [
      key,
      typeof value === "function" && !Object.hasOwn(options, key) ? (value.bind(options) as unknown) : value,
    ];
  });
  return Object.fromEntries(entries) as T;
}

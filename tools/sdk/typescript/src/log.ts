/** Logging, and the conversion of arbitrary values to text. */

import { inspect, types } from "node:util";
import { Failure } from "./errors.js";

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

const MAX_TRACES = 256;
/** The directory of this library, unless it is part of a bundle. */
const LIBRARY = /([^\s(]+[\\/]dist[\\/])log\.js:/.exec(new Error().stack ?? "")?.[1];

function writer(level: string): (message: string) => void {
  return (message) => {
    const text = message.replace(/\p{Cc}/gu, (control) => (control === "\n" ? "\n  " : encodeURIComponent(control)));
    console.error(`comb-worker ${level}: ${text}`);
  };
}

export const standardError: Logger = { info: writer("info"), warn: writer("warning"), error: writer("error") };

export function show(value: unknown): string {
  return inspect(value, { breakLength: Infinity });
}

export function isError(value: unknown): value is Error {
  return value instanceof Error || types.isNativeError(value);
}

/** The type of a thrown value. Unlike its text, it contains no payload data. */
export function typeOf(error: unknown): string {
  if (!isError(error)) return typeof error;
  return error.name === "Error" ? error.constructor.name : error.name;
}

export function textOf(error: unknown): string {
  return isError(error) ? error.message || ((error as { code?: string }).code ?? error.name) : show(error);
}

/** The application's part of a stack trace. It ends where the library has called the application. */
function framesOf(error: unknown): string[] {
  if (!isError(error) || typeof error.stack !== "string") return [];
  const frames = error.stack.replace(error.message, "").match(/^ +at .*/gm) ?? [];
  const end = frames.findIndex((frame) => frame.includes("#outcome"));
  const isOwn = (frame: string) => !/[( ]node:|\(<anonymous>\)/.test(frame) && !(LIBRARY && frame.includes(LIBRARY));
  return frames.slice(0, end < 0 ? undefined : end).filter(isOwn);
}

/** One line with the causes. Omits an error's other properties, where HTTP clients keep their credentials. */
export function summaryOf(error: unknown, causes = 3): string {
  const text = isError(error) ? `${typeOf(error)}: ${textOf(error)}` : show(error);
  const cause = isError(error) && error.cause && causes ? `, caused by ${summaryOf(error.cause, causes - 1)}` : "";
  return truncate(text, 2000).replace(/[\p{Cc}\u2028\u2029]/gu, encodeURIComponent) + cause;
}

/** Adds a stack trace to the first error of each type and place. */
export class Traces {
  readonly #seen = new Set<string>();

  describe(error: unknown): string {
    const frames = error instanceof Failure ? [] : framesOf(error);
    const key = typeOf(error) + frames[0];
    const isNew = this.#seen.size < MAX_TRACES && !this.#seen.has(key);
    if (isNew) this.#seen.add(key);
    return [summaryOf(error), ...(isNew ? frames : [])].join("\n");
  }
}

/** Valid Unicode of at most this many bytes. */
export function truncate(text: string, bytes: number): string {
  return new TextDecoder().decode(Buffer.from(text).subarray(0, bytes), { stream: true });
}

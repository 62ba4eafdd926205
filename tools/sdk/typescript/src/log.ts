/** Logging, and the conversion of arbitrary values to text. */

import { inspect, types } from "node:util";

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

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

/** Omits an error's other properties, where HTTP clients keep their credentials. */
export function stackOf(error: unknown, causes = 3): string {
  if (!isError(error)) return show(error);
  const cause = error.cause && causes ? `\ncaused by ${stackOf(error.cause, causes - 1)}` : "";
  return (error.stack ?? error.message) + cause;
}

/** Valid Unicode of at most this many bytes. */
export function truncate(text: string, bytes: number): string {
  return new TextDecoder().decode(Buffer.from(text).subarray(0, bytes), { stream: true });
}

/** Interprets what the application's functions return, so that unfinished work or a failure does not count as success. */

import { types } from "node:util";
import { Failure } from "./errors.js";
import { isError, typeOf } from "./log.js";

/** Whether it is a list with promises, as `items.map(async ...)` returns. */
export function isPending(result: unknown): result is unknown[] {
  return Array.isArray(result) && result.some(types.isPromise);
}

/** Like `Promise.all`, but no work is left running when the message is retried. */
export async function settle(results: unknown[]): Promise<unknown[]> {
  await Promise.allSettled(results);
  return Promise.all(results);
}

/** Throws a returned `Retry`, `DeadLetter` or `NoEffect`. */
export function checked(result: unknown): unknown {
  if (result instanceof Failure) throw result;
  return result;
}

/** Describes a result that counts as success, although the function may have meant something else. */
export function doubtAbout(result: unknown): string | undefined {
  if (isError(result))
    return `returned the error ${typeOf(result)}, which counts as success; throw it to report a failure`;
  if (types.isGeneratorObject(result))
    return "returned a generator, which is not run and counts as success; do the work before returning";
  return undefined;
}

/** Interprets what the application's functions return, so that unfinished work or a failure does not count as success. */

import { isObject } from "./checks.js";
import { Failure } from "./errors.js";
import { isError } from "./log.js";

type Class = new (reason: string) => Error;

function members(value: unknown): unknown[] {
  if (Array.isArray(value)) return value;
  return value instanceof Set ? [...(value as Set<unknown>)] : [];
}

/** Includes the queries of an ORM, which run only when they are awaited. */
function isThenable(value: unknown): boolean {
  return typeof (value as Partial<PromiseLike<unknown>> | null | undefined)?.then === "function";
}

/** Whether it is a list or a set with promises, as `items.map(async ...)` returns. */
export function isPending(result: unknown): boolean {
  return members(result).some(isThenable);
}

/** Like `Promise.all`, but no work is left running when the message is retried. */
export async function settle(pending: unknown): Promise<unknown[]> {
  const results = members(pending).map(async (each) => checked(await each));
  await Promise.allSettled(results);
  return Promise.all(results);
}

/** Throws a returned `Retry`, `DeadLetter` or `NoEffect`. The class itself counts like an instance. */
export function checked(result: unknown): unknown {
  if (result instanceof Failure) throw result;
  if (typeof result === "function" && result.prototype instanceof Failure) throw new (result as Class)(result.name);
  return result;
}

/** Whether it is what `Promise.allSettled` reports for an error. */
function isRejection(value: unknown): boolean {
  return isObject(value) && value.status === "rejected" && "reason" in value;
}

/** Throws if the result of a consumer or a step is a failure, or work that has not run. */
export function checkSuccess(result: unknown): void {
  if (!result || (typeof result !== "object" && typeof result !== "function")) return;
  const fields = Object.getPrototypeOf(result) === Object.prototype ? Object.values(result) : [];
  const parts: unknown[] = [result, ...members(result), ...(fields as unknown[])];
  const failure = parts.find((part) => isError(part) || isRejection(part));
  if (failure) throw isError(failure) ? failure : (failure as PromiseRejectedResult).reason;
  const failed = parts.find((part): part is Response => part instanceof Response && part.status >= 400);
  if (failed) throw new Error(`the function returned a response with the status ${failed.status}`);
  const isIterator = /Generator|Iterator Helper/.test(Object.prototype.toString.call(result));
  if (isIterator || typeof result === "function")
    throw new TypeError("the function returned an iterator or a function, which never runs; do the work first");
  if (parts.some((part) => part instanceof Promise || (Array.isArray(part) && part[0] instanceof Promise)))
    throw new TypeError("the function returned nested promises, which are not awaited; return them in a flat list");
}

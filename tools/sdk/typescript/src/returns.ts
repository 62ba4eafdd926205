/** Interprets what the application's functions return, so that unfinished work or a failure does not count as success. */

import { types } from "node:util";
import { Failure } from "./errors.js";
import { isError, typeOf } from "./log.js";

type Class = new (reason: string) => Error;

function members(value: unknown): unknown[] {
  if (Array.isArray(value)) return value;
  return value instanceof Set ? [...(value as Set<unknown>)] : [];
}

/** Includes the queries of an ORM, which run only when they are awaited. */
function isThenable(value: unknown): boolean {
  return typeof (value as Partial<PromiseLike<unknown>> | null | undefined)?.then === "function";
}

function isClassOf(base: Class, value: unknown): value is Class {
  return typeof value === "function" && (value === base || value.prototype instanceof base);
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
  if (isClassOf(Failure, result)) throw new result(result.name);
  return result;
}

/** Whether it is an error, or what `Promise.allSettled` reports for one. */
function isRejection(value: unknown): boolean {
  if (typeof value !== "object" || !value) return false;
  return value instanceof Error || ("reason" in value && "status" in value && value.status === "rejected");
}

/** Describes a result that counts as success, although the function may have meant something else. */
export function doubtAbout(result: unknown): string | undefined {
  if (!result) return undefined;
  if (isError(result) || isClassOf(Error, result)) {
    const type = isError(result) ? typeOf(result) : result.name;
    return `returned the error ${type}, which counts as success; throw it to report a failure`;
  }
  if (typeof result === "function")
    return "returned a function, which is not called and counts as success; do the work before returning";
  const isGenerator = types.isGeneratorObject(result);
  if (isGenerator || Object.prototype.toString.call(result) === "[object Iterator Helper]") {
    const type = isGenerator ? "generator" : "lazy iterator";
    return `returned a ${type}, which is not run and counts as success; do the work before returning`;
  }
  if (members(result).some(isRejection))
    return "returned a list that contains an error, which counts as success; throw it to report a failure";
  const parts = Object.getPrototypeOf(result) === Object.prototype ? Object.values(result) : members(result);
  if (parts.some(isError))
    return "returned an object that contains an error, which counts as success; throw it to report a failure";
  if (result instanceof Response && result.status >= 400)
    return "returned a failed HTTP response, which counts as success; throw an error to report a failure";
  if (parts.some((part) => part instanceof Promise || (Array.isArray(part) && part[0] instanceof Promise)))
    return "returned nested promises, which are not awaited; return them in a flat list";
  return undefined;
}

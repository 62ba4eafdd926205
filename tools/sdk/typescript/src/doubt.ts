/** Marks the messages of a confirmed step that may already have run before a restore. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { MessageHeaders } from "./messages.js";

const inDoubt = new AsyncLocalStorage<true>();

export function runInDoubt<T>(step: () => T): T {
  return inDoubt.run(true, step);
}

/** Call it in the context of the code that pushes, because a request can carry the messages of several callers. */
export function withDoubt(headers: MessageHeaders | undefined): MessageHeaders | undefined {
  return inDoubt.getStore() ? { ...headers, "comb-in-doubt": "step" } : headers;
}

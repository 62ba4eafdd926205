/** Failures that are injected around the calls of handlers. */

import { Overdue } from "../calls.js";
import * as is from "../checks.js";
import { type Logger, summaryOf } from "../log.js";
import { type Intercept, SimulatedCrash } from "../session.js";

export interface FaultOptions {
  /** Default: any queue. */
  queue?: string;
  /** The number of calls that fail. Default: 1. */
  times?: number;
}

export class Fault {
  constructor(
    readonly kind: "loseRequest" | "loseResponse" | "crashAfterCall",
    readonly options: FaultOptions = {},
  ) {
    is.checkOptions(options, { queue: is.name, times: is.count(1) });
  }
}

/** The handler is not called, but the worker does not know that. A correct lookup allows another attempt. */
export function loseRequest(options?: FaultOptions): Fault {
  return new Fault("loseRequest", options);
}

/** The handler runs, and its outcome is lost. A correct lookup finds the result. */
export function loseResponse(options?: FaultOptions): Fault {
  return new Fault("loseResponse", options);
}

/** The handler runs, and the lease ends before the worker has reported its batch. */
export function crashAfterCall(options?: FaultOptions): Fault {
  return new Fault("crashAfterCall", options);
}

/** Applies one matching fault to each call, and removes it from `unused`. @internal */
export function injector(unused: Fault[], log: Logger): Intercept {
  return async (queue, call) => {
    const fault = unused.find(({ options }) => (options.queue ?? queue) === queue);
    if (!fault) return call();
    unused.splice(unused.indexOf(fault), 1);
    if (fault.kind !== "loseRequest") {
      await call().catch((error: unknown) => {
        if (error instanceof Overdue) throw error;
        log.warn(`${fault.kind} hides this failure of the handler: ${summaryOf(error)}`);
      });
    }
    throw fault.kind === "crashAfterCall" ? new SimulatedCrash() : new Error(`injected by ${fault.kind}`);
  };
}

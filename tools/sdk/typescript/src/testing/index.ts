/** Tests handlers and lookups against a real daemon, with any test runner. */

export { Daemon, type DaemonOptions, type StoredDeadLetter } from "./daemon.js";
export { crashAfterCall, type Fault, type FaultOptions, loseRequest, loseResponse } from "./faults.js";
export type { IdleOptions } from "./idle.js";

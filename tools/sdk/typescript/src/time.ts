/** Waiting and cancellation. All times are in seconds. */

import { setMaxListeners } from "node:events";

export const MAX_BACKOFF_SECONDS = 60;
const LATE_SECONDS = 0.25;

/** Monotonic time, which is the same on all threads. */
export function now(): number {
  const [seconds, nanoseconds] = process.hrtime();
  return seconds + nanoseconds / 1e9;
}

/** The difference between two of the daemon's timestamps. */
export function secondsBetween(start: string, end: string): number {
  return (Date.parse(end) - Date.parse(start)) / 1000;
}

export function nextDelay(previous: number): number {
  return Math.min(Math.max(1, 2 * previous), MAX_BACKOFF_SECONDS);
}

/** A controller whose signal may have any number of listeners. */
export function sharedController(): AbortController {
  const controller = new AbortController();
  setMaxListeners(0, controller.signal);
  return controller;
}

/** Calls `listener` when the signal is aborted, or now if it already is. Returns a function that removes it. */
export function onAbort(signal: AbortSignal | undefined, listener: (reason: Error) => void): () => void {
  const notify = () => listener(signal?.reason as Error);
  if (signal?.aborted) notify();
  else signal?.addEventListener("abort", notify);
  return () => signal?.removeEventListener("abort", notify);
}

/**
 * A timeout that is cheap to set again, because a later time keeps the running timer. It does not keep the process alive.
 *
 * If it is late because the event loop was blocked, it starts again, so that waiting I/O is read first.
 */
export class Deadline {
  #seconds = 0;
  #due = 0;
  #firesAt = Infinity;
  #timer: NodeJS.Timeout | undefined;

  constructor(private readonly expire: () => void) {}

  set(seconds: number): void {
    this.#seconds = seconds;
    this.#due = now() + seconds;
    if (this.#due < this.#firesAt) this.#start(seconds);
  }

  clear(): void {
    clearTimeout(this.#timer);
    this.#firesAt = Infinity;
  }

  #start(seconds: number): void {
    this.clear();
    this.#firesAt = this.#due;
    this.#timer = setTimeout(() => this.#fire(), seconds * 1000).unref();
  }

  #fire(): void {
    const remaining = this.#due - now();
    this.clear();
    if (remaining > 0) this.#start(remaining);
    else if (-remaining < LATE_SECONDS) this.expire();
    else this.set(this.#seconds);
  }
}

/** An event that stays set. Unlike a race against a promise, a wait that times out leaves no listener behind. */
export class Latch {
  readonly #waiters = new Set<() => void>();
  isSet = false;

  set(): void {
    this.isSet = true;
    for (const wake of this.#waiters) wake();
  }

  /** Returns whether the event happened in time. Throws the signal's reason. */
  async wait(seconds: number, signal?: AbortSignal): Promise<boolean> {
    if (this.isSet) return true;
    let wake = () => {};
    const woken = new Promise<void>((resolve) => (wake = resolve));
    const timer = seconds === Infinity ? undefined : setTimeout(wake, Math.max(0, seconds * 1000));
    const unlisten = onAbort(signal, wake);
    this.#waiters.add(wake);
    await woken;
    this.#waiters.delete(wake);
    unlisten();
    clearTimeout(timer);
    if (!this.isSet) signal?.throwIfAborted();
    return this.isSet;
  }
}

export async function sleep(seconds: number, signal?: AbortSignal): Promise<void> {
  await new Latch().wait(seconds, signal);
}

/** A running function of the application. It may never end, and its rejection is never unhandled. */
export class Job<T = unknown> {
  readonly ended = new Latch();
  readonly result: Promise<T>;
  failed = false;

  constructor(run: () => T | PromiseLike<T>) {
    this.result = new Promise((resolve) => resolve(run()));
    void this.result.catch(() => (this.failed = true)).then(() => this.ended.set());
  }
}

/**
 * Keeps queues whose rows are being rejected from delaying the others.
 *
 * Finding a rejected row takes several requests, so thousands of them at the head of the table would hold up every later
 * row for minutes. The relay therefore reads its batches without such queues, and tries them in the share of its time
 * that it gives to retries. The order within a queue is not affected.
 */

import { now } from "../time.js";

const LAG_SECONDS = 60;
const MAX_QUEUES = 10_000;

/** Applies a pattern of a policy, in which `*` stands for any text. */
export function matches(pattern: string, queue: string): boolean {
  const [first = "", ...rest] = pattern.split("*");
  const last = rest.pop();
  if (last === undefined || !queue.startsWith(first)) return queue === pattern;
  let position = first.length;
  for (const part of rest) {
    if ((position = queue.indexOf(part, position)) < 0) return false;
    position += part.length;
  }
  return queue.slice(position).endsWith(last);
}

/** The queues, by `pauseKey`, that have had a new row rejected within LAG_SECONDS and none published since. */
export class Laggards {
  /** The oldest is first. */
  readonly #entries = new Map<string, { end: number; lags: boolean }>();

  /** Without `atOnce`, the queue lags only from its second rejection on. */
  add(key: string, atOnce = true): void {
    const lags = this.#entries.delete(key) || atOnce;
    this.#entries.set(key, { end: now() + LAG_SECONDS, lags });
    if (this.#entries.size > MAX_QUEUES) this.#entries.delete(this.#entries.keys().next().value!);
  }

  remove(keys: string[]): void {
    for (const key of keys) this.#entries.delete(key);
  }

  current(): string[] {
    for (const [key, { end }] of this.#entries) if (end <= now()) this.#entries.delete(key);
    return [...this.#entries].filter(([, { lags }]) => lags).map(([key]) => key);
  }
}

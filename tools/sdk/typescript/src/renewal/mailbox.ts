/**
 * Passes orders to the renewal thread through shared memory, because posting a message costs more than handling one.
 *
 * The sender appends JSON to a buffer, which the thread reads at its next tick. An order that is urgent or does not fit
 * is posted instead, and so are all later ones until the thread has caught up. The thread reads the buffer before each
 * posted order, so the sequence is kept. It then empties the buffer, which is safe because the sender is not writing.
 */

import type { MessagePort } from "node:worker_threads";
import { parse, stringify } from "../json.js";

const BUFFER_BYTES = 1 << 20;
/** Indexes of the counters: the bytes in the buffer, and the posted orders that the thread has not received. */
const [LENGTH, POSTED] = [0, 1];
const COUNTER_BYTES = 8;
/** The most UTF-8 bytes for one UTF-16 code unit. */
const UNIT_BYTES = 3;

/** One end of the mailbox. Both ends have the same `memory`. */
export class Mailbox<T> {
  readonly #counters: Int32Array;
  readonly #buffer: Buffer;
  #read = 0;

  constructor(
    private readonly port: MessagePort,
    readonly memory = new SharedArrayBuffer(BUFFER_BYTES),
  ) {
    this.#counters = new Int32Array(memory, 0, 2);
    this.#buffer = Buffer.from(memory, COUNTER_BYTES);
  }

  send(order: T): void {
    if (Atomics.load(this.#counters, POSTED)) return this.post(order);
    const text = `,${stringify(order)}`;
    const length = Atomics.load(this.#counters, LENGTH);
    if (length + UNIT_BYTES * text.length > this.#buffer.length) return this.post(order);
    Atomics.store(this.#counters, LENGTH, length + this.#buffer.write(text, length));
  }

  /** Sends an order that must not wait for the next tick. */
  post(order: T): void {
    Atomics.add(this.#counters, POSTED, 1);
    this.port.postMessage(order);
  }

  /** Passes each posted order to `obey`, and returns a function that passes it the orders in the buffer. */
  listen(obey: (order: T) => void): () => void {
    const read = () => {
      const [start, end] = [this.#read, Atomics.load(this.#counters, LENGTH)];
      this.#read = end;
      if (end > start)
        for (const order of parse(`[${this.#buffer.toString("utf8", start + 1, end)}]`) as T[]) obey(order);
    };
    this.port.on("message", (order: T) => {
      read();
      Atomics.store(this.#counters, LENGTH, (this.#read = 0));
      Atomics.sub(this.#counters, POSTED, 1);
      obey(order);
    });
    return read;
  }
}

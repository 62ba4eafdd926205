/** The worker's side of the renewal thread. */

import { MessageChannel, receiveMessageOnPort, Worker as Thread } from "node:worker_threads";
import { CombError, ConfigurationError } from "../errors.js";
import type { Lease } from "../lease.js";
import { textOf } from "../log.js";
import type { Run } from "../session.js";
import type { KnownMap } from "../shards.js";
import { Latch } from "../time.js";
import { Mailbox } from "./mailbox.js";
import { PROGRAM } from "./program.js";
import type { LeaseTerms, Notice, Order, Setup } from "./protocol.js";

export class Keeper {
  readonly ready = new Latch();
  readonly #channel = new MessageChannel();
  readonly #mailbox = new Mailbox<Order>(this.#channel.port1);
  readonly #leases = new Map<string, Lease>();
  #thread: Thread | undefined;
  #token: string | undefined;
  #map: KnownMap;

  constructor(private readonly run: Run) {}

  start(): void {
    const { transport, watchdog } = this.run;
    const { port1, port2: port } = this.#channel;
    const { credentials, tokenSource: token, deployment } = transport;
    const { mayExit, shared } = watchdog;
    const setup: Setup = {
      urls: deployment.configured.urls,
      credentials,
      token,
      mayExit,
      shared,
      mailbox: this.#mailbox.memory,
    };
    const fail = (cause: unknown) => {
      const text = `the thread that renews leases has failed: ${textOf(cause)}; the worker needs node:worker_threads`;
      this.run.fail(new ConfigurationError(text, { cause }));
    };
    try {
      // The application's flags, such as a loader, are not meant for this program.
      const options = { eval: true, execArgv: [], workerData: { ...setup, port }, transferList: [port] };
      (this.#thread = new Thread(PROGRAM, options)).on("error", fail).unref();
    } catch (error) {
      fail(error);
    }
    port1.on("message", (notice: Notice) => this.#receive(notice)).unref();
  }

  close(): void {
    this.#channel.port1.close();
    void this.#thread?.terminate();
  }

  send(...order: Order): void {
    this.#mailbox.send(order);
  }

  /** Receives the token of each request of the worker, because the thread may need it while the loop is blocked. */
  readonly useToken = (token: string): void => {
    if (token !== this.#token) this.#mailbox.post(["token", (this.#token = token)]);
  };

  keep(lease: Lease, terms: LeaseTerms): void {
    const { deployment } = this.run.transport;
    if (deployment.map !== this.#map) this.#mailbox.post(["deployment", deployment.knowledge]);
    this.#map = deployment.map;
    this.#leases.set(lease.id, lease);
    this.send("keep", terms);
  }

  drop(id: string): void {
    if (this.#leases.delete(id)) this.send("drop", id);
  }

  /** Reads the notices that have arrived while the event loop was blocked. */
  catchUp(): void {
    for (let next; (next = receiveMessageOnPort(this.#channel.port1));) this.#receive(next.message as Notice);
  }

  #receive(notice: Notice): void {
    const { transport } = this.run;
    if (notice[0] === "renewed") this.#leases.get(notice[1])?.renewed(notice[2]);
    else if (notice[0] === "lost") this.#leases.get(notice[1])?.lost(notice[2]);
    else if (notice[0] === "sent") this.#leases.get(notice[1])?.sent(notice[2], notice[3]);
    else if (notice[0] === "warning") transport.log.warn(notice[1]);
    else if (notice[0] === "blocked") this.run.watchdog.fail(new CombError(notice[1]));
    else if (notice[0] === "ready") this.ready.set();
    else {
      // The worker's own requests report a token function that fails.
      const fresh = transport.token().catch(() => undefined);
      void fresh.then((token) => this.#mailbox.post(["token", (this.#token = token ?? this.#token ?? "")]));
    }
  }
}

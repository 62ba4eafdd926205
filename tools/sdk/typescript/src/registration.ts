/** The start-up request of a handler. The daemon creates the queue, the group and the contract, or compares them. */

import { ConfigurationError, Rejected } from "./errors.js";
import { type Json } from "./json.js";
import { DEFAULT_GROUP } from "./messages.js";
import {
  type BatchConsumerOptions,
  type ConsumerOptions,
  DEFAULT_EFFECT_SECONDS,
  DEFAULT_LEASE_SECONDS,
  type EffectOptions,
} from "./options.js";
import { type Recurring } from "./recurring.js";
import { type Session } from "./session.js";
import { agreeOnStart, registerPath } from "./spread.js";
import { type Agreement } from "./terms.js";

export type Registration = { queue: string; schedule?: Recurring } & (
  | { kind: "consumer"; options: ConsumerOptions }
  | { kind: "batch"; options: BatchConsumerOptions }
  | { kind: "effect"; options: EffectOptions }
);

export interface Registered {
  start: string | null;
  /** Goes with each pop. */
  registration: string;
  effect?: Agreement;
}

const groupOf = ({ options }: Registration) => options.group || DEFAULT_GROUP;

function describeEffect(options: EffectOptions): Json {
  const { handler, timeoutSeconds = DEFAULT_EFFECT_SECONDS, graceSeconds, source, ordered, contract = {} } = options;
  const flags = ["repeatable", "handoff", "lookup", "confirmed", "failed"] as const;
  return {
    name: ["", "handler", "bound handler"].includes(handler.name) ? options.group : handler.name,
    timeoutMs: Math.ceil(timeoutSeconds * 1000),
    graceMs: graceSeconds && Math.ceil(graceSeconds * 1000),
    leaseSeconds: options.leaseSeconds ?? DEFAULT_LEASE_SECONDS,
    source,
    ordered,
    contract,
    update: Boolean(options.updateContract),
    ...Object.fromEntries(flags.map((name) => [name, Boolean(options[name])])),
  };
}

function rethrow(cause: unknown): never {
  if (!(cause instanceof Rejected) || ![400, 403, 409].includes(cause.status)) throw cause;
  throw new ConfigurationError(cause.message.replaceAll("update_contract", "updateContract"), { cause });
}

export class Registrar {
  readonly #worker: Json;
  #start: string | undefined;

  constructor(
    readonly own: Registration,
    all: Registration[],
  ) {
    this.#start = own.options.start;
    this.#worker = {
      otherGroups: all.filter((other) => other !== own && other.queue === own.queue).map(groupOf),
      effect: own.kind === "effect" ? describeEffect(own.options) : undefined,
    };
  }

  /** Chooses one start for all shards of a spread queue. Waits for any of them. */
  async agree(session: Session): Promise<void> {
    const { transport } = session.run;
    for (; ; await session.sleep(1)) {
      try {
        this.#start = await agreeOnStart(transport, this.own.queue, groupOf(this.own), this.#start, this.#worker);
        return;
      } catch (error) {
        if (!transport.mayResend(error)) rethrow(error);
        transport.warn(error);
      }
    }
  }

  /** A repeat, as after a restore, states the start of the first response. */
  async register(session: Session): Promise<Registered> {
    const [path, body] = [
      registerPath(this.own.queue, groupOf(this.own)),
      { start: this.#start, worker: this.#worker },
    ];
    const registered = await session.request<Registered>("POST", path, body).catch(rethrow);
    this.#start = registered.start ?? this.#start;
    return registered;
  }
}

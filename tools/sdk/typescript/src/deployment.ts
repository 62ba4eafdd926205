/** The map of shards as far as a client has learnt it, and the nodes of each shard. */

import { type Connections } from "./connections.js";
import { ConfigurationError } from "./errors.js";
import { show } from "./log.js";
import { Nodes } from "./nodes.js";
import type { KnownMap, ShardMap } from "./shards.js";
import { Job, now } from "./time.js";

export const MAP_PATH = "/api/v1/shards";
const CONFIRM_SECONDS = 1;
const REFRESH_SECONDS = 2;
/** A refresh asks this many URLs, and the next one continues with the following. */
const REFRESH_URLS = 3;

type Headers = Record<string, string>;

/** What a daemon says about shards, in a 421 or at MAP_PATH. */
export interface Directions {
  shard?: number | null;
  active?: boolean;
  map?: ShardMap | null;
  owner?: { shard: number };
}

export class Deployment {
  /** A newer map is another object. */
  map: KnownMap;
  /** The shards whose latest request failed. */
  readonly failing = new Set<number>();
  /** The latest `Comb-Position` of each shard. Sending it back lets a daemon notice that it has lost commits. */
  readonly positions = new Map<number, string>();
  readonly #nodes = new Map<number, Nodes>();
  #isConfiguredFirst = true;
  #nextRefresh = 0;
  #asked = 0;
  #confirming: Job | undefined;

  constructor(
    readonly configured: Nodes,
    private readonly connections: Connections,
  ) {}

  nodes(shard: number): Nodes {
    const { map } = this;
    // The map's URLs may be unreachable from here, which must not matter until a rule needs them.
    if (!map || (shard === 0 && !map.rules.length && this.#isConfiguredFirst)) return this.configured;
    let nodes = this.#nodes.get(shard);
    if (nodes) return nodes;
    const { urls } = map.shards[shard]!;
    if (!this.#permitted(urls).length) {
      throw new ConfigurationError(
        `shard ${shard} has the URL ${show(urls[0])}, but this client uses TLS; give the shard an https URL in the map`,
      );
    }
    this.#nodes.set(shard, (nodes = new Nodes(this.#permitted(urls), this.connections)));
    return nodes;
  }

  #permitted(urls: string[]): string[] {
    const isSecure = (url: string) => url.startsWith("https:");
    return this.configured.urls.every(isSecure) ? urls.filter(isSecure) : urls;
  }

  /** Takes the map from a 421 of `url`, if it is the first one or a newer one of the same deployment. */
  async learn(directions: Directions, url: string, headers: Headers, signal?: AbortSignal): Promise<void> {
    if (!this.map && directions.map?.shards?.length) {
      this.#confirming ??= new Job(() => this.#confirm(directions.map!, directions.shard, headers));
      await this.#confirming.ended.wait(Infinity, signal);
    }
    this.#adopt(directions, url);
  }

  /** A shard that was replaced still serves its old map, so the first map is compared with those of the others. */
  async #confirm(first: ShardMap, from: Directions["shard"], headers: Headers): Promise<void> {
    const others = first.shards.filter((_, shard) => shard !== from);
    const responses = await Promise.allSettled(
      others.map(({ urls }) =>
        Promise.any(this.#permitted(urls).map((url) => this.#read(url, headers, CONFIRM_SECONDS))),
      ),
    );
    this.map = first;
    for (const response of responses) if (response.status === "fulfilled") this.#adopt(response.value);
  }

  async #read(url: string, headers: Headers, seconds: number): Promise<Directions> {
    const { status, text } = await this.connections.exchange(url, { method: "GET", path: MAP_PATH, headers, seconds });
    if (status !== 200) throw new Error(`HTTP ${status}`);
    return JSON.parse(text) as Directions;
  }

  #adopt({ map, shard, active }: Directions, url = ""): void {
    if (!map?.shards?.length || active === false || this.map?.deployment !== map.deployment) return;
    if (map.version > this.map.version) {
      this.map = map;
      this.#nodes.clear();
    }
    const isFirst = shard === 0 && map.shards[0]?.id === this.map.shards[0]?.id;
    if (!isFirst && this.configured.urls.includes(url)) this.#isConfiguredFirst = false;
  }

  /** Asks the other shards for the map in the background, because this one may have moved. */
  failed(shard: number, headers: Headers): void {
    if (!this.map) return;
    this.failing.add(shard);
    if (now() < this.#nextRefresh) return;
    this.#nextRefresh = now() + REFRESH_SECONDS;
    const others = this.map.shards.flatMap(({ urls }, number) => (number === shard ? [] : this.#permitted(urls)));
    const urls = [...new Set([...others, ...this.configured.urls])];
    for (let count = Math.min(REFRESH_URLS, urls.length); count > 0; count--) {
      const url = urls[this.#asked++ % urls.length]!;
      this.#read(url, headers, REFRESH_SECONDS)
        .then((directions) => this.#adopt(directions, url))
        .catch(() => {});
    }
  }
}

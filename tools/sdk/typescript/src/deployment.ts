/** The map of shards as far as a client has learnt it, and the nodes of each shard. */

import { type Connections } from "./connections.js";
import { ConfigurationError } from "./errors.js";
import { show } from "./log.js";
import { Nodes } from "./nodes.js";
import type { KnownMap, ShardMap } from "./shards.js";
import { now } from "./time.js";

export const MAP_PATH = "/api/v1/shards";
const REFRESH_SECONDS = 2;
/** A refresh asks this many URLs, and the next one continues with the following. */
const REFRESH_URLS = 3;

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
  readonly #nodes = new Map<number, Nodes>();
  #isConfiguredFirst = true;
  #nextRefresh = 0;
  #asked = 0;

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

  /** Takes the map from a response of `url`, if it is the first one or a newer one of the same deployment. */
  adopt({ map, shard, active }: Directions, url: string): void {
    if (!map?.shards?.length || active === false || (this.map && this.map.deployment !== map.deployment)) return;
    if (shard !== 0 && this.configured.urls.includes(url)) this.#isConfiguredFirst = false;
    if (map.version <= (this.map?.version ?? 0)) return;
    this.map = map;
    this.#nodes.clear();
  }

  /** Asks the other shards for the map in the background, because this one may have moved. */
  failed(shard: number, headers: Record<string, string>): void {
    if (!this.map) return;
    this.failing.add(shard);
    if (now() < this.#nextRefresh) return;
    this.#nextRefresh = now() + REFRESH_SECONDS;
    const others = this.map.shards.flatMap(({ urls }, number) => (number === shard ? [] : this.#permitted(urls)));
    const urls = [...new Set([...others, ...this.configured.urls])];
    for (let count = Math.min(REFRESH_URLS, urls.length); count > 0; count--) {
      const url = urls[this.#asked++ % urls.length]!;
      this.connections
        .exchange(url, { method: "GET", path: MAP_PATH, headers, seconds: REFRESH_SECONDS })
        .then(({ status, text }) => status === 200 && this.adopt(JSON.parse(text) as Directions, url))
        .catch(() => {});
    }
  }
}

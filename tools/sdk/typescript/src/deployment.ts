/** The map of shards as far as a client has learnt it, and the nodes of each shard. */

import { type Connections } from "./connections.js";
import { ConfigurationError } from "./errors.js";
import { show } from "./log.js";
import { Nodes } from "./nodes.js";
import { type KnownMap, presentShards, type ShardMap } from "./shards.js";
import { Job, now } from "./time.js";

export const MAP_PATH = "/api/v1/shards";
const CONFIRM_SECONDS = 1;
const REFRESH_SECONDS = 2;
/** A refresh asks this many URLs, and the next one continues with the following. */
const REFRESH_URLS = 3;
// A call that can do without a shard waits this long for it, and less if the shard is already failing.
const SKIP_SECONDS = 2;
const SKIP_FAILING_SECONDS = 0.5;

type Headers = Record<string, string>;

/** What a daemon says about shards, in a 421 or at MAP_PATH. */
export interface Directions {
  id?: string;
  shard?: number | null;
  active?: boolean;
  map?: ShardMap | null;
  owner?: { shard: number };
}

export type Knowledge = [map: KnownMap, original: string | undefined, isConfiguredFirst: boolean];

class TokenRejection extends Error {}

export class Deployment {
  /** A newer map is another object. */
  map: KnownMap;
  /** The shards whose latest request failed, or was skipped for its slowness. */
  readonly failing = new Set<number>();
  /** The latest `Comb-Position` of each shard. Sending it back lets a daemon notice that it has lost commits. */
  readonly positions = new Map<number, string>();
  readonly #nodes = new Map<number, Nodes>();
  #isConfiguredFirst = true;
  /** The id of shard 0 in the first map. */
  #original: string | undefined;
  #nextRefresh = 0;
  #asked = 0;
  #confirming: Job | undefined;

  constructor(
    readonly configured: Nodes,
    private readonly connections: Connections,
  ) {}

  /** What another thread needs in order to reach the shards. */
  get knowledge(): Knowledge {
    return [this.map, this.#original, this.#isConfiguredFirst];
  }

  set knowledge(knowledge: Knowledge) {
    if ((this.map?.version ?? 0) > (knowledge[0]?.version ?? 0)) return;
    [this.map, this.#original, this.#isConfiguredFirst] = knowledge;
    this.#nodes.clear();
  }

  skipAfter(shard: number): number {
    return this.failing.has(shard) ? SKIP_FAILING_SECONDS : SKIP_SECONDS;
  }

  nodes(shard: number): Nodes {
    const { map } = this;
    // The map's URLs may be unreachable from here, which must not matter until a rule needs them.
    const isConfigured = shard === 0 && !map?.rules.length && this.#isConfiguredFirst;
    if (!map || (isConfigured && map.shards[0]!.id === this.#original)) return this.configured;
    let nodes = this.#nodes.get(shard);
    if (nodes) return nodes;
    const urls = [...map.shards[shard]!.urls, ...(isConfigured ? this.configured.urls : [])];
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
    if (!this.map && directions.map?.shards?.length && directions.active !== false) {
      this.#confirming ??= new Job(() => this.#confirm(directions.map!, directions.shard, headers));
      await this.#confirming.ended.wait(Infinity, signal);
    }
    this.#adopt(directions, url);
  }

  /** A shard that was replaced still serves its old map, so the first map is compared with those of the others. */
  async #confirm(first: ShardMap, from: Directions["shard"], headers: Headers): Promise<void> {
    const others = [...presentShards(first)].filter(([shard]) => shard !== from);
    const responses = await Promise.allSettled(
      others.map(([shard, urls]) =>
        this.#readAny(urls, headers).catch((error: unknown) => {
          this.failing.add(shard);
          throw error;
        }),
      ),
    );
    this.map = first;
    this.#original = first.shards[0]!.id;
    for (const response of responses) if (response.status === "fulfilled") this.#adopt(response.value);
  }

  /** Whether `url`, which has responded with this status, rejects the token itself while some shard does not. */
  async isMisconfigured(url: string, status: number, headers: Headers, signal?: AbortSignal): Promise<boolean> {
    // Every role may read the map.
    const rejects = (urls: string[]) =>
      this.#readAny(urls, headers).then(
        () => false,
        ({ errors }: AggregateError) => errors.some((error) => error instanceof TokenRejection),
      );
    if (status !== 401 && status !== 403) return false;
    if ((this.map ? presentShards(this.map).size : this.configured.urls.length) < 2) return false;
    if (status === 403 && !(await rejects([url]))) return false;
    if (!this.map) {
      const ask = async (other: string) => [await this.#read(other, headers, CONFIRM_SECONDS), other] as const;
      const response = await Promise.any(this.configured.urls.filter((it) => it !== url).map(ask)).catch(() => {});
      if (response) await this.learn(...response, headers, signal);
      return presentShards(this.map).size > 1;
    }
    for (const urls of presentShards(this.map).values()) if (urls.join() !== url && !(await rejects(urls))) return true;
    return false;
  }

  /** Several URLs may lead if they belong to one log, or to the shards of one deployment. */
  async areUnrelated(leaders: string[], headers: Headers): Promise<boolean> {
    const responses = await Promise.allSettled(leaders.map((url) => this.#read(url, headers, CONFIRM_SECONDS)));
    const known = responses.flatMap((response) => (response.status === "fulfilled" ? (response.value ?? []) : []));
    const differ = (values: unknown[]) => new Set(values).size > 1;
    return differ(known.map(({ id }) => id)) && differ(known.map(({ id, map }) => map?.deployment ?? id));
  }

  #readAny(urls: string[], headers: Headers): Promise<Directions> {
    return Promise.any(this.#permitted(urls).map((url) => this.#read(url, headers, CONFIRM_SECONDS)));
  }

  async #read(url: string, headers: Headers, seconds: number): Promise<Directions> {
    const { status, text } = await this.connections.exchange(url, { method: "GET", path: MAP_PATH, headers, seconds });
    if (status === 401 || status === 403) throw new TokenRejection();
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
    const others = [...presentShards(this.map)].flatMap(([number, urls]) =>
      number === shard ? [] : this.#permitted(urls),
    );
    const urls = [...new Set([...others, ...this.configured.urls])];
    for (let count = Math.min(REFRESH_URLS, urls.length); count > 0; count--) {
      const url = urls[this.#asked++ % urls.length]!;
      this.#read(url, headers, REFRESH_SECONDS)
        .then((directions) => this.#adopt(directions, url))
        .catch(() => {});
    }
  }
}

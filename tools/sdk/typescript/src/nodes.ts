/** Chooses the leader among several URLs, by probing them while the client is in use. */

import { type Connections } from "./connections.js";
import { ConfigurationError, Unavailable } from "./errors.js";
import type { Exchange, Reply } from "./http.js";
import { Latch, now, onAbort } from "./time.js";

const PROBE_TIMEOUT_SECONDS = 1;
const PROBE_INTERVAL_SECONDS = 2;
const MIN_INTERVAL_SECONDS = 0.25;
const NOT_LEADER = -1;

function baseUrl(text: string): string {
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password || url.search || url.hash) {
    throw new ConfigurationError(
      "invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a query",
    );
  }
  return url.origin + url.pathname.replace(/\/+$/, "");
}

export class Nodes {
  readonly urls: string[];
  current: string;
  /** The URLs that claimed to lead in the latest probe. */
  leaders: string[] = [];
  /** Whether the leaders are unrelated daemons. */
  comparison: Promise<boolean> | undefined;
  readonly #chosen = new Latch();
  readonly #inFlight = new Map<AbortController, string>();
  #probedAt = -Infinity;
  #isProbing = false;
  #hasFailed = false;
  #timer: ReturnType<typeof setInterval> | undefined;

  constructor(
    urls: readonly string[],
    private readonly connections: Connections,
  ) {
    this.urls = [...new Set(urls.map(baseUrl))];
    if (!this.urls[0]) throw new ConfigurationError("the list of URLs is empty; pass at least one");
    this.current = this.urls[0];
  }

  /** The current URL, or the next one that was not tried. The first call waits for a probe. */
  async pick(tried: string[], signal?: AbortSignal): Promise<string> {
    if (this.urls.length === 1) return this.current;
    this.#probeIfDue();
    await this.#chosen.wait(Infinity, signal);
    return this.#next(tried);
  }

  failed(url: string): void {
    this.current = this.#next([url]);
    this.#hasFailed = true;
  }

  /** Sends a request over the caller's connections, and aborts it if this node stops responding and another one leads. */
  exchange(over: Connections, url: string, exchange: Exchange, signal?: AbortSignal): Promise<Reply> {
    return this.urls.length === 1 ? over.exchange(url, exchange, signal) : this.#watch(over, url, exchange, signal);
  }

  async #watch(over: Connections, url: string, exchange: Exchange, signal?: AbortSignal): Promise<Reply> {
    const request = new AbortController();
    const unlisten = onAbort(signal, (reason) => request.abort(reason));
    if (!this.#inFlight.size) this.#timer = setInterval(() => this.#probeIfDue(), MIN_INTERVAL_SECONDS * 1000);
    this.#inFlight.set(request, url);
    try {
      return await over.exchange(url, exchange, request.signal);
    } finally {
      unlisten();
      this.#inFlight.delete(request);
      if (!this.#inFlight.size) clearInterval(this.#timer);
    }
  }

  #next(tried: string[]): string {
    const rotated = [...this.urls.slice(this.urls.indexOf(this.current)), ...this.urls];
    return rotated.find((url) => !tried.includes(url)) ?? this.current;
  }

  #probeIfDue(): void {
    const interval = this.#hasFailed ? MIN_INTERVAL_SECONDS : PROBE_INTERVAL_SECONDS;
    if (!this.#isProbing && now() >= this.#probedAt + interval) void this.#choose();
  }

  async #choose(): Promise<void> {
    this.#isProbing = true;
    this.#hasFailed = false;
    this.#probedAt = now();
    const terms = new Map<string, number>();
    await Promise.allSettled(this.urls.map((url) => this.#probe(url, terms)));
    this.leaders = this.urls.filter((url) => (terms.get(url) ?? NOT_LEADER) !== NOT_LEADER);
    // A leader that is cut off can still claim its old term.
    const best = Math.max(...terms.values());
    this.current = this.#next(this.urls.filter((url) => terms.get(url) !== best));
    for (const [request, url] of this.#inFlight) {
      if (best > NOT_LEADER && !terms.has(url)) request.abort(new Unavailable(`${url} has stopped responding`));
    }
    this.#isProbing = false;
    this.#chosen.set();
  }

  async #probe(url: string, terms: Map<string, number>): Promise<void> {
    const { text } = await this.connections.exchange(url, {
      method: "GET",
      path: "/health",
      seconds: PROBE_TIMEOUT_SECONDS,
    });
    terms.set(url, NOT_LEADER);
    const { raft } = JSON.parse(text) as { raft?: { role: string; term?: number } };
    if (raft?.role !== "leader") return;
    terms.set(url, raft.term ?? 0);
    if (!this.#chosen.isSet) this.current = url;
    this.#chosen.set();
  }
}

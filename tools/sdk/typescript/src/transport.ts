/** Requests with tokens, failover and resends. */

import { readFileSync } from "node:fs";
import type { ClientOptions } from "./client.js";
import { Connections, type Credentials, loadCredentials, UntrustedCertificate } from "./connections.js";
import { Deployment, type Directions, MAP_PATH } from "./deployment.js";
import { ConfigurationError, hasCode, isTransient, Rejected, Unavailable } from "./errors.js";
import { parse, stringify } from "./json.js";
import { type Logger, show, standardError, textOf, typeOf } from "./log.js";
import { Nodes } from "./nodes.js";
import type { Setup } from "./renewal/protocol.js";
import { isPresent, isSpread, type KnownMap } from "./shards.js";
import { createQueue } from "./spread.js";
import { Job, now, sleep } from "./time.js";
import { CHECK_SECONDS, checkVersions, parseHealth } from "./versions.js";

// The daemon responds within 25 seconds, even if its storage stalls.
export const RESPONSE_SECONDS = 30;
/** A request that takes longer to reach its node is not executed, because it may have been resent and undone. */
const START_SECONDS = 10;
const MAX_WARNINGS = 256;

/** The start and the end of a path, and a field that each of its successful responses has. */
const EXPECTED_FIELDS = [
  ["/api/v1/ack-and-pop/", "", "acks"],
  ["/api/v1/operations/batch", "", "results"],
  ["/api/v1/operations?", "", "operations"],
  ["/api/v1/lease/", "/extend", "success"],
  ["/api/v1/lease/", "/permit", "granted"],
  ["/api/v1/transaction", "", "success"],
] as const;
/** A proxy that responds with one of these rejects the request's size, which a resend cannot change. */
const TOO_LARGE = [413, 414, 431];
// Routes that never report a missing resource, and routes with errors that have only `success` and `error` in common.
const ALWAYS_FOUND = /^\/api\/v1\/(ack|push|lease\/|operations\/batch|operations\?|transaction)/;
const ERRORS_WITHOUT_CODE = /^\/(api\/v1\/(dlq|messages|consumer-groups)|streams\/)/;

type Body = {
  error?: unknown;
  detail?: string;
  code?: string;
  reason?: string;
  oversized?: boolean;
  quota?: string;
  used?: number;
  limit?: number;
  policy?: string;
} | null;

export interface Target {
  /** Chooses the shard before each try. By default, a request starts at shard 0 and follows a 421 to the owner. */
  route?: (map: KnownMap) => number;
  /** The spread queues among these are created if the shard lacks one. */
  queues?: string[];
  /** The time for one try, after any `wait`. At most RESPONSE_SECONDS. */
  timeout?: number;
  onToken?: (token: string) => void;
}

export interface Limits extends Target {
  retryFor: number;
  wait?: number;
  /** The timeout doubles with each round of tries, so that a daemon that is only slow gets to respond. */
  grows?: boolean;
  signal?: AbortSignal;
  /** Runs for each failure after which the request may have been committed. */
  onDoubt?: () => void;
  /** Receives the text of the successful response. */
  onText?: (text: string) => void;
  /** Returns the end of the query for each try. */
  parameters?: () => string;
}

export function backOff(round: number, signal?: AbortSignal): Promise<void> {
  return sleep(0.015 * 2 ** Math.min(round, 6) * (1 + Math.random()), signal);
}

function tokenFromFile(path: string): () => string {
  try {
    readFileSync(path);
  } catch (error) {
    throw new ConfigurationError(`cannot read COMB_TOKEN_FILE: ${textOf(error)}; name a readable UTF-8 file`);
  }
  // Synchronous, so that concurrent pushes do not each hold an open file.
  return () => readFileSync(path, "utf8");
}

/** Tells the daemon's JSON from that of a proxy or of another service. */
function isFromComb(path: string, status: number, body: Body): boolean {
  const has = (name: string) => Object.hasOwn(body ?? {}, name);
  if (status >= 300) {
    if (!has("error")) return false;
    if (status === 404 && ALWAYS_FOUND.test(path)) return body?.code === "no_such_route";
    if (typeof body?.code === "string") return /^[a-z][^A-Z]*$/.test(body.code);
    if (ERRORS_WITHOUT_CODE.test(path)) return has("success");
    return status !== 404 && (has("messages") || (has("reason") && has("detail")));
  }
  if (path === "/api/v1/push") return status === 201;
  if (path === "/api/v1/timers") return has("results");
  return EXPECTED_FIELDS.every(([start, end, name]) => !(path.startsWith(start) && path.endsWith(end)) || has(name));
}

/** The advice for a response that is not the daemon's. */
function remedyFor(status: number): string {
  if (TOO_LARGE.includes(status)) return "a proxy limits the size of requests, so raise its limit or send less";
  if ([502, 503, 504].includes(status)) return "a proxy got no response, so check the daemon and the proxy's timeout";
  return "check that the URL leads to Comb";
}

function rejection(status: number, text: string, body: Body): Rejected {
  if (typeof body?.error !== "string") {
    return new Rejected(status, "error", `unexpected response ${show(text.slice(0, 100))}; ${remedyFor(status)}`);
  }
  const detail = status === 403 && body.code && body.detail ? `: ${body.detail}` : "";
  const remedy = status === 401 ? "; pass a valid token to Client, or set COMB_TOKEN" : detail;
  // The routes for keys, timers and locks have the code in `error`.
  const [code, message] = !body.code && body.detail ? [body.error, body.detail] : [body.code ?? "error", body.error];
  const error = new Rejected(status, code, message + remedy);
  error.reason = body.reason ?? code;
  if (body.oversized && ["backlog_full", "quota_exceeded"].includes(error.code)) error.neverFits = true;
  if (body.quota) error.quota = body.quota;
  if (body.quota && (body.used ?? 0) >= (body.limit ?? 1)) error.isUsedUp = true;
  if (body.policy) error.policy = body.policy;
  if (status === 421) error.directions = body as Directions;
  return error;
}

export class Transport {
  /** The test daemon of all clients that were created without a URL. */
  static defaultRedirect: Deployment | undefined;
  /** The test daemon of this client. */
  redirect: Deployment | undefined;
  /** Set by a worker that has an effect. */
  sendsPositions = false;
  readonly log: Logger;
  readonly connections: Connections;
  readonly credentials: Credentials;
  /** How the renewal thread gets the token. */
  readonly tokenSource: Setup["token"];
  readonly #deployment: Deployment;
  readonly #creating = new Map<string, Job>();
  readonly #hasUrl: boolean;
  readonly #token: ClientOptions["token"];
  readonly #warned = new Set<string>();
  /** By URL, the time until which its version need not be checked again. */
  readonly #checkedUntil = new Map<string, number>();
  readonly #clockOffsets = new Map<string, number>();
  #nextWarning = 0;
  #hasReachedComb = false;

  constructor(options: ClientOptions, credentials = loadCredentials(options)) {
    const { env } = process;
    const url = options.url ?? (env.COMB_URL || "http://127.0.0.1:6632");
    this.log = options.logger ?? standardError;
    this.credentials = credentials;
    this.connections = new Connections(this.credentials);
    const nodes = new Nodes(typeof url === "string" ? url.split(",") : url, this.connections);
    this.#deployment = new Deployment(nodes, this.connections);
    this.#hasUrl = options.url !== undefined;
    const token = options.token || env.COMB_TOKEN;
    const file = token ? undefined : env.COMB_TOKEN_FILE;
    this.#token = file ? tokenFromFile(file) : token;
    this.tokenSource = file ? { file } : token ? "passed" : undefined;
  }

  get deployment(): Deployment {
    return this.redirect ?? (this.#hasUrl ? undefined : Transport.defaultRedirect) ?? this.#deployment;
  }

  get hasToken(): boolean {
    return Boolean(this.#token);
  }

  /** Sends a request, and resends it for `retryFor` seconds. Each URL is tried at least once. */
  async request<T>(method: string, path: string, document: unknown, limits: Limits): Promise<T> {
    return this.send(
      method,
      path,
      document === undefined || document === null ? undefined : stringify(document),
      limits,
    );
  }

  /** `request` with an encoded body, and optionally with a token that the caller has obtained. */
  async send<T>(
    method: string,
    path: string,
    body: string | undefined,
    limits: Limits & { token?: string },
  ): Promise<T> {
    const { retryFor, wait = 0, timeout = RESPONSE_SECONDS, signal, token, onDoubt, route, queues } = limits;
    const { deployment } = this;
    const deadline = now() + retryFor;
    const owners = [0];
    for (let round = 1, tried: string[] = [], hasCreated = false; ;) {
      const { map } = deployment;
      const wanted = route ? route(map) : owners.at(-1)!;
      // Shard 0 stands in for one that this map lacks, and responds with a newer map if there is one.
      const shard = isPresent(map, wanted) ? wanted : 0;
      const nodes = deployment.nodes(shard);
      const url = await nodes.pick(tried, signal);
      const common: Record<string, string> = {};
      let error: unknown;
      try {
        const bearer = token ?? (this.hasToken ? await this.token(signal) : undefined);
        if (bearer !== undefined) common.Authorization = `Bearer ${bearer}`;
        if (bearer !== undefined) limits.onToken?.(bearer);
        if (nodes.leaders.length > 1) await this.#checkRelated(nodes, common);
        const allowed = Math.min(timeout * (limits.grows ? 2 ** (round - 1) : 1), RESPONSE_SECONDS);
        if (path !== MAP_PATH && now() >= (this.#checkedUntil.get(url) ?? -Infinity)) {
          const request = { method: "GET", path: "/health", headers: common, seconds: allowed };
          const health = await nodes.exchange(this.connections, url, request, signal);
          this.#checkVersion(url, health.status, health.text);
        }
        const offset = path === MAP_PATH ? undefined : this.#clockOffsets.get(url);
        const isRouted = path !== "/health" && path !== MAP_PATH;
        const headers = {
          "Content-Type": "application/json",
          Authorization: common.Authorization,
          "Comb-Shard": isRouted ? (map ? `${map.shards[shard]!.id}/${map.version}` : "none") : undefined,
          "Comb-Position": isRouted && this.sendsPositions ? (deployment.positions.get(shard) ?? "none") : undefined,
          "Comb-Start-By": offset === undefined ? undefined : `${Math.round((offset + now() + START_SECONDS) * 1000)}`,
        };
        const request = { method, path: path + (limits.parameters?.() ?? ""), body, headers, seconds: wait + allowed };
        const { status, text, position, warnings } = await nodes.exchange(this.connections, url, request, signal);
        for (const each of warnings) this.warnOnce(`the daemon warns: ${each}`);
        // A 421 may come from another shard.
        if (status !== 421 && /^[ -~]{1,99}$/.test(position)) deployment.positions.set(shard, position);
        const response = this.#decode(url, path, status, text) as T;
        deployment.failing.delete(shard);
        limits.onText?.(text);
        return response;
      } catch (cause) {
        error = cause;
      }
      signal?.throwIfAborted();
      if (error instanceof UntrustedCertificate && nodes.urls.length === 1) throw new ConfigurationError(error.message);
      const mayBeCommitted = !(error instanceof Rejected) || (error.status >= 500 && error.code !== "shard_inactive");
      if (error instanceof Unavailable && map && map.shards.length > 1) {
        error.message = `shard ${shard}: ${error.message}`;
      } else if (error instanceof Rejected && (await deployment.isMisconfigured(url, error.status, common, signal))) {
        const remedy = "not all shards reject this token, so compare their auth settings";
        error = new Unavailable(`shard ${shard}: ${url} responds with: ${error.message}; ${remedy}`);
      }
      const directions = error instanceof Rejected ? error.directions : undefined;
      if (directions) {
        await deployment.learn(directions, url, common, signal);
        const owner = directions.owner?.shard;
        const follows = !route && owner !== undefined && !owners.includes(owner);
        if (follows) owners.push(owner);
        if (follows || deployment.map !== map) {
          tried = [];
          continue;
        }
        // The shard has the same map, so a resend cannot succeed.
        if (owner !== undefined && directions.map?.version === map?.version) throw error;
      } else if (queues && hasCode(error, "queue_not_configured")) {
        // The creation skips a shard that is unavailable at that moment.
        error = hasCreated ? new Unavailable(textOf(error)) : await this.#create(queues, shard, error, signal);
        if ((hasCreated = !error)) continue;
      }
      if (!this.mayResend(error)) throw error;
      if (!(error instanceof Rejected) || error.status >= 500 || directions) {
        nodes.failed(url);
        this.#checkedUntil.delete(url);
        deployment.failed(shard, common);
        if (mayBeCommitted) onDoubt?.();
      }
      const isLast = tried.push(url) >= nodes.urls.length;
      if ((round > 1 || isLast) && now() >= deadline) throw error;
      this.warn(error);
      if (!isLast) continue;
      await backOff(round++, signal);
      [tried, hasCreated] = [[], false];
    }
  }

  /** Creates the spread queues, once for all concurrent requests to a shard. Returns the error to report, if there is one. */
  async #create(queues: string[], shard: number, rejection: unknown, signal?: AbortSignal): Promise<unknown> {
    for (const queue of new Set(queues.filter((queue) => isSpread(this.deployment.map, queue)))) {
      const key = `${shard} ${queue}`;
      const create = () => createQueue(this, queue, shard).finally(() => this.#creating.delete(key));
      const job = this.#creating.get(key) ?? new Job(create);
      this.#creating.set(key, job);
      await job.ended.wait(Infinity, signal);
      if (job.failed) return job.result.catch((error: unknown) => (hasCode(error, "forbidden") ? rejection : error));
    }
    return undefined;
  }

  /** Throws if the node or its leader is older than this library. A proxy that hides `/health` passes. */
  #checkVersion(url: string, status: number, text: string): void {
    const health = parseHealth(text);
    if (health) checkVersions(url, health);
    else if (isTransient(status)) this.#decode(url, "/health", status, text);
    if (health?.nowMs) this.#clockOffsets.set(url, health.nowMs / 1000 - now());
    if (!health || health.leaderVersion) this.#checkedUntil.set(url, now() + CHECK_SECONDS);
  }

  #decode(url: string, path: string, status: number, text: string): unknown {
    let body: Body = null;
    let isComb = false;
    try {
      if (status !== 204) body = parse(text) as Body;
      isComb = isFromComb(path, status, body);
    } catch {
      // The daemon responds with JSON.
    }
    if (isComb) {
      this.#hasReachedComb = true;
      if (status < 300) return body;
    } else {
      this.#checkedUntil.delete(url);
      if (this.#hasReachedComb && !isTransient(status) && !TOO_LARGE.includes(status))
        throw new Unavailable(`the response from ${url} is not Comb's: HTTP ${status} ${show(text.slice(0, 100))}`);
    }
    throw rejection(status, text, body);
  }

  warn(error: unknown): void {
    if (now() < this.#nextWarning) return;
    this.#nextWarning = now() + 5;
    this.log.warn(`${textOf(error)}; retrying`);
  }

  /** Logs each distinct text once, up to a limit. */
  warnOnce(text: string): void {
    if (this.#warned.size >= MAX_WARNINGS || this.#warned.has(text)) return;
    this.log.warn(this.#warned.add(text).size < MAX_WARNINGS ? text : `${text}; further warnings are not logged`);
  }

  async #checkRelated(nodes: Nodes, headers: Record<string, string>): Promise<void> {
    const { leaders } = nodes;
    if (!(await (nodes.comparison ??= this.deployment.areUnrelated(leaders, headers)))) return;
    nodes.comparison = undefined;
    throw new ConfigurationError(
      `${leaders.join(", ")} are not one cluster or deployment, so a failover between them strands messages and can ` +
        "repeat effects; list only URLs that belong together",
    );
  }

  mayResend(error: unknown): boolean {
    if (!(error instanceof Rejected)) return error instanceof Unavailable;
    return isTransient(error.status) || (error.status === 401 && typeof this.#token === "function");
  }

  async token(signal?: AbortSignal): Promise<string | undefined> {
    let token = this.#token;
    if (!token) return undefined;
    if (typeof token === "function") {
      const job = new Job(token);
      if (!(await job.ended.wait(RESPONSE_SECONDS, signal))) throw new Unavailable("the token function timed out");
      token = await job.result.catch((cause: unknown) => {
        throw new Unavailable(`the token function threw ${typeOf(cause)}`, { cause });
      });
    }
    if (typeof token !== "string" || /[^ -~]/.test(token.trim())) {
      throw new ConfigurationError("the token is not printable ASCII text; use the output of `combctl token`");
    }
    return token.trim();
  }
}

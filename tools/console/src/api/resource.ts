// Loading and refreshing of data, and the rule by which it is old. Nothing is reloaded while the tab is hidden.
import { useEffect, useState } from "preact/hooks";
import { api, asError, get, noResponse, type ApiError, type Params } from "./client";
import { contact, stopwatch } from "./contact";
import type { Counted } from "./types";

const POLL_MS = 10_000;
const MAX_AGE_MS = POLL_MS + 5000;
const COUNTING_RETRY_MS = 500;
/** The delay after the first failure. It doubles, because a search that times out is expensive to repeat. */
const RETRY_MS = 1000;
const MAX_RETRY_MS = 60_000;
const MAX_RELOAD_WAIT_MS = 5000;

export interface Resource<T> {
  /** The last successful response. It is kept when a refresh fails. */
  data?: T;
  /** Its time, by the daemon's clock. */
  loadedAt?: Date;
  /**
   * The daemon has not confirmed `data` recently: the latest load failed, or the successful one began more than
   * `MAX_AGE_MS` ago or before the latest outage. Only another successful load resets this.
   */
  isOld?: boolean;
  error?: ApiError;
}

/** The detail of the event "refresh". Each listener adds its load. */
type Loads = Promise<void>[];

function reloadAll() {
  const loads: Loads = [];
  dispatchEvent(new CustomEvent("refresh", { detail: loads }));
  return Promise.all(loads);
}

/** Reloads everything on the page. */
export const refresh = () => void reloadAll();

/** Like `refresh`, and waits for the new data, unless that takes longer than `MAX_RELOAD_WAIT_MS`. */
export const refreshed = () =>
  Promise.race([reloadAll(), new Promise((resolve) => setTimeout(resolve, MAX_RELOAD_WAIT_MS))]);

interface Options<T> {
  load?: (key: string, signal: AbortSignal) => Promise<T>;
  /** False for searches, which are too expensive to repeat unless they have failed. */
  poll?: boolean;
  /** A shorter interval, for state that changes within seconds. */
  intervalMs?: number;
}

const isTemporary = ({ status }: ApiError) => status === 0 || status === 429 || status >= 500;

/** The start of a load. */
const begin = () => ({ elapsed: stopwatch(), changes: contact.changes, outages: contact.outages });

/** Keeps a resource current until `mounted` is aborted, and reports each change. */
function follow<T>(
  load: (signal: AbortSignal) => Promise<T>,
  pollMs: number,
  report: (resource: Resource<T>) => void,
  mounted: AbortSignal,
) {
  let latest: Resource<T> = {};
  let reported = "";
  let running: AbortController | undefined;
  let [attempt, confirmation] = [begin(), begin()];
  let [delayMs, failures] = [pollMs, 0];

  const publish = (isNew: boolean) => {
    const { data, error } = latest;
    const isRecent = confirmation.outages === contact.outages && confirmation.elapsed() < MAX_AGE_MS;
    const isOld = data !== undefined && (!!error || !isRecent);
    const isCutOff = contact.isLost && (isOld || data === undefined);
    const verdict = [isOld, isCutOff].join();
    if (isNew || verdict !== reported)
      report({ ...latest, isOld, error: error ?? (isCutOff ? noResponse() : undefined) });
    reported = verdict;
  };
  const run = async () => {
    running?.abort();
    const { signal } = (running = new AbortController());
    attempt = begin();
    try {
      const data = await load(signal);
      if (signal.aborted) return;
      [latest, confirmation, failures] = [{ data, loadedAt: contact.time }, attempt, 0];
      delayMs = (data as Partial<Counted> | null)?.countAgeSeconds === null ? COUNTING_RETRY_MS : pollMs;
    } catch (cause) {
      if (signal.aborted) return;
      const error = asError(cause);
      latest = { ...(error.status !== 404 && latest), error };
      const retryMs = attempt.elapsed() + Math.min(RETRY_MS * 2 ** failures++, MAX_RETRY_MS);
      delayMs = isTemporary(error) ? Math.min(retryMs, pollMs) : pollMs;
    }
    running = undefined;
    publish(true);
  };
  const check = () => {
    publish(false);
    const isDue = attempt.elapsed() >= delayMs || (attempt.changes !== contact.changes && delayMs !== Infinity);
    if (isDue && !running && !document.hidden) void run();
  };

  addEventListener("refresh", (event) => (event as CustomEvent<Loads>).detail.push(run()), { signal: mounted });
  addEventListener("pulse", check, { signal: mounted });
  mounted.addEventListener("abort", () => running?.abort());
  void run();
}

/** Loads `key`, by default as a URL. */
export function useResource<T>(
  key: string,
  { load = get, poll = true, intervalMs = POLL_MS }: Options<T> = {},
): Resource<T> {
  const [state, setState] = useState<Resource<T> & { key?: string }>({});
  useEffect(() => {
    const mounted = new AbortController();
    follow(
      (signal) => load(key, signal),
      poll ? intervalMs : Infinity,
      (resource) => setState({ ...resource, key }),
      mounted.signal,
    );
    return () => mounted.abort();
  }, [key, poll, intervalMs]);
  return state.key === key ? state : {};
}

/** Loads one of the routes under /api/v1/console. */
export const useConsole = <T>(route: string, params: Params = {}) => useResource<T>(api(["console", route], params));

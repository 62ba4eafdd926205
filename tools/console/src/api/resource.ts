// Loading and refreshing of data. One ticker serves all panels, and rests while the tab is hidden.
import { useEffect, useState } from "preact/hooks";
import { api, asError, get, type ApiError, type Params } from "./client";
import type { Counted } from "./types";

const TICK_MS = 10_000;
const COUNTING_RETRY_MS = 700;

export interface Resource<T> {
  /** The last successful response. It is kept when a refresh fails. */
  data?: T;
  loadedAt?: Date;
  error?: ApiError;
}

const tick = () => document.hidden || dispatchEvent(new Event("tick"));
setInterval(tick, TICK_MS);
document.addEventListener("visibilitychange", tick);

/** Reloads everything on the page. */
export function refresh() {
  dispatchEvent(new Event("refresh"));
}

interface Options<T> {
  load?: (key: string, signal: AbortSignal) => Promise<T>;
  /** False for searches, which are too expensive to repeat on every tick. */
  poll?: boolean;
  /** Also reloads at this interval, for state that changes within seconds. */
  intervalMs?: number;
}

/** Loads `key`, by default as a URL. */
export function useResource<T>(key: string, { load = get, poll = true, intervalMs }: Options<T> = {}): Resource<T> {
  const [state, setState] = useState<Resource<T> & { key?: string }>({});
  useEffect(() => {
    let running: AbortController | undefined;
    let retry: number | undefined;
    const cancel = () => {
      running?.abort();
      clearTimeout(retry);
    };
    const run = async () => {
      cancel();
      const { signal } = (running = new AbortController());
      try {
        const data = await load(key, signal);
        if (signal.aborted) return;
        setState({ key, data, loadedAt: new Date() });
        if ((data as Partial<Counted>).countAgeSeconds === null)
          retry = window.setTimeout(() => void run(), COUNTING_RETRY_MS);
      } catch (cause) {
        if (signal.aborted) return;
        const error = asError(cause);
        setState((last) => ({ ...(last.key === key && error.status !== 404 && last), key, error }));
      }
      running = undefined;
    };
    const mounted = new AbortController();
    addEventListener("refresh", () => void run(), { signal: mounted.signal });
    if (poll) addEventListener("tick", () => void (running ?? run()), { signal: mounted.signal });
    const timer = intervalMs && setInterval(() => void (document.hidden || (running ?? run())), intervalMs);
    void run();
    return () => {
      clearInterval(timer);
      mounted.abort();
      cancel();
    };
  }, [key, poll, intervalMs]);
  return state.key === key ? state : {};
}

/** Loads one of the routes under /api/v1/console. */
export const useConsole = <T>(route: string, params: Params = {}) => useResource<T>(api(["console", route], params));

// Navigation. The URL holds the page, its filters and the selected item, so that every view can be linked.
import { useLayoutEffect, useState } from "preact/hooks";
import { isPlainSegment, withQuery, type Params } from "./api/paths";

export const params = (): Record<string, string | undefined> =>
  Object.fromEntries(new URLSearchParams(location.search));

/** The current URL with some parameters changed. */
export const here = (changes: Params) => withQuery(location.pathname, { ...params(), ...changes });

export function navigate(url: string) {
  if (url !== location.pathname + location.search) history.pushState(null, "", url);
  dispatchEvent(new Event("popstate"));
}

/** Corrects the URL of the current view. It adds no history entry, and an open dialog stays open. */
export function correct(url: string) {
  history.replaceState(null, "", url);
  dispatchEvent(new Event("corrected"));
}

export const links = {
  queue: (name: string, view: Params = {}) =>
    isPlainSegment(name)
      ? withQuery(`/queues/${encodeURIComponent(name)}`, view)
      : withQuery("/queues", { name, ...view }),
  ephemeral: (prefix?: string) => withQuery("/ephemeral", { prefix }),
  group: (queue: string, group: string) => withQuery("/consumers", { queue, group }),
  operation: (id: string) => `/operations/${encodeURIComponent(id)}`,
  operations: (filter: Params) => withQuery("/operations", filter),
  messages: (filter: Params) => withQuery("/messages", filter),
  /** The offset selects among several messages with one transaction id. */
  message: (of: {
    queue: string;
    partition?: string;
    partitionId: string;
    transactionId: string | null;
    offset: number;
  }) =>
    withQuery("/messages", {
      queue: of.queue,
      partition: of.partition,
      partitionId: of.partitionId,
      message: of.transactionId,
      at: of.offset,
    }),
  find: (filter: Params) => withQuery("/find", filter),
  timers: (queue?: string) => withQuery("/timers", { queue }),
  schedules: (filter: Params) => withQuery("/schedules", filter),
  keys: (namespace?: string) => withQuery("/kv", { namespace }),
  deadLetters: (filter: Params) => withQuery("/dlq", filter),
  runbook: (reference: string) => `/runbooks/${encodeURIComponent(reference.split("#")[1] ?? "")}`,
};

function followLink(event: MouseEvent) {
  const href = (event.target as Element).closest("a:not([target])")?.getAttribute("href");
  if (!href?.startsWith("/") || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  navigate(href);
}

function decode(segment: string) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** Renders the caller again after each navigation, and returns the section and the item that the path names. */
export function useRoute(): [section: string, item: string] {
  const [, setUrl] = useState(location.href);
  useLayoutEffect(() => {
    const mounted = new AbortController();
    for (const type of ["popstate", "corrected"])
      addEventListener(type, () => setUrl(location.href), { signal: mounted.signal });
    addEventListener("click", followLink, { signal: mounted.signal });
    return () => mounted.abort();
  }, []);
  const [, section = "", ...item] = location.pathname.split("/");
  return [`/${section}`, decode(item.join("/"))];
}

// Requests to the daemon.
import { findNodeAtLocation, parseTree, type Node } from "jsonc-parser";
import { noteResponse } from "./contact";
import { credentialsOf, token } from "./token";
import type { Identity } from "./types";

export { api, withQuery, type Params } from "./paths";

const TIMEOUT_MS = 30_000;

type Init = Omit<RequestInit, "headers"> & { headers?: Record<string, string> };

/** A failed request. The status is 0 if there was no response. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly status = 0,
    readonly code = "",
  ) {
    super(message);
  }
}

export const asError = (error: unknown) =>
  error instanceof ApiError ? error : new ApiError(error instanceof Error ? error.message : String(error));

function rejection(status: number, text: string): ApiError {
  try {
    const body = JSON.parse(text) as Record<string, string | undefined>;
    return new ApiError(
      [body.error ?? `Status ${status}`, body.detail ?? body.message].filter(Boolean).join(": "),
      status,
      body.code,
    );
  } catch {
    return new ApiError(`Unexpected response with status ${status}. Check any proxy in front of the daemon.`, status);
  }
}

/** The error of a request that got no response. */
export function noResponse(isChange = false) {
  const advice = isChange
    ? "The change may have been applied; check before you repeat it."
    : "Check that combd is running and reachable.";
  return new ApiError(`The daemon did not respond. ${advice}`);
}

function signedOut(isChange: boolean) {
  const advice = isChange ? "This change was not applied; repeat it when you have signed in again." : "Sign in again.";
  return new ApiError(`The token was rejected. ${advice}`, 401);
}

async function request(url: string, init: Init, isChange = false, credentials = token.get()) {
  if (credentials.rejection !== undefined) throw signedOut(isChange);
  const { bearer, requests } = credentials;
  const headers = { "content-type": "application/json", ...(bearer && { authorization: `Bearer ${bearer}` }) };
  const signal = AbortSignal.any([
    AbortSignal.timeout(TIMEOUT_MS),
    requests.signal,
    ...(init.signal ? [init.signal] : []),
  ]);
  let response, text;
  try {
    response = await fetch(url, { ...init, headers: { ...headers, ...init.headers }, signal, cache: "no-store" });
    text = await response.text();
  } catch {
    throw noResponse(isChange);
  }
  noteResponse(response);
  // The health check explains a 503 in its normal format.
  if (response.ok || (url === "/health" && text.includes('"phase"'))) return { text, headers: response.headers };
  const error = rejection(response.status, text);
  if (response.status !== 401) throw error;
  token.reject(credentials, error.message);
  throw isChange ? signedOut(true) : error;
}

/** Asks whose token this is, without making it the tab's. */
export const identify = async (bearer: string) =>
  JSON.parse((await request("/auth/me", {}, false, credentialsOf(bearer))).text) as Identity;

export const get = async <T>(url: string, signal?: AbortSignal) => JSON.parse(await getText(url, signal)) as T;

export const getText = async (url: string, signal?: AbortSignal) => (await request(url, { signal })).text;

/** A POST that changes nothing. */
export const query = async <T>(url: string, body: object, signal: AbortSignal) =>
  JSON.parse((await request(url, { method: "POST", body: JSON.stringify(body), signal })).text) as T;

type Method = "POST" | "PUT" | "DELETE";

/** Sends a change. A string body is sent as it is. With a revision, it fails with 412 if its object has changed. */
export async function send<T>(method: Method, url: string, body?: object | string, revision?: string): Promise<T> {
  const headers = revision === undefined ? undefined : { "comb-revision": revision };
  const json = typeof body === "string" ? body : JSON.stringify(body);
  return JSON.parse((await request(url, { method, body: json, headers }, true)).text) as T;
}

/** An object, or the preview of a change to it, with the object's revision. */
export interface Seen<T> {
  value: T;
  revision: string;
}

/** Reads an object, or with a method, sends a dry run. */
export async function see<T>(url: string, method?: Method, body?: object): Promise<Seen<T>> {
  const { text, headers } = await request(url, {
    method,
    body: JSON.stringify(body),
    headers: { "comb-revision": "?" },
  });
  const revision = headers.get("comb-revision");
  if (!revision)
    throw new ApiError(
      "The response has no header Comb-Revision. Let any proxy forward it, and finish any upgrade.",
      400,
    );
  return { value: JSON.parse(text) as T, revision };
}

/** Returns a function that finds the text of a value in a JSON document. Parsing the value would round large numbers. */
export function sourcesOf(json: string) {
  const tree = parseTree(json) as Node;
  return (...path: (string | number)[]) => {
    const node = findNodeAtLocation(tree, path);
    return node ? json.slice(node.offset, node.offset + node.length) : null;
  };
}

/** Reads a page of a keyed list, with a POST if there is a body. A row's `value` is also returned as text, in `source`. */
export async function getRows<Row>(url: string, field: string, signal: AbortSignal, body?: object) {
  const { text } = await request(url, { signal, ...(body && { method: "POST", body: JSON.stringify(body) }) });
  const page = JSON.parse(text) as Record<string, unknown>;
  const sourceAt = sourcesOf(text);
  const rows = (page[field] as Row[]).map((row, index): Row => ({ ...row, source: sourceAt(field, index, "value") }));
  return { rows, next: (page.nextAfter ?? page.next) as string | null | undefined };
}

/**
 * Reads a message or a list of them, and adds each payload's text as `source`. `truncated` is true if large payloads
 * ended the list before its limit.
 */
export async function getMessages<T>(url: string, signal: AbortSignal): Promise<T> {
  interface Row {
    source: string | null;
    payloadAvailable?: boolean;
  }
  const { text, headers } = await request(url, { signal });
  const body = JSON.parse(text) as Row & { messages?: Row[] };
  const sourceAt = sourcesOf(text);
  (body.messages ?? [body]).forEach((row, index) => {
    const source = body.messages ? sourceAt("messages", index, "data") : sourceAt("data");
    row.source = row.payloadAvailable === false ? null : source;
  });
  return { ...body, truncated: headers.has("x-comb-truncated") } as T;
}

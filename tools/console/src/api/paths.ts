// Paths and query strings, for the API and for the console's own links.

export type Params = Record<string, string | number | boolean | null | undefined>;

/** Appends the parameters that have a value. */
export function withQuery(path: string, params: Params): string {
  const pairs = Object.entries(params).flatMap(([key, value]) =>
    value == null || value === "" ? [] : `${key}=${encodeURIComponent(value)}`,
  );
  return pairs.length ? `${path}?${pairs.join("&")}` : path;
}

/** A name as a path segment. A browser or a proxy can rewrite some names even if they are escaped. */
function segment(name: string): string {
  if (!/[/\\%?#;\p{Cc}]|^\.\.?$|^~base64~/u.test(name)) return encodeURIComponent(name);
  const base64 = btoa(String.fromCharCode(...new TextEncoder().encode(name)));
  return `~base64~${base64.replace(/\+/g, "-").replace(/\//g, "_").replace(/=/g, "")}`;
}

/** Whether a name can be a segment of a page's URL. */
export const isPlainSegment = (name: string) => segment(name) === encodeURIComponent(name);

/** An API path from unescaped segments. */
export function api(segments: string[], params: Params = {}): string {
  return withQuery(`/api/v1/${segments.map(segment).join("/")}`, params);
}

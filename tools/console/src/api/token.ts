// This tab's bearer token. Storage is read only once, so a sign-in in another tab cannot change who acts in this one.

const KEY = "comb.token";

export interface Credentials {
  bearer: string | null;
  /** Why the daemon rejected it; empty if there is no token. No request is sent with it after that. */
  rejection?: string;
  /** Ends the requests that were sent with it, so that no action of one user continues as another. */
  requests: AbortController;
}

export const credentialsOf = (bearer: string | null): Credentials => ({ bearer, requests: new AbortController() });

let current = credentialsOf(sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY));

function replace(next: Credentials) {
  current.requests.abort();
  current = next;
}

/** Removes a token from storage. Another tab may have stored a different one. */
function forget(bearer: string | null) {
  for (const storage of [sessionStorage, localStorage]) if (storage.getItem(KEY) === bearer) storage.removeItem(KEY);
}

export const token = {
  get: () => current,
  set(bearer: string, remember: boolean) {
    forget(current.bearer);
    replace(credentialsOf(bearer));
    (remember ? localStorage : sessionStorage).setItem(KEY, bearer);
  },
  /** Also removes a remembered token, with which a reload would sign in again. */
  clear() {
    sessionStorage.removeItem(KEY);
    localStorage.removeItem(KEY);
    replace({ ...credentialsOf(null), rejection: "" });
  },
  reject(credentials: Credentials, reason: string) {
    if (credentials !== current || current.rejection !== undefined) return;
    current.rejection = current.bearer ? reason : "";
    forget(current.bearer);
    dispatchEvent(new CustomEvent("unauthorized", { detail: current.rejection }));
  },
};

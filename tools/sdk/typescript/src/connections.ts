/** Single HTTP exchanges over pooled connections. `fetch` has no options for certificates or a connect timeout. */

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { createSecureContext, TLSSocket } from "node:tls";
import type { ClientOptions } from "./client.js";
import { ConfigurationError, Unavailable } from "./errors.js";
import { textOf } from "./log.js";
import { now, onAbort } from "./time.js";

export const CONNECT_SECONDS = 3;
const LATE_SECONDS = 0.25;
// No connection limit, because long polls must not delay a lease renewal. The timeout closes idle connections.
const POOL = { keepAlive: true, timeout: 15_000 };

export class UntrustedCertificate extends Unavailable {}

export interface Exchange {
  method: string;
  path: string;
  seconds: number;
  headers?: Record<string, string>;
  body?: string;
  signal?: AbortSignal;
}

/** The contents of PEM files. */
export type Credentials = Partial<Record<"ca" | "cert" | "key", string>>;

export function loadCredentials(options: ClientOptions): Credentials {
  const { COMB_CA_CERT, COMB_CLIENT_CERT, COMB_CLIENT_KEY } = process.env;
  const [certFile, keyFile] = [options.certFile || COMB_CLIENT_CERT, options.keyFile || COMB_CLIENT_KEY];
  if (keyFile && !certFile) throw new ConfigurationError("keyFile is set without certFile; pass both");
  const files = [options.caFile || COMB_CA_CERT, certFile, keyFile || certFile];
  try {
    const [ca, cert, key] = files.map((file) => (file ? readFileSync(file, "utf8") : undefined));
    if (ca?.includes("CERTIFICATE-----") === false) throw new Error("no certificate found");
    if (ca ?? cert) createSecureContext({ ca, cert, key });
    return { ca, cert, key };
  } catch (error) {
    const names = files.filter(Boolean).join(", ");
    throw new ConfigurationError(`cannot load ${names}: ${textOf(error)}; pass readable PEM files`);
  }
}

/** A timer that is late because the event loop was blocked starts again, so that waiting I/O is read first. */
function limit(seconds: number, expire: () => void): () => void {
  let due = now() + seconds;
  const timer = setTimeout(() => {
    if (now() - due < LATE_SECONDS) return expire();
    due = now() + seconds;
    timer.refresh();
  }, seconds * 1000);
  return () => clearTimeout(timer);
}

export class Connections {
  readonly #plain = new http.Agent(POOL);
  readonly #secure: https.Agent;

  constructor(credentials: Credentials) {
    const secureContext = (credentials.ca ?? credentials.cert) ? createSecureContext(credentials) : undefined;
    this.#secure = new https.Agent({ ...POOL, secureContext });
  }

  close(): void {
    this.#plain.destroy();
    this.#secure.destroy();
  }

  async exchange(
    base: string,
    { method, path, seconds, headers, body, signal }: Exchange,
  ): Promise<{ status: number; text: string; position?: string; warnings: string[] }> {
    signal?.throwIfAborted();
    const url = new URL(base);
    const [protocol, agent] = url.protocol === "https:" ? [https, this.#secure] : [http, this.#plain];
    const request = protocol.request(url, { method, path: url.pathname.replace(/\/$/, "") + path, headers, agent });
    // Node does not frame the body of a DELETE by itself.
    if (body !== undefined) request.setHeader("Content-Length", Buffer.byteLength(body));
    const expire = () => request.destroy(new Error("timed out"));
    const timers = [limit(seconds, expire), limit(CONNECT_SECONDS, () => request.socket?.connecting && expire())];
    const unlisten = onAbort(signal, () => request.destroy(new Error("aborted")));
    try {
      return await new Promise((resolve, reject) => {
        request.on("error", reject).on("response", (response) => {
          const chunks: Buffer[] = [];
          const position = response.headers["comb-position"]?.toString();
          // `headers` would join them with commas.
          const warnings = (response.headers["comb-warning"] && response.headersDistinct["comb-warning"]) || [];
          response.on("error", reject).on("data", (chunk: Buffer) => chunks.push(chunk));
          response.on("end", () =>
            resolve({ status: response.statusCode ?? 0, text: Buffer.concat(chunks).toString(), position, warnings }),
          );
        });
        request.end(body);
      });
    } catch (error) {
      signal?.throwIfAborted();
      // What has broken this connection has probably broken the idle ones too, so a resend gets a new one.
      for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
      if (request.socket instanceof TLSSocket && request.socket.authorizationError) {
        throw new UntrustedCertificate(
          `cannot verify the certificate of ${base}: ${textOf(error)}; ` +
            "check the host name, and pass caFile or set COMB_CA_CERT",
        );
      }
      throw new Unavailable(`no response from ${base}: ${textOf(error)}`);
    } finally {
      timers.forEach((clear) => clear());
      unlisten();
    }
  }
}

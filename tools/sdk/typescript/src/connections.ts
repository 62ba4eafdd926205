/** Single HTTP exchanges over pooled connections. */

import { readFileSync } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { createSecureContext, type SecureContext, TLSSocket } from "node:tls";
import type { ClientOptions } from "./client.js";
import { ConfigurationError, Unavailable } from "./errors.js";
import { Connection, type Exchange, type Reply } from "./http.js";
import { textOf } from "./log.js";
import { now, onAbort } from "./time.js";

const MAX_IDLE = 256;
/** A connection that has been idle for this long may have ended while the event loop was blocked. */
const FRESH_SECONDS = 0.01;

export class UntrustedCertificate extends Unavailable {}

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

/** There is no connection limit, because long polls must not delay a lease renewal. */
export class Connections {
  readonly #secureContext: SecureContext | undefined;
  readonly #busy = new Set<Connection>();
  /** By base URL. */
  readonly #idle = new Map<string, Connection[]>();

  constructor(credentials: Credentials) {
    this.#secureContext = (credentials.ca ?? credentials.cert) ? createSecureContext(credentials) : undefined;
  }

  close(): void {
    for (const connection of this.#busy) connection.destroy("the connection was closed");
    this.#closeIdle();
  }

  #closeIdle(): void {
    for (const idle of this.#idle.values()) for (const connection of idle.splice(0)) connection.destroy("idle");
  }

  async exchange(base: string, exchange: Exchange, signal?: AbortSignal): Promise<Reply> {
    let idle = this.#idle.get(base);
    if (!idle) this.#idle.set(base, (idle = []));
    if (idle.length && idle.at(-1)!.idleSince < now() - FRESH_SECONDS) {
      // The event loop reads its sockets between these two.
      await setImmediate();
      await setImmediate();
    }
    signal?.throwIfAborted();
    while (idle.length && !idle.at(-1)!.isUsable) idle.pop()!.destroy("idle");
    const connection = idle.pop() ?? new Connection(base, this.#secureContext);
    this.#busy.add(connection);
    const unlisten = signal && onAbort(signal, () => connection.destroy("aborted"));
    try {
      const reply = await connection.send(exchange);
      if (idle.length < MAX_IDLE) idle.push(connection);
      else connection.destroy("idle");
      return reply;
    } catch (error) {
      connection.destroy("failed");
      signal?.throwIfAborted();
      if (error instanceof ConfigurationError) throw error;
      // What has broken this connection has probably broken the idle ones too, so a resend gets a new one.
      this.#closeIdle();
      if (connection.socket instanceof TLSSocket && connection.socket.authorizationError) {
        throw new UntrustedCertificate(
          `cannot verify the certificate of ${base}: ${textOf(error)}; ` +
            "check the host name, and pass caFile or set COMB_CA_CERT",
        );
      }
      const isRefused = /^(EPROTO$|ERR_SSL_)/.test((error as { code?: string }).code ?? "");
      const remedy = isRefused ? "; check the URL's scheme and the client certificate" : "";
      throw new Unavailable(`no response from ${base}: ${textOf(error).trim()}${remedy}`);
    } finally {
      this.#busy.delete(connection);
      unlisten?.();
    }
  }
}

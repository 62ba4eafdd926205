/**
 * Single HTTP exchanges over pooled connections.
 *
 * undici takes less processor time than `node:http`, and `fetch` has no options for certificates or a connect timeout.
 */

import { readFileSync } from "node:fs";
import type { Socket } from "node:net";
import { createSecureContext, TLSSocket } from "node:tls";
import type { ClientOptions } from "./client.js";
import { ConfigurationError, Unavailable } from "./errors.js";
import { textOf } from "./log.js";
import { now, onAbort } from "./time.js";
import { buildConnector, Client } from "./undici.js";

export const CONNECT_SECONDS = 3;
const LATE_SECONDS = 0.25;
const MAX_IDLE = 256;
// `limit` replaces undici's timeouts for a request. An idle connection closes a second before a proxy says it will.
const TIMEOUTS = {
  headersTimeout: 0,
  bodyTimeout: 0,
  keepAliveTimeout: 15_000,
  keepAliveMaxTimeout: 15_000,
  keepAliveTimeoutThreshold: 1000,
};

export class UntrustedCertificate extends Unavailable {}

export interface Exchange {
  method: string;
  path: string;
  seconds: number;
  headers?: Record<string, string>;
  body?: string;
  signal?: AbortSignal;
}

interface Reply {
  status: number;
  text: string;
  position?: string;
  warnings: string[];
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

/** The values of a header among alternating names and values. */
function valuesOf(headers: Buffer[], name: string): string[] {
  const values = [];
  for (let index = 0; index < headers.length; index += 2) {
    if (headers[index]!.length === name.length && headers[index]!.toString().toLowerCase() === name)
      values.push(headers[index + 1]!.toString("latin1"));
  }
  return values;
}

/** Carries one request at a time, and connects when it needs to. */
class Connection {
  socket: Socket | undefined;
  readonly #client: Client;
  readonly #prefix: string;

  constructor(base: string, connector: buildConnector.connector) {
    const { origin, pathname } = new URL(base);
    const connect: buildConnector.connector = (options, callback) => {
      // undici's types omit the result.
      this.socket = connector(options, callback) as unknown as Socket;
      const clear = limit(CONNECT_SECONDS, () => this.destroy("timed out"));
      this.socket.once("connect", clear).once("close", clear);
    };
    this.#prefix = pathname.replace(/\/$/, "");
    this.#client = new Client(origin, { ...TIMEOUTS, connect });
    // undici does not notice a socket that closes while its parser is still being compiled.
    this.#client.on("connect", () => this.socket?.destroyed && this.destroy("other side closed"));
  }

  send({ method, path, headers, body }: Exchange): Promise<Reply> {
    return new Promise((resolve, reject) => {
      const reply: Reply = { status: 0, text: "", warnings: [] };
      const chunks: Buffer[] = [];
      this.#client.dispatch(
        { method: method.toUpperCase() as "GET", path: this.#prefix + path, headers, body },
        {
          onConnect() {},
          onError: reject,
          onHeaders(status, headers) {
            reply.status = status;
            reply.position = valuesOf(headers, "comb-position")[0];
            reply.warnings = valuesOf(headers, "comb-warning");
            return true;
          },
          onData: (chunk) => chunks.push(chunk) > 0,
          onComplete() {
            reply.text = Buffer.concat(chunks).toString();
            resolve(reply);
          },
        },
      );
    });
  }

  destroy(reason = "the connection was closed"): void {
    void this.#client.destroy(new Error(reason));
    // undici leaves a socket open that is still connecting.
    this.socket?.destroy();
  }
}

/**
 * There is no connection limit, because long polls must not delay a lease renewal.
 *
 * undici's `Pool` cannot end a request that is still connecting, and it connects again after an abort.
 */
export class Connections {
  readonly #connector: buildConnector.connector;
  readonly #busy = new Set<Connection>();
  /** By base URL. */
  readonly #idle = new Map<string, Connection[]>();

  constructor(credentials: Credentials) {
    const secureContext = (credentials.ca ?? credentials.cert) ? createSecureContext(credentials) : undefined;
    this.#connector = buildConnector({ secureContext, timeout: 0, keepAliveInitialDelay: 1000 });
  }

  close(): void {
    for (const connection of this.#busy) connection.destroy();
    this.#closeIdle();
  }

  #closeIdle(): void {
    for (const idle of this.#idle.values()) for (const connection of idle.splice(0)) connection.destroy();
  }

  async exchange(base: string, exchange: Exchange): Promise<Reply> {
    const { seconds, signal } = exchange;
    signal?.throwIfAborted();
    let idle = this.#idle.get(base);
    if (!idle) this.#idle.set(base, (idle = []));
    const connection = idle.pop() ?? new Connection(base, this.#connector);
    this.#busy.add(connection);
    const clearTimer = limit(seconds, () => connection.destroy("timed out"));
    const unlisten = onAbort(signal, () => connection.destroy("aborted"));
    try {
      const reply = await connection.send(exchange);
      if (idle.length < MAX_IDLE && !connection.socket?.destroyed) idle.push(connection);
      else connection.destroy();
      return reply;
    } catch (error) {
      connection.destroy();
      signal?.throwIfAborted();
      if ((error as { code?: string }).code === "UND_ERR_INVALID_ARG")
        throw new ConfigurationError(
          `cannot send the request: ${textOf(error)}; check its method and URL-encode its path`,
        );
      // What has broken this connection has probably broken the idle ones too, so a resend gets a new one.
      this.#closeIdle();
      if (connection.socket instanceof TLSSocket && connection.socket.authorizationError) {
        throw new UntrustedCertificate(
          `cannot verify the certificate of ${base}: ${textOf(error)}; ` +
            "check the host name, and pass caFile or set COMB_CA_CERT",
        );
      }
      throw new Unavailable(`no response from ${base}: ${textOf(error)}`);
    } finally {
      this.#busy.delete(connection);
      clearTimer();
      unlisten();
    }
  }
}

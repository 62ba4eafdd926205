/**
 * Single HTTP/1.1 exchanges over pooled connections.
 *
 * `node:http` would double the processor time of a request, and `fetch` has no options for certificates or a connect timeout.
 */

import { readFileSync } from "node:fs";
import net from "node:net";
import tls, { createSecureContext, type SecureContext, TLSSocket } from "node:tls";
import type { ClientOptions } from "./client.js";
import { ConfigurationError, Unavailable } from "./errors.js";
import { textOf } from "./log.js";
import { ResponseParser } from "./response.js";
import { now, onAbort } from "./time.js";

export const CONNECT_SECONDS = 3;
const LATE_SECONDS = 0.25;
const IDLE_SECONDS = 15;
const MAX_IDLE = 256;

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

/** A base URL and its idle connections. There is no limit on busy ones, because long polls must not delay a renewal. */
type Origin = { url: URL; prefix: string; idle: Connection[] };

/** Carries one request at a time. */
class Connection {
  #current: { parser: ResponseParser; resolve(parser: ResponseParser): void; reject(error: unknown): void } | undefined;
  /** While it is idle, the time until which it may be used again. */
  usableUntil = 0;

  constructor(readonly socket: net.Socket) {
    socket.setNoDelay().setKeepAlive(true, 1000);
    const clearTimer = limit(CONNECT_SECONDS, () => this.fail(new Error("timed out")));
    socket.once("connect", clearTimer).once("close", clearTimer);
    socket.on("data", (data: Buffer) => this.#receive(data));
    socket.on("error", (error) => this.fail(error));
    socket.on("end", () =>
      this.#current?.parser.mayEnd ? this.#finish() : this.fail(new Error("the connection was closed")),
    );
  }

  send(request: string, parser: ResponseParser): Promise<ResponseParser> {
    return new Promise((resolve, reject) => {
      this.#current = { parser, resolve, reject };
      this.socket.ref().write(request);
    });
  }

  fail(error: unknown): void {
    this.socket.destroy();
    this.#current?.reject(error);
    this.#current = undefined;
  }

  #receive(data: Buffer): void {
    try {
      if (!this.#current) this.socket.destroy();
      else if (this.#current.parser.add(data)) this.#finish();
    } catch (error) {
      this.fail(error);
    }
  }

  #finish(): void {
    const current = this.#current!;
    this.#current = undefined;
    // A rejection can arrive before the whole request is written.
    if (!current.parser.keepsAlive || this.socket.writableLength) this.socket.destroy();
    current.resolve(current.parser);
  }
}

function encodeRequest({ url, prefix }: Origin, method: string, { path, headers, body }: Exchange): string {
  if (!/^[A-Z]+$/.test(method) || /[^!-~]/.test(path))
    throw new ConfigurationError("the request has an invalid method, or a path that is not URL-encoded");
  let head = `${method} ${prefix}${path} HTTP/1.1\r\nHost: ${url.host}\r\n`;
  for (const name in headers) {
    if (/[^ -~]/.test(headers[name]!)) throw new ConfigurationError(`the header ${name} is not printable ASCII text`);
    head += `${name}: ${headers[name]}\r\n`;
  }
  if (body !== undefined || method !== "GET") head += `Content-Length: ${Buffer.byteLength(body ?? "")}\r\n`;
  return `${head}\r\n${body ?? ""}`;
}

export class Connections {
  readonly #origins = new Map<string, Origin>();
  readonly #open = new Set<Connection>();
  readonly #secureContext: SecureContext | undefined;
  #sweeper: NodeJS.Timeout | undefined;

  constructor(credentials: Credentials) {
    this.#secureContext = (credentials.ca ?? credentials.cert) ? createSecureContext(credentials) : undefined;
  }

  close(): void {
    for (const connection of this.#open) connection.fail(new Error("the client was closed"));
  }

  #origin(base: string): Origin {
    let origin = this.#origins.get(base);
    if (origin) return origin;
    const url = new URL(base);
    this.#origins.set(base, (origin = { url, prefix: url.pathname.replace(/\/$/, ""), idle: [] }));
    return origin;
  }

  #take({ url, idle }: Origin): Connection {
    for (let connection; (connection = idle.pop()); connection.socket.destroy())
      if (!connection.socket.destroyed && now() < connection.usableUntil) return connection;
    const [host, isSecure] = [url.hostname.replace(/^\[|\]$/g, ""), url.protocol === "https:"];
    const port = Number(url.port || (isSecure ? 443 : 80));
    const security = { servername: net.isIP(host) ? undefined : host, secureContext: this.#secureContext };
    const connection = new Connection(isSecure ? tls.connect({ host, port, ...security }) : net.connect(port, host));
    this.#open.add(connection);
    connection.socket.on("close", () => this.#open.delete(connection));
    return connection;
  }

  #putBack({ idle }: Origin, connection: Connection, { headers }: ResponseParser): void {
    // A proxy may announce when it closes an idle connection.
    const announced = /timeout=(\d+)/.exec(headers.get("keep-alive")?.join() ?? "")?.[1];
    connection.usableUntil = now() + Math.min(IDLE_SECONDS, Number(announced ?? Infinity) - 1);
    connection.socket.unref();
    if (idle.push(connection) > MAX_IDLE) idle.shift()!.socket.destroy();
    this.#sweeper ??= setInterval(() => this.#sweep(), 1000).unref();
  }

  /** Closes the connections that have been idle for too long. */
  #sweep(): void {
    for (const { idle } of this.#origins.values())
      while (idle[0] && now() >= idle[0].usableUntil) idle.shift()!.socket.destroy();
    if (this.#open.size) return;
    clearInterval(this.#sweeper);
    this.#sweeper = undefined;
  }

  async exchange(
    base: string,
    exchange: Exchange,
  ): Promise<{ status: number; text: string; position?: string; warnings: string[] }> {
    const { seconds, signal } = exchange;
    signal?.throwIfAborted();
    const [origin, method] = [this.#origin(base), exchange.method.toUpperCase()];
    const request = encodeRequest(origin, method, exchange);
    const connection = this.#take(origin);
    const clearTimer = limit(seconds, () => connection.fail(new Error("timed out")));
    const unlisten = onAbort(signal, () => connection.fail(new Error("aborted")));
    try {
      const response = await connection.send(request, new ResponseParser(method));
      this.#putBack(origin, connection, response);
      const { status, text, headers } = response;
      return {
        status,
        text,
        position: headers.get("comb-position")?.join(),
        warnings: headers.get("comb-warning") ?? [],
      };
    } catch (error) {
      signal?.throwIfAborted();
      // What has broken this connection has probably broken the idle ones too, so a resend gets a new one.
      for (const { idle } of this.#origins.values()) for (const { socket } of idle.splice(0)) socket.destroy();
      if (connection.socket instanceof TLSSocket && connection.socket.authorizationError) {
        throw new UntrustedCertificate(
          `cannot verify the certificate of ${base}: ${textOf(error)}; ` +
            "check the host name, and pass caFile or set COMB_CA_CERT",
        );
      }
      throw new Unavailable(`no response from ${base}: ${textOf(error)}`);
    } finally {
      clearTimer();
      unlisten();
    }
  }
}

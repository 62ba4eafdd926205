/** One HTTP/1.1 connection. It writes requests, and reads their responses with http-parser-js; see docs/adr/0118. */

import { connect, isIP, type Socket } from "node:net";
import { connect as connectWithTls, type SecureContext } from "node:tls";
import { ConfigurationError } from "./errors.js";
import { HTTPParser } from "./parser.js";
import { Deadline, now } from "./time.js";

export const CONNECT_SECONDS = 3;
const IDLE_SECONDS = 15;

// The default would drop the highest bit of each byte of a header.
HTTPParser.encoding = "latin1";

export interface Exchange {
  method: string;
  path: string;
  seconds: number;
  headers?: Record<string, string | undefined>;
  body?: string;
}

export interface Reply {
  status: number;
  text: string;
  position: string;
  warnings: string[];
}

interface Pending {
  readonly isHead: boolean;
  readonly reply: Reply;
  readonly chunks: Buffer[];
  /** How long the connection may be idle afterwards. */
  idleSeconds: number;
  resolve(reply: Reply): void;
  reject(error: Error): void;
}

/** Carries one request at a time. It keeps the process alive only during a request. */
export class Connection {
  readonly socket: Socket;
  /** The end of the latest response. */
  idleSince = 0;
  #idleUntil = Infinity;
  readonly #url: { host: string; prefix: string };
  readonly #parser = new HTTPParser(HTTPParser.RESPONSE);
  readonly #deadline = new Deadline(() => this.destroy("timed out"));
  #pending: Pending | undefined;

  constructor(base: string, secureContext: SecureContext | undefined) {
    const url = new URL(base);
    const [host, isTls] = [url.hostname.replace(/^\[|\]$/g, ""), url.protocol === "https:"];
    const options = { host, port: Number(url.port || (isTls ? 443 : 80)) };
    const servername = isIP(host) ? undefined : host;
    this.#url = { host: url.host, prefix: url.pathname.replace(/\/$/, "") };
    this.socket = isTls
      ? connectWithTls({ ...options, servername, secureContext, ALPNProtocols: ["http/1.1"] })
      : connect(options);
    const connecting = new Deadline(() => this.destroy("timed out"));
    connecting.set(CONNECT_SECONDS);
    this.socket
      .setNoDelay(true)
      .setKeepAlive(true, 1000)
      .once("connect", () => connecting.clear())
      .once("close", () => connecting.clear())
      .on("error", (error) => this.#fail(error))
      .on("data", (data) => {
        if (!this.#pending || this.#parser.execute(data) instanceof Error)
          this.destroy("the response is not valid HTTP; check the scheme and the port of the URL");
      })
      .on("end", () => {
        // A body without a length ends here.
        this.#parser.finish();
        this.destroy("other side closed");
      });
    this.#parser[HTTPParser.kOnHeadersComplete] = ({ statusCode, headers, shouldKeepAlive }) =>
      this.#readHead(statusCode, headers, shouldKeepAlive);
    this.#parser[HTTPParser.kOnBody] = (chunk) => this.#pending?.chunks.push(chunk);
    this.#parser[HTTPParser.kOnMessageComplete] = () => this.#complete();
  }

  get isUsable(): boolean {
    return !this.socket.destroyed && now() < this.#idleUntil;
  }

  send({ method, path, headers = {}, body, seconds }: Exchange): Promise<Reply> {
    const verb = method.toUpperCase();
    let [fields, values] = ["User-Agent: comb-worker\r\nAccept-Encoding: identity\r\n", ""];
    for (const name in headers) {
      const value = headers[name];
      if (value === undefined) continue;
      fields += `${name}: ${value}\r\n`;
      values += value;
    }
    if (!/^[A-Z]+$/.test(verb) || /[^!-~]/.test(path) || /[^ -~]/.test(values))
      throw new ConfigurationError("the request has invalid characters; check its method and URL-encode its path");
    if (body || verb === "POST" || verb === "PUT" || verb === "PATCH")
      fields += `Content-Length: ${Buffer.byteLength(body ?? "")}\r\n`;
    const { prefix, host } = this.#url;
    return new Promise((resolve, reject) => {
      const reply = { status: 0, text: "", position: "", warnings: [] };
      this.#pending = { isHead: verb === "HEAD", reply, chunks: [], idleSeconds: IDLE_SECONDS, resolve, reject };
      this.#parser.initialize(HTTPParser.RESPONSE);
      this.#deadline.set(seconds);
      this.socket.ref().write(`${verb} ${prefix}${path} HTTP/1.1\r\nHost: ${host}\r\n${fields}\r\n${body ?? ""}`);
    });
  }

  /** Returns 1 if the parser must expect no body. */
  #readHead(status: number, headers: string[], keepsAlive: boolean): number {
    const pending = this.#pending;
    if (!pending) this.destroy("a response has no request");
    if (!pending || status < 200) return 1;
    pending.reply.status = status;
    for (let index = 0; index < headers.length; index += 2) {
      const name = headers[index]!.toLowerCase();
      const value = headers[index + 1]!;
      if (name === "comb-position") pending.reply.position ||= value;
      else if (name === "comb-warning") pending.reply.warnings.push(Buffer.from(value, "latin1").toString());
      else if (name === "keep-alive") {
        // An idle connection closes a second before a proxy says it will.
        pending.idleSeconds = Math.min(IDLE_SECONDS, Number(/timeout=(\d+)/.exec(value)?.[1] ?? Infinity) - 1);
      }
    }
    if (!keepsAlive) pending.idleSeconds = 0;
    return Number(pending.isHead);
  }

  #complete(): void {
    const pending = this.#pending;
    // An informational response has not set the status.
    if (!pending?.reply.status) return;
    const { reply, chunks, idleSeconds } = pending;
    reply.text = (chunks.length === 1 ? chunks[0]! : Buffer.concat(chunks)).toString();
    this.#pending = undefined;
    pending.resolve(reply);
    // The daemon rejects an oversized body without reading it.
    if (idleSeconds <= 0 || this.socket.writableLength) return this.destroy("the connection was closed");
    this.idleSince = now();
    this.#idleUntil = this.idleSince + idleSeconds;
    this.#deadline.set(idleSeconds);
    this.socket.unref();
  }

  #fail(error: Error): void {
    this.#pending?.reject(error);
    this.#pending = undefined;
    this.#deadline.clear();
    this.socket.destroy();
  }

  destroy(reason: string): void {
    this.#fail(new Error(reason));
  }
}

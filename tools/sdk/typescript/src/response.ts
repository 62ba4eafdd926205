/** Parses one HTTP/1.1 response from the bytes of a connection. */

const MAX_HEAD_BYTES = 64 * 1024;
const STATUS_LINE = /^HTTP\/1\.([01]) ([1-5]\d\d)(?: |$)/;
const EMPTY: Buffer = Buffer.alloc(0);

/** What is expected next. `rest` is a body that ends with the connection. */
type Stage = "head" | "body" | "rest" | "size" | "chunk" | "chunk end" | "trailer" | "done";

function invalid(part: string): Error {
  return new Error(`the response has an invalid ${part}`);
}

export class ResponseParser {
  status = 0;
  /** The values by name in lower case. Their bytes are read as Latin-1. */
  readonly headers = new Map<string, string[]>();
  /** Whether the connection can carry another request after this response. */
  keepsAlive = false;
  readonly #body: Buffer[] = [];
  #stage: Stage = "head";
  /** The start of a head or a line whose end has not arrived. */
  #pending = EMPTY;
  /** The missing bytes of the body or the chunk. */
  #missing = 0;

  constructor(private readonly method: string) {}

  /** Whether the response is complete if the connection ends now. */
  get mayEnd(): boolean {
    return this.#stage === "rest";
  }

  get text(): string {
    return (this.#body.length === 1 ? this.#body[0]! : Buffer.concat(this.#body)).toString();
  }

  /** Returns whether the response is complete. Throws if it is invalid. */
  add(received: Buffer): boolean {
    const data = this.#pending.length ? Buffer.concat([this.#pending, received]) : received;
    let position = 0;
    while (position < data.length && this.#stage !== "done") {
      if (this.#missing) {
        const part = data.subarray(position, position + this.#missing);
        this.#body.push(part);
        position += part.length;
        if (!(this.#missing -= part.length)) this.#stage = this.#stage === "chunk" ? "chunk end" : "done";
        continue;
      }
      const delimiter = this.#stage === "head" ? "\r\n\r\n" : "\r\n";
      const end = data.indexOf(delimiter, position, "latin1");
      if (end < 0) break;
      this.#read(data.toString("latin1", position, end));
      position = end + delimiter.length;
    }
    this.#pending = position < data.length ? data.subarray(position) : EMPTY;
    if (this.#pending.length > MAX_HEAD_BYTES) throw invalid("header");
    if (this.#stage === "done" && this.#pending.length) this.keepsAlive = false;
    return this.#stage === "done";
  }

  #read(text: string): void {
    if (this.#stage === "head") {
      this.#readHead(text.split("\r\n"));
    } else if (this.#stage === "trailer") {
      if (!text) this.#stage = "done";
    } else if (this.#stage === "chunk end") {
      if (text) throw invalid("chunk");
      this.#stage = "size";
    } else {
      if (!/^[\da-f]+[ \t]*(;|$)/i.test(text)) throw invalid("chunk size");
      this.#missing = parseInt(text, 16);
      this.#stage = this.#missing ? "chunk" : "trailer";
    }
  }

  #readHead(lines: string[]): void {
    const match = STATUS_LINE.exec(lines.shift()!);
    if (!match) throw invalid("status line");
    this.status = Number(match[2]);
    // The final response follows an informational one.
    if (this.status < 200) return;
    const { headers } = this;
    for (const line of lines) {
      const colon = line.indexOf(":");
      if (colon < 1) throw invalid("header");
      const [name, value] = [line.slice(0, colon).toLowerCase(), line.slice(colon + 1).trim()];
      if (!headers.get(name)?.push(value)) headers.set(name, [value]);
    }
    this.keepsAlive = match[1] === "1" && !headers.get("connection")?.some((value) => /\bclose\b/i.test(value));
    const [coding, length] = [headers.get("transfer-encoding")?.join(), headers.get("content-length")?.join()];
    if (this.method === "HEAD" || this.status === 204 || this.status === 304) {
      this.#stage = "done";
    } else if (coding !== undefined) {
      if (coding.toLowerCase() !== "chunked") throw invalid("Transfer-Encoding");
      this.#stage = "size";
    } else if (length !== undefined) {
      if (!/^\d+$/.test(length)) throw invalid("Content-Length");
      this.#missing = Number(length);
      this.#stage = this.#missing ? "body" : "done";
    } else {
      [this.#stage, this.#missing, this.keepsAlive] = ["rest", Infinity, false];
    }
  }
}

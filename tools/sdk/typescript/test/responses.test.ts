/** The forms of HTTP and JSON that a daemon or a proxy can send. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Client, ConfigurationError, Unavailable } from "comb-worker";

const OK = "HTTP/1.1 200 OK\r\n";
const sized = (body: string, headers = "") =>
  `${OK}${headers}Content-Length: ${Buffer.byteLength(body)}\r\n\r\n${body}`;

/** Responds byte by byte, and closes the connection after a response that ends in a null byte. */
async function serve(t: TestContext, response: string) {
  const sockets: Socket[] = [];
  async function respond(socket: Socket, request: Buffer) {
    if (request.includes("GET /health")) return socket.write("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    for (const byte of Buffer.from(response)) await setImmediate(byte ? socket.write(Buffer.of(byte)) : socket.end());
  }
  const server = createServer({ noDelay: true }, (socket) => {
    sockets.push(socket.on("error", () => {}).on("data", (request) => void respond(socket, request)));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const warnings: string[] = [];
  const logger = { ...console, warn: (text: string) => warnings.push(text) };
  const client = new Client({ url, retryForSeconds: 0, logger });
  t.after(() => (client.close(), server.close()));
  return { client, sockets, warnings, get: () => client.request("GET", "/value") };
}

test("a connection is reused, unless a proxy is about to close it or the client was closed", async (t) => {
  for (const [headers, counts] of [
    ["", [1, 2]],
    ["Keep-Alive: timeout=1\r\n", [2, 3]],
  ] as const) {
    const { client, get, sockets } = await serve(t, sized('"é"', headers));
    assert.deepEqual([await get(), await get(), sockets.length], ["é", "é", counts[0]]);
    client.close();
    assert.deepEqual([await get(), sockets.length], ["é", counts[1]]);
  }
});

test("a truncated response is an outage", async (t) => {
  const { get } = await serve(t, `${OK}Content-Length: 3\r\n\r\n12\0`);
  await assert.rejects(get(), Unavailable);
});

test("each warning of a response is logged", async (t) => {
  const { get, warnings } = await serve(t, sized("1", "Comb-Warning: a, é\r\ncomb-warning: b\r\n"));
  await get();
  assert.deepEqual(warnings, ["the daemon warns: a, é", "the daemon warns: b"]);
});

test("the library leaves the dispatcher of the application's fetch alone", () => {
  const program = 'import "comb-worker"; console.log(Symbol.for("undici.globalDispatcher.1") in globalThis)';
  const options = { cwd: new URL("../..", import.meta.url), encoding: "utf8" } as const;
  assert.equal(execFileSync(process.execPath, ["--input-type=module", "--eval", program], options), "false\n");
});

test("a method cannot add to the request", async (t) => {
  const { client } = await serve(t, sized("1"));
  await assert.rejects(client.request("GET / HTTP/1.1\r\nX:", "/value"), ConfigurationError);
});

test("only an integer outside the safe range is a bigint, and no reviver visits the other values", async (t) => {
  const text = String.raw`["\\",1700000000000000,"\" 9007199254740993",-9007199254740993,9007199254740993.5,{"a":7${"\t"}}]`;
  const { get } = await serve(t, sized(text));
  const parse = t.mock.method(JSON, "parse");
  assert.deepEqual(await get(), ["\\", 17e14, '" 9007199254740993', -9007199254740993n, 9007199254740994, { a: 7n }]);
  assert.deepEqual(new Set(parse.mock.calls.map((call) => call.arguments.length)), new Set([1]));
});

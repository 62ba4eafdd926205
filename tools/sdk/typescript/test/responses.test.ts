/** The forms of HTTP and JSON that a daemon or a proxy can send. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, ConfigurationError, Unavailable } from "comb-worker";

const OK = "HTTP/1.1 200 OK\r\n";
const sized = (body: string, headers = "") =>
  `${OK}${headers}Content-Length: ${Buffer.byteLength(body)}\r\n\r\n${body}`;

/** Sends a short response byte by byte, and closes the connection if it ends in a null byte. */
async function serve(t: TestContext, response: string) {
  const sockets: Socket[] = [];
  async function respond(socket: Socket, request: Buffer) {
    if (request.includes("GET /health")) return socket.write("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    if (response.length > 1000) return socket.write(response);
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
    ["Keep-Alive: timeout=60\r\n", [1, 2]],
    ["Keep-Alive: timeout=1\r\n", [2, 3]],
    ["Connection: close\r\n", [2, 3]],
  ] as const) {
    const { client, get, sockets } = await serve(t, sized('"é"', headers));
    assert.deepEqual([await get(), await get(), sockets.length], ["é", "é", counts[0]]);
    client.close();
    assert.deepEqual([await get(), sockets.length], ["é", counts[1]]);
  }
});

test("a body may be chunked, end with the connection, or follow an informational response", async (t) => {
  for (const response of [
    `${OK}Transfer-Encoding: chunked\r\n\r\n1\r\n"\r\n3;a=b\r\né"\r\n0\r\nTrailer: 1\r\n\r\n`,
    'HTTP/1.0 200 OK\r\n\r\n"é"\0',
    `HTTP/1.1 103 Early Hints\r\nConnection: close\r\n\r\n${sized('"é"')}`,
  ]) {
    const { get } = await serve(t, response);
    assert.deepEqual([await get(), await get()], ["é", "é"]);
  }
});

test("a response without a body ends at its head", async (t) => {
  const { client, sockets } = await serve(t, "HTTP/1.1 204 No Content\r\n\r\n");
  assert.deepEqual([await client.request("DELETE", "/value"), sockets.length], [null, 1]);
  const head = await serve(t, "HTTP/1.1 404 Not Found\r\nContent-Length: 3\r\n\r\n");
  await assert.rejects(head.client.request("HEAD", "/value"), { status: 404 });
});

test("a truncated or malformed response is an outage", async (t) => {
  for (const [response, message] of [
    [`${OK}Content-Length: 3\r\n\r\n12\0`, /closed/],
    [`${OK}Transfer-Encoding: chunked\r\n\r\n1\r\n1\r\n\0`, /closed/],
    [`${OK}Content-Le\0`, /closed/],
    [`${OK}Content-Length: 1\r\nContent-Length: 2\r\n\r\n12`, /not valid HTTP/],
    [`${OK}Padding: ${"x".repeat(90_000)}`, /not valid HTTP/],
    ["-ERR unknown command\r\n", /not valid HTTP/],
  ] as const) {
    const { get } = await serve(t, response);
    await assert.rejects(get(), (error) => error instanceof Unavailable && message.test(error.message));
  }
});

test("a response that nobody asked for is not taken for the next one", async (t) => {
  const { get, sockets } = await serve(t, sized("1"));
  await get();
  await once(sockets[0]!.end(sized("2")), "close");
  assert.deepEqual([await get(), sockets.length], [1, 2]);
});

test("a connection that ends while the event loop is blocked is not used", async (t) => {
  const { get, sockets } = await serve(t, sized("1"));
  await get();
  sockets[0]!.destroy();
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 50);
  assert.deepEqual([await get(), sockets.length], [1, 2]);
});

test("each warning of a response is logged", async (t) => {
  const { get, warnings } = await serve(t, sized("1", "Comb-Warning: a, é\r\ncomb-warning: b\r\n"));
  await get();
  assert.deepEqual(warnings, ["the daemon warns: a, é", "the daemon warns: b"]);
});

test("a process without WebAssembly sends requests, and exits although a connection is idle", async (t) => {
  const { client } = await serve(t, sized("7"));
  const program = `import { Client } from "comb-worker";
    const before = process.getActiveResourcesInfo().length;
    const value = await new Client("${client.url}").request("GET", "/value");
    console.log(value, process.getActiveResourcesInfo().slice(before).includes("TCPSocketWrap"));`;
  const command = ["--jitless", "--input-type=module", "--eval", program];
  const { stdout } = await promisify(execFile)(process.execPath, command, { cwd: new URL("../..", import.meta.url) });
  assert.equal(stdout, "7 false\n");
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

/** The forms of HTTP and JSON that a daemon or a proxy can send. */

import assert from "node:assert/strict";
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
  const client = new Client({ url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, retryForSeconds: 0 });
  t.after(() => (client.close(), server.close()));
  return { client, sockets, get: () => client.request("GET", "/value") };
}

const valid: Record<string, [response: string, connections: number]> = {
  "a length": [sized('"é"'), 1],
  chunks: [`${OK}transfer-encoding: Chunked\r\n\r\n1;a=b\r\n"\r\n03\r\né"\r\n0\r\nTrailer: 1\r\n\r\n`, 1],
  "an informational response": [`HTTP/1.1 103 Early Hints\r\nContent-Length: 9\r\n\r\n${sized('"é"')}`, 1],
  "Connection: close": [sized('"é"', "Connection: close\r\n"), 2],
  "a short idle timeout": [sized('"é"', "Keep-Alive: timeout=1\r\n"), 2],
  "no length": [`${OK}\r\n"é"\0`, 2],
};

for (const [name, [response, connections]] of Object.entries(valid)) {
  test(`a response with ${name} is read, and its connection is reused if it may be`, async (t) => {
    const { get, sockets } = await serve(t, response);
    assert.deepEqual([await get(), await get(), sockets.length], ["é", "é", connections]);
  });
}

test("a truncated or invalid response is an outage", async (t) => {
  for (const response of [
    `${OK}Content-Length: 3\r\n\r\n12\0`,
    `${OK}Transfer-Encoding: chunked\r\n\r\n2\r\n12\r\n\0`,
    `${OK}Transfer-Encoding: chunked\r\n\r\n1\r\n12\r\n0\r\n\r\n`,
    `${OK}Content-Length: 1\r\nContent-Length: 2\r\n\r\n12`,
    "SSH-2.0\r\n\r\n",
    "\0",
  ])
    await assert.rejects((await serve(t, response)).get(), Unavailable, response);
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

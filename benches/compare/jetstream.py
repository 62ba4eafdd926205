"""Three NATS servers on the loopback interface with one replicated stream, and a publisher for it."""

import json
import secrets
import selectors
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from harness import BenchmarkError, Json, free_port

PAYLOAD_BYTES = 256
REPLICAS = 3
TIMEOUT_SECONDS = 60


@dataclass
class Connection:
    """A client with one subscription, for its replies."""

    socket: socket.socket
    inbox: bytes
    unread: bytes = b""
    awaited: int = 0
    sent_at: float = 0

    def message(self, subject: str, body: bytes) -> bytes:
        return b"PUB %s %s %d\r\n%s\r\n" % (subject.encode(), self.inbox, len(body), body)

    def receive(self) -> bytes:
        """The next complete lines. Replies are one line each."""
        data = self.socket.recv(1 << 20)
        if not data:
            raise BenchmarkError("NATS closed the connection")
        lines, _, self.unread = (self.unread + data).rpartition(b"\n")
        if b"PING\r" in lines:
            self.socket.sendall(b"PONG\r\n")
        return lines


@contextmanager
def connect(port: int, timeout: float = TIMEOUT_SECONDS) -> Iterator[Connection]:
    with socket.create_connection(("127.0.0.1", port), timeout) as stream:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        inbox = b"in." + secrets.token_hex(4).encode()
        stream.sendall(b'CONNECT {"verbose":false}\r\nSUB %s 1\r\n' % inbox)
        yield Connection(stream, inbox)


def request(port: int, subject: str, body: Json) -> Json:
    with connect(port, timeout=1) as connection:
        connection.socket.sendall(connection.message(f"$JS.API.{subject}", json.dumps(body).encode()))
        while True:
            for line in connection.receive().splitlines():
                if line.startswith(b"{"):
                    return dict(json.loads(line))


@contextmanager
def running(program: str, home: Path) -> Iterator[int]:
    """Starts the servers, which fsync every write, and yields the client port of the stream's leader."""
    ports = {f"n{number}": (free_port(), free_port()) for number in range(REPLICAS)}
    routes = ", ".join(f"nats://127.0.0.1:{route}" for _, route in ports.values())
    with ExitStack() as stack:
        for name, (port, route) in ports.items():
            (home / f"{name}.conf").write_text(
                f'server_name: {name}\nlisten: "127.0.0.1:{port}"\n'
                f'jetstream {{ store_dir: "{home / name}", sync_interval: always }}\n'
                f'cluster {{ name: bench, listen: "127.0.0.1:{route}", routes: [{routes}] }}\n'
            )
            server = stack.enter_context(subprocess.Popen([program, "-c", f"{name}.conf", "-l", "log"], cwd=home))
            stack.callback(server.kill)
        yield ports[create_stream(ports["n0"][0])][0]


def create_stream(port: int) -> str:
    """Returns the name of its leader when all replicas are current."""
    config = {"name": "load", "subjects": ["load"], "storage": "file", "num_replicas": REPLICAS}
    deadline, response = time.monotonic() + TIMEOUT_SECONDS, {}
    while time.monotonic() < deadline:
        with suppress(OSError):
            request(port, "STREAM.CREATE.load", config)
            response = request(port, "STREAM.INFO.load", {})
            cluster = response.get("cluster", {})
            if sum(replica["current"] for replica in cluster.get("replicas", [])) == REPLICAS - 1:
                return str(cluster["leader"])
        time.sleep(0.1)
    raise BenchmarkError(f"NATS did not create a replicated stream\n{response}")


def push(port: int, connections: int, batch: int, seconds: float) -> Json:
    """Each connection pipelines `batch` messages and waits for their acks. Checks that the stream stored them all."""

    def stored() -> int:
        return int(request(port, "STREAM.INFO.load", {})["state"]["messages"])

    before, latencies = stored(), []
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for _ in range(connections):
            connection = stack.enter_context(connect(port))
            bodies = (secrets.token_urlsafe(PAYLOAD_BYTES)[:PAYLOAD_BYTES].encode() for _ in range(batch))
            data = b"".join(connection.message("load", body) for body in bodies)
            selector.register(connection.socket, selectors.EVENT_READ, (connection, data))

        def send(connection: Connection, data: bytes) -> None:
            connection.awaited, connection.sent_at = batch, time.monotonic()
            connection.socket.sendall(data)

        began, cpu = time.monotonic(), time.process_time()
        for key in selector.get_map().values():
            send(*key.data)
        while selector.get_map():
            ready = selector.select(TIMEOUT_SECONDS)
            if not ready or time.monotonic() - began > seconds + TIMEOUT_SECONDS:
                raise BenchmarkError("NATS did not acknowledge all messages")
            for key, _ in ready:
                connection = key.data[0]
                lines = connection.receive()
                if b'"error"' in lines:
                    raise BenchmarkError(f"NATS rejected a message\n{lines[:300]!r}")
                connection.awaited -= lines.count(b'"seq":')
                if connection.awaited == 0:
                    latencies.append(time.monotonic() - connection.sent_at)
                    if time.monotonic() - began < seconds:
                        send(*key.data)
                    else:
                        selector.unregister(key.fileobj)
        elapsed, cpu = time.monotonic() - began, time.process_time() - cpu
    messages = len(latencies) * batch
    if stored() - before != messages:
        raise BenchmarkError(f"NATS acknowledged {messages} messages, but its stream has another number")
    return {
        "messages": messages,
        "seconds": elapsed,
        "rate": round(messages / elapsed),
        "p99_ms": round(sorted(latencies)[len(latencies) * 99 // 100] * 1000, 3),
        "generator_cpu_s": round(cpu, 2),
    }

"""Chooses the leader among several URLs. A thread probes them while the client is in use."""

import contextlib
import json
import os
import ssl
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from yarl import URL

from ._connections import Connections, exchange
from ._errors import ConfigurationError
from ._http import request_bytes

PROBE_TIMEOUT_SECONDS = 1
PROBE_INTERVAL_SECONDS = 2
MIN_INTERVAL_SECONDS = 0.25
NOT_LEADER = -1


def _base_url(text: str) -> str:
    try:
        url = URL(text.strip())
        if url.scheme in ("http", "https") and url.host and not (url.user or url.password or url.query or url.fragment):
            return str(url).rstrip("/")
    except ValueError:
        pass
    raise ConfigurationError("invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a query")


class _Activity:
    """The requests of one process. A forked child inherits neither these nor the probing thread."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.in_flight: dict[Callable[[], object], str] = {}
        self.is_watched = False
        self.wake = threading.Event()


class Nodes:
    def __init__(self, urls: Sequence[str], tls: ssl.SSLContext | None) -> None:
        if not urls:
            raise ConfigurationError("the list of URLs is empty; pass at least one")
        self.urls = list(dict.fromkeys(map(_base_url, urls)))
        self.current = self.urls[0]
        self.is_chosen = len(self.urls) == 1
        self.leaders: list[str] = []
        """The URLs that claimed to lead in the latest probe."""
        self.is_compared = False
        self._connections = Connections(tls)
        self._by_process: dict[int, _Activity] = {}

    def _activity(self) -> _Activity:
        process = os.getpid()
        return self._by_process.get(process) or self._by_process.setdefault(process, _Activity())

    def close(self) -> None:
        self._activity().wake.set()
        self._connections.close()

    def pick(self, tried: Collection[str]) -> str:
        """The current URL, or the next one that was not tried."""
        start = self.urls.index(self.current)
        return next((url for url in self.urls[start:] + self.urls if url not in tried), self.current)

    def failed(self, url: str) -> None:
        if len(self.urls) > 1:
            if self.current == url:
                self.current = self.pick([url])
            self._activity().wake.set()

    def request_to(self, url: str, abandon: Callable[[], object]) -> contextlib.AbstractContextManager[None]:
        """Calls `abandon` from another thread if this node stops responding and another one leads."""
        return contextlib.nullcontext() if len(self.urls) == 1 else self._watched(url, abandon)

    @contextlib.contextmanager
    def _watched(self, url: str, abandon: Callable[[], object]) -> Iterator[None]:
        activity = self._activity()
        with activity.lock:
            activity.in_flight[abandon] = url
        try:
            self.watch()
            yield
        finally:
            with activity.lock:
                del activity.in_flight[abandon]

    def watch(self) -> None:
        """Starts a probe unless one was made recently."""
        activity = self._activity()
        with activity.lock:
            if not activity.is_watched:
                try:
                    threading.Thread(target=self._watch, args=[activity], name="comb-leader", daemon=True).start()
                    activity.is_watched = True
                except RuntimeError:
                    # No thread can start, for example at exit. Any node accepts the request.
                    self.is_chosen = True

    def _watch(self, activity: _Activity) -> None:
        while True:
            activity.wake.clear()
            with contextlib.suppress(RuntimeError):  # no thread can start
                self._choose(activity)
            self.is_chosen = True
            time.sleep(MIN_INTERVAL_SECONDS)
            activity.wake.wait(PROBE_INTERVAL_SECONDS - MIN_INTERVAL_SECONDS)
            with activity.lock:
                if not activity.in_flight:
                    activity.is_watched = False
                    return

    def _choose(self, activity: _Activity) -> None:
        responses: dict[str, int] = {}
        probes = [threading.Thread(target=self._probe, args=[url, responses], daemon=True) for url in self.urls]
        deadline = time.monotonic() + PROBE_TIMEOUT_SECONDS
        for probe in probes:
            probe.start()
        for probe in probes:
            probe.join(max(0, deadline - time.monotonic()))
        if not (terms := responses.copy()):
            return
        self.leaders = [url for url in self.urls if terms.get(url, NOT_LEADER) != NOT_LEADER]
        # A leader that is cut off can still claim its old term.
        self.current = best = max(terms, key=lambda url: (terms[url], url == self.current))
        if terms[best] != NOT_LEADER:
            with activity.lock:
                for abandon, url in activity.in_flight.items():
                    if url not in terms:
                        abandon()

    def _probe(self, url: str, terms: dict[str, int]) -> None:
        try:
            with self._connections.to(url, PROBE_TIMEOUT_SECONDS) as connection:
                request = request_bytes("GET", url, "/health", None, {})
                body = exchange(connection, "GET", request, PROBE_TIMEOUT_SECONDS).body
        except OSError:
            return
        try:
            raft = json.loads(body)["raft"]
            terms[url] = int(raft["term"]) if raft["role"] == "leader" else NOT_LEADER
        except (ValueError, KeyError, TypeError):
            terms[url] = NOT_LEADER
        if terms[url] != NOT_LEADER and not self.is_chosen:
            self.current, self.is_chosen = url, True

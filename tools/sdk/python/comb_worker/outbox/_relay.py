"""Starts and stops the publishing, and waits out outages."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Sequence

from .._client import Client
from .._errors import ConfigurationError, Rejected, Unavailable, check_flag, check_seconds
from .._signals import stop_on_signals
from .._transport import log
from ._connect import opener
from ._distributor import Distributor
from ._sql import DEFAULT_TABLE, check_table
from ._table import DatabaseFailure, Table

# A receipt for this many rows fits a key-value entry.
MAX_BATCH = 1000
MAX_BACKOFF_SECONDS = 2
STANDBY_SECONDS = 0.5
SHUTDOWN_SECONDS = 2
WARNING_INTERVAL_SECONDS = 5


class Relay:
    """Publishes the committed rows of an outbox and deletes them. Any number of relays can share one outbox.

    A relay holds no lease. It exits if the tables are missing, its token is rejected, or its `DELETE` or `UPDATE` has
    no effect. A batch has at most 1,000 rows, and also ends at 1 MiB. Of an `AsyncEngine`, only the URL is used.

    Before each batch, it makes the database flush its log. In PostgreSQL it locks one row `FOR KEY SHARE` for that; a
    role that cannot lock rows writes an empty logical message with the prefix `comb-outbox` instead. It gives up a
    statement after 60 seconds, and an attempt to connect after 15 seconds, doubling up to 30 while that repeats. A
    driver cannot be interrupted, so the relay keeps up to 16 abandoned connections, and opens no more until one ends.

    A row that is too large or meets `timers.memory_bytes` is retried at intervals from 1 to 30 seconds. A queue that is
    full, lacks its key or is outside the token's scope is retried once a second. While other rows are ready, failed
    retries take about a twentieth of the time. A rejected delayed row blocks only later rows with its id.

    A queue that rejects rows is read after the others, until one of its rows is published or 60 seconds have passed. A
    quota has that effect on all queues of its policy at once, if the token may read the policy. Rows of these queues
    that would be accepted still wait for the rejected ones before them. Rows for new partitions beyond
    `quotas.partitions` are marked a batch at a time, so they hardly delay the existing partitions.

    Each shard has its own receipt. Its key is the `name` in `comb_outbox_identity`, with the prefix `comb-shard-N:`
    except on shard 0; delete it when you remove the outbox. A shard counts as down if it does not respond within 3
    seconds, is inactive or rejects the token. The first row of each of its partitions then has the error `waiting for
    shard N` and counts as rejected, and `drain` raises after it has published the rest. A cancellation without a
    partition is deleted when every shard of its queue has applied it.

    Args:
        database: A PostgreSQL URL, an SQLite file, an SQLAlchemy engine, `django.db.connection`, or a function that
            returns a new connection of psycopg or sqlite3.
        client: A `Client`, or the URLs for one that the relay closes when it stops.
        table: The outbox table.
        namespace: The key-value namespace of the receipt. All relays of an outbox must use the same one.
        batch: Maximum rows per request.
        poll: Seconds between reads of an empty outbox.
    """

    def __init__(
        self,
        database: object,
        client: Client | str | Sequence[str] | None = None,
        *,
        table: str = DEFAULT_TABLE,
        namespace: str = "comb-outbox",
        batch: int = 500,
        poll: float = 0.1,
    ) -> None:
        check_table(table)
        check_seconds("poll", poll, 0.001)
        if type(batch) is not int or not 1 <= batch <= MAX_BATCH:
            raise ConfigurationError(f"batch is {batch!r}; use an integer from 1 to {MAX_BATCH}")
        if not (isinstance(namespace, str) and re.fullmatch(r"[a-z0-9][a-z0-9._-]{0,63}", namespace)):
            raise ConfigurationError(f"namespace is {namespace!r}; use up to 64 of a-z, 0-9, '.', '_' and '-'")
        if not isinstance(client, Client | Sequence | None):
            raise ConfigurationError(f"the relay cannot use a {type(client).__name__}; pass a Client or URLs")
        self._opener = opener(database)
        self.client = client if isinstance(client, Client) else Client(client)
        self._owns_client = self.client is not client
        self._table, self._namespace, self._batch, self._poll = table, namespace, batch, poll
        self._stopping = asyncio.Event()
        self._running = False

    def stop(self) -> None:
        """Ends `run`. Call it on the relay's event loop."""
        self._stopping.set()

    async def run(self, *, signals: bool = True) -> None:
        """Runs until `stop`, SIGINT or SIGTERM. Waits out outages, and raises errors that a retry cannot fix."""
        check_flag("signals", signals)
        with stop_on_signals(self.stop) if signals else contextlib.nullcontext():
            async with self._distributor() as distributor:
                log.info("relaying the outbox %s", self._table)
                serving = asyncio.create_task(self._serve(distributor))
                serving.add_done_callback(lambda _: self.stop())
                try:
                    await self._stopping.wait()
                    await asyncio.wait([serving], timeout=SHUTDOWN_SECONDS)
                finally:
                    serving.cancel()  # as safe as a crash
                    await asyncio.wait([serving])
                if not serving.cancelled():
                    serving.result()

    def run_blocking(self) -> None:
        """`run` for a program without an event loop."""
        asyncio.run(self.run())

    async def drain(self) -> None:
        """Publishes until no row is ready, for tests and scheduled jobs. Rejected rows remain, and an outage raises."""
        async with self._distributor() as distributor:
            retried = set[int]()
            while await distributor.step(retried):
                pass
            for _, error in distributor.outages.values():
                raise error

    @contextlib.asynccontextmanager
    async def _distributor(self) -> AsyncIterator[Distributor]:
        if self._running:
            raise ConfigurationError("the relay is already running; create another Relay")
        self._running, table = True, Table(self._opener, self._table)
        distributor = Distributor(table, self.client._transport, self._namespace, self._batch)
        try:
            yield distributor
        except Rejected as error:
            if error.code != "forbidden":
                raise
            raise ConfigurationError(
                f"the relay cannot keep its receipt: {error}; use a read-write token whose scope includes "
                f"{self._namespace!r}, or pass a namespace within its scope"
            ) from error
        finally:
            self._running, self._stopping = False, asyncio.Event()
            await distributor.close()
            await table.close()
            if self._owns_client:
                await self.client.close()

    def _is_permanent(self, error: Exception) -> bool:
        if not isinstance(error, Rejected) or error.code == "kv_quota_exceeded":
            return False
        return not self.client._transport.may_resend(error)

    async def _serve(self, distributor: Distributor) -> None:
        backoff = next_warning = 0.0
        while not self._stopping.is_set():
            started = time.monotonic()
            try:
                busy, backoff = await distributor.step(), 0
            except (DatabaseFailure, Rejected, Unavailable) as error:
                if self._is_permanent(error):
                    raise
                if time.monotonic() >= next_warning:
                    next_warning = time.monotonic() + WARNING_INTERVAL_SECONDS
                    log.warning("%s; the relay is retrying", error)
                delay = backoff = min(2 * backoff or 0.05, MAX_BACKOFF_SECONDS)
            else:
                if busy and not distributor.overtaken:
                    continue
                # A poll reads all blocked rows, which must not keep the database busy.
                rest = min(3 * (time.monotonic() - started), MAX_BACKOFF_SECONDS)
                delay = STANDBY_SECONDS if busy else max(self._poll, rest)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), delay)

"""The scenario steps for blocked handlers, suspended workers, lost connections and deleted groups."""

import asyncio
import contextlib
import itertools
import signal
from pathlib import Path

from doubles import Proxy
from gateway import gateway_to
from shop import CONTRACT, CONTROLS, Process, Shop, exit_status, until


class DisturbanceSteps:
    _shop: Shop
    _cleanup: contextlib.AsyncExitStack
    _worker: Process
    _proxy: Proxy

    @property
    def _unblocked(self) -> Path:
        return self._shop.directory / "unblocked"

    def unblock(self, _: bool) -> None:
        """Ends the calls that block their thread."""
        self._unblocked.touch()

    def suspend(self, _: bool) -> None:
        self._worker.send_signal(signal.SIGSTOP)

    async def resume_after(self, lease: float) -> None:
        await asyncio.sleep(lease)
        self._worker.send_signal(signal.SIGCONT)

    async def gateway(self, _: bool) -> None:
        """Later workers connect through a `Gateway`."""
        self._gateway = await self._cleanup.enter_async_context(gateway_to(self._shop.url))
        self._shop.url = self._gateway.url

    def forget_connections(self, _: bool) -> None:
        self._gateway.forget()

    async def delete(self, subject: str) -> None:
        await self._shop.client.request("DELETE", {"group": CONTROLS, "contract": CONTRACT}[subject])

    def lookups_take(self, seconds: float) -> None:
        self._shop.provider.lookup_delay = seconds

    async def lookups_started(self, times: int) -> None:
        await until(lambda: self._shop.provider.started_lookups >= times)

    async def renewed_after(self, seconds: float) -> None:
        """Lets so much time pass, and waits for a further successful renewal."""
        await asyncio.sleep(seconds)
        before = self._proxy.renewals
        await until(lambda: self._proxy.renewals > before)

    async def exits_with_error(self, _: bool) -> None:
        """A library may need a signal to end a process whose main thread is blocked."""
        assert await exit_status(self._worker) != 0

    def is_running(self, _: bool) -> None:
        assert self._worker.poll() is None

    def waited(self, expected: dict[str, list[float]]) -> None:
        """At least so many seconds lay between the calls for each order."""
        for order, delays in expected.items():
            gaps = [later - earlier for earlier, later in itertools.pairwise(self._shop.provider.call_times[order])]
            assert all(gap >= delay for gap, delay in zip(gaps, delays, strict=True)), gaps

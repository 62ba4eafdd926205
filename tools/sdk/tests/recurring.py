"""The scenario steps for delayed messages and schedules."""

from typing import Any
from urllib.parse import quote

from shop import QUEUE, Shop, until

SCHEDULES = f"/api/v1/schedules/{quote(QUEUE, safe='')}"
NAME = QUEUE.replace("/", "-")


class TimedSteps:
    _shop: Shop

    async def delayed(self, count: int) -> None:
        """So many messages are waiting for their time."""
        path = f"/api/v1/timers/{quote(QUEUE, safe='')}?mode=count"
        assert (await self._shop.client.request("GET", path))["count"] == count

    async def schedule_action(self, action: str) -> None:
        """Pauses, resumes or runs the schedule that has the default name."""
        await self._shop.client.request("POST", f"{SCHEDULES}/{quote(NAME)}/{action}")

    async def schedule(self, fields: dict[str, Any]) -> None:
        """The daemon's schedule has these fields. `name` selects another than the default one."""
        stored = await self._shop.client.request("GET", f"{SCHEDULES}/{quote(fields.get('name', NAME))}")
        assert {name: stored.get(name) for name in fields} == fields

    async def occurrences(self, count: int) -> None:
        """Waits for so many calls of the handler, each for another occurrence."""
        await until(lambda: len(self._shop.reports("context")) >= count)
        ids = [report["transaction_id"] for report in self._shop.reports("context")]
        assert len(set(ids)) == len(ids) and all(each.startswith(f"{NAME}@") for each in ids)

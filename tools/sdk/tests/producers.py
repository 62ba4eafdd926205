"""The scenario steps for concurrent pushes.

A call is a table with an `id`, which is also its payload and by default its `transaction_id`. It may have a `queue`, a
`partition`, `headers`, `padding` bytes, a `timeout` after which it is cancelled, and further messages `together`.
With `repeats`, a message has the payload and the transaction id of the call with that id.
A message may have a `delay`, or `at` in seconds from now. With `cancel`, which is true or names a `partition`, the call
cancels its message instead. A `transaction_id` of None is left to the library. If an error says which messages of its
call were stored, the report has a boolean for each in `stored`.
"""

import json
import time
from collections import defaultdict
from typing import Any

from shop import QUEUE, Process, Shop, exit_status, until

Table = dict[str, Any]


def _message(id: str, padding: int = 0, at: float | None = None, full_headers: bool = False, **fields: Any) -> Table:
    """`full_headers` leaves no room for a trace context."""
    id = fields.pop("repeats", id)
    headers = {f"h{number}": "" for number in range(64 if full_headers else 0)}
    defaults = {"queue": QUEUE, "partition": "Default", "transaction_id": id, "headers": headers}
    return defaults | fields | {"at": at and time.time() + at, "data": {"id": id, "padding": "x" * padding}}


def _call(timeout: float | None = None, together: list[Table] | None = None, cancel: Any = None, **first: Any) -> Table:
    messages = [_message(**m) for m in [first, *(together or [])]]
    cancel = {"partition": None} if cancel is True else cancel
    return {"id": first["id"], "timeout": timeout, "cancel": cancel, "messages": messages}


def start_producer(shop: Shop, tasks: list[Any], **settings: Any) -> tuple[Process, list[list[Table]]]:
    """Starts a task or thread for each call or list of calls. They share one client."""
    calls = [[_call(**call) for call in (task if isinstance(task, list) else [task])] for task in tasks]
    (path := shop.directory / "tasks.json").write_text(json.dumps(calls))
    return shop.worker(**{"retry_for": 100} | settings, produce=str(path)), calls


class ProducerSteps:
    _shop: Shop
    _variant: Table

    def produce(self, tasks: list[Table | list[Table]]) -> None:
        self._producer, self._tasks = start_producer(self._shop, tasks, **self._variant)
        self._worker = self._producer

    def produce_many(self, shape: dict[str, int]) -> None:
        def call(task: int, number: int) -> Table:
            queue, partition = task % shape.get("queues", 1), task % shape.get("partitions", 1)
            return {"id": f"{task}.{number}", "queue": f"q{queue}", "partition": str(partition)}

        self.produce([[call(task, number) for number in range(shape["calls"])] for task in range(shape["tasks"])])

    def produce_beside_full(self, count: int) -> None:
        """Starts so many calls for the queue `full`, each for its own partition, and among them a, b and c for another."""
        waiting = [{"id": str(number), "queue": "full", "partition": str(number)} for number in range(count)]
        self.produce([*waiting[::2], [{"id": id} for id in "abc"], *waiting[1::2]])

    def produce_delayed(self, count: int) -> None:
        """Starts one call with so many delayed messages, and as many calls with one."""
        messages = [{"id": str(number), "delay": 3600} for number in range(2 * count)]
        self.produce([messages[0] | {"together": messages[1:count]}, *messages[count:]])

    async def fill(self, queue: str) -> None:
        await self._shop.client.push(queue, None)

    def _outcomes(self) -> dict[str, Table]:
        return {report["id"]: report for report in self._shop.reports("push")}

    async def returned(self, ids: str) -> None:
        """Waits for these calls, and expects that no other has ended."""
        await until(lambda: set(ids) <= set(self._outcomes()))
        assert set(ids) == set(self._outcomes())

    async def _records(self, queue: str, partition: str) -> list[Table]:
        entry = {"queue": queue, "partition": partition, "offset": 0, "maxBytes": 8 << 20}
        response = await self._shop.client.request("POST", "/api/v1/fetch", {"entries": [entry]})
        return list(response["entries"][0]["records"])

    async def stored(self, expected: dict[str, str]) -> None:
        for partition, ids in expected.items():
            assert [record["payload"]["id"] for record in await self._records(QUEUE, partition)] == list(ids)

    async def failures(self, expected: dict[str, str]) -> None:
        """Only these calls failed, with these codes. Each other result names its own message, stored once and in order."""
        assert await exit_status(self._producer) == 0
        outcomes = self._outcomes()
        assert {id: outcome["error"] for id, outcome in outcomes.items() if "error" in outcome} == expected
        results = defaultdict[tuple[str, str], list[tuple[int, int, Table, Table]]](list)
        for task, calls in enumerate(self._tasks):
            for number, call in enumerate(calls):
                if call["id"] not in expected:
                    for message, result in zip(call["messages"], outcomes[call["id"]]["results"], strict=True):
                        results[message["queue"], message["partition"]].append((task, number, message, result))
        for place, rows in results.items():
            records, newest = await self._records(*place), dict[object, int]()
            assert len({record["payload"]["id"] for record in records}) == len(records)
            for task, number, message, result in rows:
                record = records[result["offset"]]
                assert record["transactionId"] == message["transaction_id"]
                assert record["messageId"] == result["id"]
                assert record["payload"] == message["data"]
                if message["data"]["id"] != self._tasks[task][number]["id"] and result["duplicate"]:
                    continue
                # Tasks start in order, but threads do not.
                for sequence in (
                    [task, "first calls"] if number == 0 and self._shop.language != "python-sync" else [task]
                ):
                    assert newest.get(sequence, -1) < result["offset"]
                    newest[sequence] = result["offset"]

    async def outcomes(self, expected: dict[str, Any]) -> None:
        """Each call's result of a cancel, a part of its error, or for each message a table of fields.

        `due` is the approximate delay, or false. The partition "own" is the one that has only this message.
        """
        assert await exit_status(self._producer) == 0
        outcomes = self._outcomes()
        assert [each for id, each in outcomes.items() if "error" in each and id not in expected] == []
        for id, wanted in expected.items():
            if isinstance(wanted, bool):
                assert outcomes[id]["cancelled"] is wanted
            elif isinstance(wanted, str):
                assert wanted in outcomes[id]["error"]
            else:
                for result, fields in zip(outcomes[id]["results"], wanted, strict=True):
                    if fields.get("due") and abs(result["due"] - time.time() - fields["due"]) < 60:
                        result["due"] = fields["due"]
                    if fields.get("partition") == "own":
                        (record,) = await self._records(QUEUE, result["partition"])
                        assert (record["messageId"], result["partition"] == "Default") == (result["id"], False)
                        result["partition"] = "own"
                    result["due"] = result["due"] or False
                    assert {name: result[name] for name in fields} == fields

    def partly_stored(self, expected: dict[str, list[bool]]) -> None:
        assert {id: self._outcomes()[id]["stored"] for id in expected} == expected

    def duplicates(self, count: int) -> None:
        assert sum(each["duplicate"] for call in self._outcomes().values() for each in call.get("results", [])) == count

    async def traced(self, ids: str) -> None:
        """Exactly these messages have a trace context, each that of its own call."""
        spans = {span["attributes"].get("messaging.comb.transaction_id"): span for span in self._shop.reports("span")}
        parents = {
            record["transactionId"]: record["headers"]["traceparent"].split("-")[1:3]
            for record in await self._records(QUEUE, "Default")
            if "traceparent" in record.get("headers", {})
        }
        assert parents == {id: [spans[id]["trace"], spans[id]["id"]] for id in ids}
        assert len({trace for trace, _ in parents.values()}) == len(ids)

"""A provider without a key or a lookup posts a letter, and its response is lost.

The message moves to the review queue, later letters continue, and an operator records what happened.
"""

import asyncio

from checks import check, wait_for
from comb_worker import Push, Worker

worker = Worker()
posted: list[str] = []


@worker.effect("letters", group="post-room", timeout=10, source="post room")
async def post(letter: dict[str, str], key: str) -> str:
    posted.append(letter["to"])
    if letter["to"] == "Ada":
        raise ConnectionError("the response was lost, as this example intends")
    return f"receipt {len(posted)}"


async def main() -> None:
    client = worker.client
    async with worker.running():
        await client.push_many([Push("letters", {"to": "Ada"}), Push("letters", {"to": "Grace"})])
        await wait_for(client, "letters", "acknowledged")
        lost = await wait_for(client, "letters", "effect_indeterminate")
        check(lost["inLane"], "the first letter waits for review, and did not delay the second")

        evidence = {"resultId": "mail book, line 2", "source": "post room"}
        await client.step(lost["id"], "reconcile", outcome="happened", reconciler="on-call", **evidence)
        check((await client.statement(lost["id"]))["complete"], "an operator's decision completes it")
    check(posted == ["Ada", "Grace"], "each letter was posted once")


asyncio.run(main())

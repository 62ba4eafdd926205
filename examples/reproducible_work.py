"""A report can be generated any number of times. Its evidence is the hash of the verified output.

The first run writes a truncated file and fails its verification. The contract limits the number of runs.
"""

import asyncio
import hashlib
import tempfile
from pathlib import Path

from checks import check, wait_for
from comb_worker import Worker


async def main(target: Path) -> None:
    worker, runs = Worker(), 0

    @worker.effect("reports", group="printers", repeatable=True, contract={"terminal": {"afterAttempts": 3}})
    async def write_report(sales: list[int], key: str) -> str:
        nonlocal runs
        runs += 1
        report = f"sum: {sum(sales)}\n".encode()
        target.write_bytes(report[:3] if runs == 1 else report)
        if target.read_bytes() != report:
            raise OSError("the file is truncated, as this example intends")
        return hashlib.sha256(report).hexdigest()

    async with worker.running():
        await worker.client.push("reports", [1, 2, 3])
        operation = await wait_for(worker.client, "reports", "acknowledged")
    check(runs == 2, "the report was generated twice")
    check(operation["evidence"]["resultId"] == hashlib.sha256(target.read_bytes()).hexdigest(), "its hash is recorded")


with tempfile.TemporaryDirectory() as directory:
    asyncio.run(main(Path(directory, "today.txt")))

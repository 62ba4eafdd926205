"""The ways to keep an earlier state of the shop's daemon, and to go back to it."""

import asyncio
import itertools
import json
import os
import shutil
import signal
import struct
import time
from datetime import UTC, datetime
from pathlib import Path

from chained_shop import OPERATOR, ChainedShop, Json
from shop import kill

BLOCK = 4096
FRAME = struct.Struct("<4s2xB9xQ8xQQ")
"""The magic, kind, file number, seq and watermark of a frame header; see docs/internals/FORMAT.md."""
COMMIT = 1


def replayed_commits(data: Path) -> list[tuple[Path, int]]:
    """The file and position of each commit that a start replays and knows to be durable, oldest first."""
    checkpoint = max((int(path.stem) for path in data.glob("checkpoints/*.ckpt")), default=0)
    commits, durable = [], 0
    for path in sorted(data.glob("cursors/*.wal")):
        content = path.read_bytes()
        for position in range(BLOCK, len(content), BLOCK):
            magic, kind, number, seq, watermark = FRAME.unpack_from(content, position)
            if (magic, number) == (b"CbFr", int(path.stem)):
                durable = max(durable, watermark)
                commits += [(seq, path, position)] if kind == COMMIT else []
    return [(path, position) for seq, path, position in commits if checkpoint < seq < durable]


async def copy_files(source: Path, target: Path) -> None:
    assert await (await asyncio.create_subprocess_exec("cp", "-a", source, target)).wait() == 0


def overwrite(source: Path, target: Path) -> None:
    """Imitates the rollback of a volume: the files that both states have keep their inodes.

    `ORIGIN` describes its own inode, so the current one stays valid, as the one in a volume's snapshot would.
    """
    for path in list(target.rglob("*")):
        if path.is_file() and not (source / path.relative_to(target)).exists():
            path.unlink()
    shutil.copytree(source, target, dirs_exist_ok=True, ignore=shutil.ignore_patterns("ORIGIN"))


class TimeTravel:
    """Each way back leaves the daemon running. It stops the workers, except for `roll_back_under_workers`."""

    def __init__(self, shop: ChainedShop) -> None:
        self.shop = shop
        self.copies: dict[str, Path] = {}
        self.moments: dict[str, str] = {}
        self._numbers = itertools.count(1)

    def _new(self, kind: str) -> Path:
        return self.shop.directory / f"{kind}-{next(self._numbers)}"

    async def turn_on_archive(self) -> None:
        await self.shop.stop(cleanly=True)
        self.shop.archive = self._new("archive")
        await self.shop.start()

    async def _archived(self) -> None:
        async def is_usable() -> bool:
            return bool((await self.shop.get("/health"))["archive"]["state"] == "ok")

        await self.shop.wait(is_usable, "the archive's snapshot")

    async def back_up(self, name: str, state: str = "running") -> None:
        shop, self.copies[name] = self.shop, self._new("backup")
        if state != "running":
            await shop.stop(cleanly=state == "stopped")
        await shop.combctl("--data", shop.data, "backup", self.copies[name])
        if state != "running":
            await shop.start()

    async def copy(self, name: str, state: str) -> None:
        """Uses `cp -a`. A running daemon is frozen meanwhile, as it is for the snapshot of a volume."""
        shop, self.copies[name] = self.shop, self._new("copy")
        if shop.archive:
            await self._archived()
        if state == "running":
            shop.daemon.send_signal(signal.SIGSTOP)
            await asyncio.to_thread(os.waitpid, shop.daemon.pid, os.WUNTRACED)
        else:
            await shop.stop(cleanly=state == "stopped")
        await copy_files(shop.data, self.copies[name])
        if state == "running":
            shop.daemon.send_signal(signal.SIGCONT)
        else:
            await shop.start()

    async def note_time(self, name: str) -> None:
        if self.shop.archive:
            await self._archived()
        # The range of a restore must reach from before this time to after it.
        await self.shop.client.push("clock", name)
        self.moments[name] = datetime.now(UTC).isoformat()
        await self.shop.client.push("clock", name)

    async def _halt(self, *, cleanly: bool = False) -> None:
        self.shop.kill_workers()
        self.shop.interrupted_at = time.monotonic()
        await self.shop.stop(cleanly=cleanly)

    async def _resume(self, data: Path, *, keeps_archive: bool = False, workers: int = 0) -> None:
        shop = self.shop
        shop.data = data
        if shop.archive and not keeps_archive:
            shop.archive = self._new("archive")
        await shop.start_workers(workers)
        shop.books.skip_downtime(shop.interrupted_at)
        await shop.start()

    async def restore(self, name: str, workers: int = 0) -> None:
        """This many new workers are already waiting when the daemon starts."""
        await self._halt()
        await self.shop.combctl("--data", self.copies[name], "restore", target := self._new("data"))
        await self._resume(target, workers=workers)

    async def restore_window(self, name: str) -> None:
        await self._halt()
        target = self._new("data")
        await self.shop.combctl("--data", self.shop.data, "restore", target, "--to-time", self.moments[name])
        await self._resume(target)

    async def restore_archive(self, name: str | None) -> None:
        """Without a name, it loses the commits that a killed daemon had not uploaded."""
        await self._archived()
        await self._halt(cleanly=name is not None)
        point = ["--to-time", self.moments[name]] if name else []
        await self.shop.combctl("restore", target := self._new("data"), "--from", self.shop.archive, *point)
        await self._resume(target)

    async def salvage(self, percent: int) -> None:
        """Corrupts the commit at this place among those since the last checkpoint."""
        shop = self.shop
        await self._halt()
        if not replayed_commits(shop.data):  # a checkpoint was just written
            await shop.start()
            for _ in range(4):
                await shop.place(1)
            await self._halt()
        commits = replayed_commits(shop.data)
        path, position = commits[len(commits) * percent // 100]
        with path.open("r+b") as file:
            file.seek(position + 128)
            file.write(b"corruption" * 4)
        await shop.combctl("--data", shop.data, "salvage", target := self._new("data"), statuses=(1,))
        is_empty = not (target / "SUPERBLOCK").exists()
        await self._resume(target)
        if is_empty:  # no commit was restorable, and a new log cannot know of a loss
            await shop.combctl("contracts", "declare-restore", *OPERATOR)
        if (later := target.with_suffix(".ndjson")).exists():
            messages: list[Json] = [json.loads(line) for line in later.read_text().splitlines()]
            kept = [json.dumps(each) for each in messages if each["payload"] not in shop.books.cancelled]
            later.write_text("\n".join(kept))
            await shop.combctl("import", later, "--to", shop.url, "--without=end")  # it can be empty

    async def start_beside(self, name: str) -> None:
        """Starts on a backup or a copy itself, while its source is still there."""
        await self._halt()
        await self._resume(self.copies.pop(name))

    async def start_in_place(self, name: str, how: str) -> None:
        """Deletes the data directory, and moves or copies a backup or a copy to its path."""
        await self._halt()
        shutil.rmtree(data := self.shop.data)
        if how == "mv":
            self.copies.pop(name).rename(data)
        else:
            await copy_files(self.copies[name], data)
        await self._resume(data)

    async def roll_back_and_declare(self, name: str) -> None:
        await self._halt()
        overwrite(self.copies[name], self.shop.data)
        await self._resume(self.shop.data)
        await self.shop.combctl("contracts", "declare-restore", *OPERATOR)

    async def roll_back_with_archive(self, name: str) -> None:
        """Only the archive has seen the lost commits. Afterwards the daemon gets a new one."""
        await self._archived()
        await self.shop.client.push("clock", name)
        await self._halt(cleanly=True)
        overwrite(self.copies[name], self.shop.data)
        await self._resume(self.shop.data, keeps_archive=True)
        await self.turn_on_archive()

    async def roll_back_under_workers(self, name: str) -> None:
        """Only the workers have seen the lost commits. Those that may not have are stopped."""
        shop = self.shop
        effects = [f"billing.{order}" for order in await shop.place(4)]
        await shop.wait(lambda: any(map(shop.books.callers.get, effects)), "a call for a new order")
        await shop.wait(shop.is_deployed, "the contracts")
        contracts = [each["contract"] for each in await shop.contracts()]
        kill(shop.daemon)
        shop.interrupted_at, killed_at = time.monotonic(), datetime.now(UTC)
        for worker in [each for each in shop.workers if each.pid not in map(shop.books.callers.get, effects)]:
            shop.workers.remove(worker)
            kill(worker)
        overwrite(self.copies[name], shop.data)
        await self._resume(shop.data)

        async def is_noticed() -> bool:
            period = (await shop.get("/api/v1/lost-interval"))["lookupPeriod"]
            return bool(period and datetime.fromisoformat(period["beganAt"]) > killed_at)

        await shop.wait(is_noticed, "the daemon to notice the rollback")
        # Only the start of a worker applies a lost deployment's contracts again.
        if contracts != [each["contract"] for each in await shop.contracts()]:
            shop.kill_workers()
            await shop.start_workers()

"""Runs user code under a deadline, and stops the worker if some outlives its cancellation."""

import asyncio
import inspect
import time
import traceback
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any
from uuid import UUID

from ._calls import CURRENT, Call, is_async
from ._errors import CombError
from ._intake import Intake
from ._logs import label, log, user_frames
from ._returns import awaitable, checked, is_pending, joined
from ._threads import Job, Threads

# A call that is still running this long after its cancellation is stuck.
STUCK_SECONDS = 10


class Interrupted(BaseException):
    """`shutdown_timeout` has passed, and the call has ended without an outcome."""


class Overdue(TimeoutError):
    """A function has exceeded its timeout, and is still running."""

    def __init__(self, job: Job) -> None:
        super().__init__("the function did not finish within its timeout, and is still running")
        self.job = job


class TaskJob(Job):
    """Keeps the context variables of user code, and a cancellation that it leaves behind, away from the worker."""

    def __init__(self, work: Awaitable[Any], handle: Call) -> None:
        super().__init__()
        self._work, self._handle = work, handle
        self.is_cancelled = False
        self._task = asyncio.get_running_loop().create_task(self._run())

    def watch(self) -> None:
        """Notices the end of the task even if it is cancelled before its start."""
        self._task.add_done_callback(lambda _: self._end())

    def cancel(self) -> None:
        if self.is_running and not self.is_cancelled:
            self.is_cancelled = True
            self._task.cancel()

    def location(self) -> str:
        frames, work = [], self._work
        while inspect.iscoroutine(work) and work.cr_frame:
            frames.append((work.cr_frame, work.cr_frame.f_lineno))
            work = work.cr_await  # type: ignore[assignment]
        return user_frames(traceback.StackSummary.extract(iter(frames)))

    def _end(self) -> None:
        if inspect.iscoroutine(self._work) and self._work.cr_frame and not self._work.cr_suspended:
            self._work.close()  # it has not started
        self.is_running = False
        self.end()

    async def _run(self) -> None:
        try:
            self._handle.check()  # another task may have blocked the event loop since this one was created
            self._result = await self._deadline_first()
            if (task := asyncio.current_task()) and task.cancelling():
                self._handle._was_cancelled = True
        except BaseException as error:  # a task would raise SystemExit out of the event loop
            self._fail(error)
        self._end()

    @types.coroutine
    def _deadline_first(self) -> Generator[Any, None, Any]:
        """Awaits the work, but after the deadline resumes it only with the cancellation.

        After the event loop was blocked, asyncio runs ready tasks before overdue timers. A handler that waited for a
        connection could then send its request although another worker has already repeated the effect.
        """
        steps = self._work.__await__()
        error: BaseException | None = None
        while True:
            try:
                awaited, error = steps.send(None) if error is None else steps.throw(error), None
            except StopIteration as end:
                return end.value
            while True:
                try:
                    yield awaited
                except BaseException as thrown:
                    error = thrown
                if self._handle.remaining != 0 or self.is_cancelled or isinstance(error, GeneratorExit):
                    break
                self.cancel()
                awaited = None


class Runner:
    def __init__(self, stopping: asyncio.Event, intake: Intake) -> None:
        self._stopping, self._intake, self._threads = stopping, intake, Threads()
        self._jobs: dict[Job, Call] = {}
        self._stuck_batches = 0
        self._is_over = False
        self.error: CombError | None = None
        """The reason for which the worker stops."""

    def running(self) -> dict[Job, Call]:
        """Any thread may call this."""
        return {job: handle for job, handle in self._jobs.copy().items() if job.is_running}

    def interrupt(self) -> None:
        """Cancels all calls, and starts no more."""
        self._is_over = True
        for job in self.running():
            job.cancel()

    def close(self) -> None:
        self._threads.close()

    async def call(self, handle: Call, function: Callable[..., Any], *arguments: object, wait: bool = True) -> Any:
        """Calls user code, on a thread unless it is asynchronous. Without `wait`, an overdue thread raises `Overdue`.

        A returned awaitable or future, or a collection of them, is part of the call, and has the same deadline.
        """
        if self._is_over:
            raise Interrupted
        token = CURRENT.set(handle)
        try:
            if is_async(function):
                result = await self._await(handle, function(*arguments))
            elif await self._ends_in_time(job := self._on_thread(handle, function, arguments), handle):
                result = job.result()
            elif wait:
                await self.outwait(job, handle)
                result = job.result()
            else:
                raise Overdue(job)
            if result is None or type(result) is str:
                return result
            awaited = None
            # The models and connections of some libraries are awaitables whose result is the object itself.
            while is_pending(result) and result is not awaited:
                awaited, result = result, await self._await(handle, awaitable(result))
            return checked(result)
        finally:
            CURRENT.reset(token)

    def _on_thread(self, handle: Call, function: Callable[..., Any], arguments: tuple[object, ...]) -> Job:
        def start() -> Any:
            handle.check()  # the thread may have been scheduled late
            return joined(function(*arguments))

        return self._threads.start(start)

    async def _ends_in_time(self, job: Job, handle: Call) -> bool:
        self._jobs[job] = handle
        try:
            return await job.ends_within(handle.remaining)
        finally:
            job.cancel()
            if not job.is_running:
                del self._jobs[job]

    async def _await(self, handle: Call, work: Awaitable[Any]) -> Any:
        """Code that catches its cancellation has not heard from the provider, so only an effect's result counts."""
        started, job = time.monotonic(), TaskJob(work, handle)
        self._jobs[job] = handle
        try:
            await asyncio.sleep(0)  # the task runs first, and a call that ends without suspending needs no timer
        except BaseException:
            job.cancel()
            raise
        finally:
            if job.is_running:
                job.watch()
            else:
                del self._jobs[job]
        if job.is_running and not await self._ends_in_time(job, handle):
            await self.outwait(job, handle)
        if job.is_cancelled and not (handle._is_effect and isinstance(job._result, str | int | UUID)):
            if self._is_over and handle.remaining:
                raise Interrupted
            timeout = max(0, (handle._deadline or 0) - started)
            raise TimeoutError(f"the function did not finish within {timeout:.3g} s") from job.error
        return job.result()

    def give_up(self, job: Job, handle: Call) -> None:
        """Makes the worker end with an error. Any thread may call this."""
        subject = f" for {label(handle.message)}" if handle.message else ""
        error = CombError(
            f"the {handle._role}{subject} is still running {STUCK_SECONDS} s after its timeout, so the worker stops; "
            "limit its blocking calls to Call.current().remaining, and let it be cancelled"
        )
        log.error("%s%s", error, job.location())
        self.error = self.error or error

    async def outwait(self, job: Job, handle: Call) -> None:
        """Waits for a call after its timeout. If it is stuck, this raises once the other batches have ended."""
        if not await job.ends_within(STUCK_SECONDS):
            self.give_up(job, handle)
            self._stopping.set()
            holds_batch = bool(handle.message and handle.message.lease_id)
            self._stuck_batches += holds_batch
            try:
                while not await job.ends_within(0.05):
                    if self._is_over or self._intake.held <= self._stuck_batches:
                        raise TimeoutError("the function did not finish within its timeout, and is still running")
            finally:
                self._stuck_batches -= holds_batch
        self._jobs.pop(job, None)

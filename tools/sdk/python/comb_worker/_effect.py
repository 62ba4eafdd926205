"""Runs an effect: records the attempt, calls the handler, and records what is known of the outcome."""

import asyncio
import dataclasses
import inspect
import time
from collections.abc import Callable, Coroutine
from typing import Any, Self
from uuid import UUID

from ._breaker import Breaker
from ._calls import Call
from ._contract import Requirements, Terms
from ._errors import ConfigurationError, Failure, NoEffect, Rejected
from ._intake import BRIEF_SECONDS, POLL_SECONDS
from ._leases import Batch
from ._ledger import Ledger, owner_step
from ._messages import Json, Message, ResultId, ack_item, attempt_id, seconds_between
from ._pops import group_path
from ._reconciler import INVALID_RESULT, Reconciler
from ._registered import Effect
from ._runner import Interrupted, Overdue
from ._subscription import Options, Session, Subscription, log_rejected_steps, log_unrecorded
from ._suspension import suspension
from ._threads import Job
from ._transport import log, segment
from ._window import Window

CONTENTION_SECONDS = 0.5
MAX_PAUSE_SECONDS = 10
INVALID_PAYLOAD = "invalid payload"
CONFIRMED_STATES = ("effect_confirmed", "ack_pending", "acknowledged")


async def _flush(session: Session, batch: Batch) -> list[Json]:
    """Sends the batch's steps now instead of with its acks."""
    # The caller needs the result of the last step, even if that was reported early.
    batch.steps, batch.is_flushing = batch.unreported(batch.steps[:-1]) + batch.steps[-1:], True
    results = await batch.lease.share(batch.steps) if batch.lease.share else None
    results = results or await session.steps(batch.steps)
    log_rejected_steps(batch.steps, results)
    batch.steps, batch.is_flushing = [], False
    return results


class EffectRunner(Subscription):
    reserves = True
    _terms: Terms
    _ledger: Ledger
    _late: asyncio.Queue[Json]

    def __init__(
        self,
        options: Options,
        effect: Effect[Any],
        requirements: Requirements,
        decode: Callable[[Any], Any] | None,
        pause_after: int,
    ) -> None:
        super().__init__(options)
        segment(options.group)
        if decode is not None and (not callable(decode) or inspect.iscoroutinefunction(decode)):
            raise ConfigurationError("decode is not a synchronous function; define it with `def` and (data)")
        self._effect, self._requirements, self._decode = effect, requirements, decode or (lambda data: data)
        self._breaker, self._pause_after = Breaker(options.queue, pause_after), pause_after
        self._reconciler: Reconciler | None = None

    def for_test(self, call_timeout: float) -> "EffectRunner":
        timeout = min(self._requirements.timeout, call_timeout)
        fields = {name: value for name, value in self._requirements.fields.items() if name != "attemptMaxSeconds"}
        requirements = dataclasses.replace(self._requirements, timeout=timeout, grace=0, fields=fields)
        return EffectRunner(self.options.for_test(), self._effect, requirements, self._decode, 0)

    def for_shard(self) -> Self:
        runner = super().for_shard()
        runner._breaker = Breaker(self.options.queue, self._pause_after)
        return runner

    def _query(self) -> Json:
        may_repeat = self._effect._lookup or self._requirements.repeatable
        return super()._query() | ({} if may_repeat else {"lookup": "false"})

    def declaration(self) -> Json:
        effect = self._effect
        functions = {"lookup": effect._lookup, "confirmed": effect._confirmed, "failed": effect._failed}
        fields = {"name": effect.__name__, "leaseSeconds": self.options.lease, **self._requirements.declaration()}
        return super().declaration() | {"effect": fields | {name: bool(it) for name, it in functions.items()}}

    def can_resolve(self, operation: Json) -> bool:
        """Whether this unknown outcome may still be resolved without an operator."""
        return self._reconciler is not None and self._reconciler.can_resolve(operation)

    async def prepare(self, session: Session, registered: Json) -> None:
        options, effect = self.options, self._effect
        session.intake.has_effects = effect._is_running = True
        self._ledger = Ledger(session, options, effect._confirmed is not None, effect._failed is not None)
        self._late = asyncio.Queue()
        self._terms = Terms(self._requirements, registered["effect"])
        self._ledger.lookup_id = self._ledger.lookup_id[: self._terms.contract["privacy"]["maxValueBytes"]]
        if effect._lookup:
            self._reconciler = Reconciler(session, options, self._terms, self._ledger, effect._lookup, self._decoded)

    def stopped(self) -> None:
        self._effect._is_running = False

    def tasks(self, session: Session) -> list[Coroutine[Any, Any, None]]:
        background = [self._send_late_results(session)]
        if self._reconciler:
            background += [self._reconciler.resolve_unknown(), self._reconciler.recheck_repeated()]
        return [session.until_stopped(work) for work in background]

    def is_paused(self) -> bool:
        return self._breaker.is_open

    def shares_leases(self) -> bool:
        contract = self._terms.contract
        # A probe chooses only the first partition of a pop, and progress counts for a whole lease.
        if self._breaker.is_open or self._breaker.position or contract["lease"]["requireProgress"]:
            return False
        return self._requirements.repeatable or self._can_release()

    def _can_release(self) -> bool:
        """If attempts are optional, releasing a partition would put its waiting messages in doubt."""
        return bool(self._terms.contract["attempt"] == "required")

    async def release(self, session: Session, message: Message) -> None:
        if self._can_release():
            group = group_path(self.options.queue, self.options.group)
            path = f"{group}/partitions/{segment(message.partition)}/release"
            await session.try_once(path, {"leaseId": message.lease_id})

    def pop_path(self) -> str:
        return f"{self.path()}&probe={self._breaker.position}"

    async def wait_to_pop(self) -> tuple[str, int]:
        partition = await self._breaker.wait()
        return (self.pop_path(), POLL_SECONDS) if partition is None else (self.path(partition), BRIEF_SECONDS)

    def reported(self, batch: Batch) -> None:
        # A search has many unknown outcomes, and each wake-up lists all of them.
        if self._breaker.is_open:
            return
        if self._reconciler and (batch.crashed or any(step["step"] == "unknown" for step in batch.steps)):
            self._reconciler.wake.set()

    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        try:
            if is_complete := await self._handle(session, batch, message):
                batch.complete()
            return is_complete
        except Rejected as error:
            if error.code != "no_such_operation":  # the daemon was restored after the pop
                raise
            batch.hand_back(message, CONTENTION_SECONDS)
            return False

    async def _handle(self, session: Session, batch: Batch, message: Message) -> bool:
        operation, state = message.operation, message.operation["state"]
        if operation["id"] in batch.confirmed:
            return True
        if state in CONFIRMED_STATES:
            return await self._commit(session, batch, message, operation)
        if operation.get("failureStepDue"):
            return await self._fail(session, batch, message)
        if state in ("conflicting", "terminal_failure"):
            log.warning("operation %s is not attempted, because its state is %s", operation["id"], state)
            batch.acks.append(ack_item(message, "failed", operation.get("reason", state)))
            return False
        if self._requirements.handoff and "handoff" in operation and state in ("pending_effect", "reserved"):
            return True
        if "ownerToken" not in operation:
            # In these two states the daemon withholds the message itself, and accepts no ack.
            if state not in ("attempt_open", "effect_indeterminate"):
                batch.acks.append(ack_item(message, "retry", delay=CONTENTION_SECONDS))
            return False
        if deferral := self._breaker.deferral(operation["id"], message.partition):
            batch.hand_back(message, deferral)
            return False
        try:
            data = self._decode(message.data)
        except Exception as error:
            session.log_failure("cannot decode the payload", message, error)
            self._deny(batch, operation, INVALID_PAYLOAD, attempted=False)
            batch.acks.append(ack_item(message, "dlq", f"{INVALID_PAYLOAD} ({type(error).__name__})"))
            return False
        if inspect.isawaitable(data):
            batch.hand_back(message, CONTENTION_SECONDS)
            session.fail(ConfigurationError("decode returned an awaitable; convert the data synchronously"))
            return False

        # A decision allowed this attempt, and the provider may have shown the earlier one since.
        reconciler = self._reconciler if "attempt" in operation else None
        record = await session.request("GET", f"/api/v1/operations/{operation['id']}") if reconciler else {}
        if "decidedBy" not in record:
            reconciler = None
        if (is_complete := await self._look_first(session, batch, message, record if reconciler else None)) is not None:
            return is_complete

        if not await self._attempt(session, batch, message, data):
            return False
        if not (reconciler or self._ledger.commits):
            batch.confirmed.add(operation["id"])
            return True
        # The result is durable before more application code runs.
        record = (await _flush(session, batch))[-1].get("operation")
        if record and reconciler and (found := await reconciler.look(record, message)):
            await reconciler.record(record, found)
        if not record or record["state"] not in CONFIRMED_STATES:
            return False
        return await self._commit(session, batch, message, record)

    async def _look_first(self, session: Session, batch: Batch, message: Message, repeated: Json | None) -> bool | None:
        """Looks for an earlier result after a restore, or before the attempt in the record `repeated` is repeated.

        Returns None if the attempt or the failed step may follow, and otherwise whether the message is complete.
        """
        operation, period = message.operation, message.operation.get("lookupFirst")
        if not ((period or repeated) and (reconciler := self._reconciler)):
            return None
        # A crash in the lookup must neither lose the previous result nor count against its message.
        if batch.steps and not all(result["success"] for result in await _flush(session, batch)):
            batch.hand_back(message, CONTENTION_SECONDS)
            return False
        if self._terms.contract["lease"]["requireProgress"] and "ownerToken" in operation:
            batch.heartbeat = owner_step(operation, "heartbeat")
        record, delay = repeated or operation, self._remaining_grace(repeated) if repeated else 0
        found = None if delay else await reconciler.look(record, message)
        if found and (record := await reconciler.record(record, found))["state"] in CONFIRMED_STATES:
            if not period:
                log.warning("operation %s: the lookup found its result only after grace; raise grace", record["id"])
            return await self._commit(session, batch, message, record)
        if found == []:
            # A call that began just before the restore can stay invisible for this long.
            delay = self._terms.timeout + self._terms.grace - period["secondsSinceRestore"] if period else 0
            if delay <= 0 and not session.stopping.is_set():
                return None
        delay = delay if delay > 0 else self._pause(message)
        batch.hand_back(message, max(delay, 1) if period else delay)
        return False

    def _pause(self, message: Message) -> float:
        """Keeps a repeated failure from becoming a busy loop. It is short, because returned deliveries count too."""
        return min(self.delay(message) or 1, MAX_PAUSE_SECONDS)

    def _remaining_grace(self, record: Json) -> float:
        """The time to wait if an attempt was declared absent sooner than this worker would have done."""
        absent = "reconciled_did_not_happen"
        events = [row["event"] for row in record["history"] if row["event"] in ("attempted", absent)]
        age = seconds_between(record["attempt"]["openedAt"], record["reservedAt"])
        if events[-1:] != [absent] or age < 0:
            return 0
        return max(0, self._terms.timeout + self._terms.grace - age)

    def _decoded(self, message: Message) -> Message:
        return dataclasses.replace(message, data=self._decode(message.data))

    def _is_decodable(self, message: Message) -> bool:
        try:
            self._decode(message.data)
        except Exception:
            return False
        return True

    async def _commit(self, session: Session, batch: Batch, message: Message, record: Json) -> bool:
        """Runs the `confirmed` step of a confirmed operation if it is due. Returns whether the message is complete."""
        function = self._effect._confirmed
        is_due = record.get("localCommitRequired") or (function and record["state"] != "acknowledged")
        if is_due and "localCommittedAt" not in record:
            if batch.steps:  # a crash in this step must not count against the previous message
                await _flush(session, batch)
            if ack := await suspension(session, message, record, self._terms.contract, self.options.lease):
                batch.acks.append(ack)
                return False
            try:
                if not function:
                    raise ConfigurationError("the operation requires a local commit; register a confirmed step")
                result_id = record.get("evidence", {}).get("resultId", "")
                handle = Call._of(message, self._terms.timeout, "confirmed step")
                handle._is_in_doubt = record.get("stepInDoubt", False)
                await session.deliver(handle, function, self._decoded(message), result_id, span="confirm")
            except Exception as error:
                session.log_failure("the confirmed step failed and will be repeated", message, error)
                if record.get("localCommitRequired"):
                    reason = f"the confirmed step raised {type(error).__name__}"
                    batch.acks.append(ack_item(message, "failed", reason, self.backoff(message)))
                else:
                    # It was confirmed before the step was registered, so the daemon accepts no failure for it.
                    await session.until_stopped(asyncio.sleep(self._pause(message)))
                return False
            batch.steps.append({"operationId": record["id"], "step": "commit"})
        batch.confirmed.add(record["id"])
        return True

    async def _fail(self, session: Session, batch: Batch, message: Message) -> bool:
        """Handles a message whose `failed` step is due. It is complete if a lookup finds the effect after all."""
        operation = message.operation
        if batch.steps:  # a crash in this step must not count against the previous message
            await _flush(session, batch)
        ack = await suspension(session, message, operation, self._terms.contract, self.options.lease)
        # The step cannot run for an invalid payload, and a lookup that needs the payload would fail forever.
        looks_first = not ack and "lookupFirst" in operation and self._is_decodable(message)
        if looks_first and (is_complete := await self._look_first(session, batch, message, None)) is not None:
            return is_complete
        ack = ack or await self._conclude(session, batch, message)
        batch.acks.append(ack)
        return False

    async def _conclude(self, session: Session, batch: Batch, message: Message) -> Json:
        """Runs the `failed` step, and returns the ack. The daemon dead-letters the message only after `conclude`."""
        operation, function = message.operation, self._effect._failed
        reason, decoded = operation.get("reason", ""), None
        step = {"operationId": operation["id"], "step": "conclude", "fence": operation["fence"]}
        try:
            decoded = self._decoded(message)
            if not function:
                raise ConfigurationError("the operation requires a failure step; register a failed step")
            handle = Call._of(message, self._terms.timeout, "failed step")
            result = await session.deliver(handle, function, decoded, reason, span="conclude")
        except Exception as error:
            if decoded or not reason.startswith(INVALID_PAYLOAD):
                session.log_failure("the failed step failed and will be repeated", message, error)
                cause = f"the failed step raised {type(error).__name__}"
                return ack_item(message, "failed", cause, self.backoff(message))
            log.warning("operation %s: the failed step is skipped, because the payload is invalid", operation["id"])
            result, step["reason"] = None, self._terms.reason(f"skipped: {INVALID_PAYLOAD}")
        # A row count or the message's own id is not the id of a compensation.
        if isinstance(result, str | UUID) and str(result) != message.transaction_id:
            try:
                batch.steps.append(step | {"resultId": self._terms.evidence(result)["resultId"]})
            except ValueError as error:
                log.warning("operation %s: the failed step's result is not recorded: %s", operation["id"], error)
        # If the daemon rejects the result, such as the status of a write, this still records the step.
        batch.steps.append(step)
        return ack_item(message, "failed", reason)

    async def _attempt(self, session: Session, batch: Batch, message: Message, data: object) -> bool:
        """Calls the handler if that is allowed. Returns whether the batch's last step confirms the effect."""
        with self._breaker.admission(message.operation["id"], message.partition) as admitted:
            if not admitted:
                batch.hand_back(message)
                return False
            window = await self._open_attempt(session, batch, message)
            if window is None:
                batch.acks.append(ack_item(message, "retry", delay=CONTENTION_SECONDS))
                return False
            return await self._call(session, batch, message, data, window)

    async def _open_attempt(self, session: Session, batch: Batch, message: Message) -> Window | None:
        """Records the attempt together with the previous result. Returns the window if the call may be made."""
        operation = message.operation
        if self._requirements.repeatable:
            # If this message keeps killing its worker, the failures must not count against an earlier one.
            if batch.steps and message.delivery_attempt > 1:
                await _flush(session, batch)
            if not await session.may_start(batch.lease):
                return None
            # Starting a message is progress, as its attempt would be.
            batch.heartbeat = owner_step(operation, "heartbeat")
            return Window(self._terms.timeout)
        seconds = self._terms.attempt_seconds
        attempt = owner_step(operation, "attempt", attemptId=attempt_id(operation), attemptSeconds=seconds)
        batch.steps.append(self._ledger.marked(attempt))
        sent = time.monotonic()
        results = await _flush(session, batch)
        if not results[-1]["success"]:
            return None
        timeout = self._terms.call_timeout(results[-1]["operation"]["attempt"], time.monotonic() - sent)
        if timeout is None:
            log.warning("operation %s: not called, because callBefore is too close", operation["id"])
        elif all(result["success"] for result in results):
            return Window(timeout, results[-1]["operation"], sent)
        self._deny(batch, operation, "the provider was not called", attempted=True)
        return None

    def _deny(self, batch: Batch, operation: Json, reason: str, *, attempted: bool, step: str = "deny") -> None:
        attempt = {"attemptId": attempt_id(operation)} if attempted else {}
        denial = owner_step(operation, step, reason=self._terms.reason(reason), **attempt)
        batch.steps.append(self._ledger.marked(denial))

    def _confirmation(self, session: Session, message: Message, result: object) -> Json | None:
        operation = message.operation
        try:
            evidence = self._terms.evidence(result)
        except ValueError as error:
            session.log_failure(f"the outcome of operation {operation['id']} is unknown", message, error)
            return None
        if self._requirements.handoff:
            return owner_step(operation, "handoff", reference=evidence["resultId"])
        return self._ledger.marked(owner_step(operation, "confirm", **evidence))

    def _handle_for(self, session: Session, batch: Batch, message: Message, window: Window) -> Call:
        handle, loop, late = Call._of(message, window.timeout), asyncio.get_running_loop(), self._late
        operation = message.operation
        if window.record:
            handle.attempt = window.record["attempts"]

        def progress() -> None:
            batch.heartbeat = owner_step(operation, "heartbeat")

        def record(result: ResultId) -> None:
            if step := self._confirmation(session, message, result):
                if session.stopping.is_set():
                    log_unrecorded([step])
                else:
                    loop.call_soon_threadsafe(late.put_nowait, step)

        handle._progress, handle._record = progress, None if self._requirements.handoff else record
        handle._is_effect = True
        return handle

    async def _send_late_results(self, session: Session) -> None:
        batch = Batch([])
        try:
            while True:
                batch.steps.append(await self._late.get())
                await _flush(session, batch)
        finally:
            log_unrecorded(batch.steps + [self._late.get_nowait() for _ in range(self._late.qsize())])

    async def _follow(self, session: Session, message: Message, handle: Call, window: Window, job: Job) -> None:
        """Prevents another attempt while an overdue thread runs, and records its result."""
        extending = asyncio.create_task(window.keep_open(session, self._ledger, job, self._terms.grace))
        try:
            await session.runner.outwait(job, handle)
            await extending
        except TimeoutError:
            return
        finally:
            extending.cancel()
        if job.error:
            session.log_failure("the handler failed after its timeout", message, job.error, handle.attempt)
        elif step := self._confirmation(session, message, job.result()):
            late = Batch([], [step])
            try:
                await _flush(session, late)
            finally:
                log_unrecorded(late.steps)

    async def _run(self, session: Session, batch: Batch, handle: Call, data: object, window: Window) -> object:
        assert handle.message
        operation, handler = handle.message.operation, self._effect._handler
        try:
            return await session.deliver(handle, handler, data, operation["providerKey"], wait=not window.record)
        except Overdue as overdue:
            job = overdue.job
            if self._terms.may_reconcile:
                batch.overdue = asyncio.create_task(self._follow(session, handle.message, handle, window, job))
                raise
        # An attempt that stays open under its lease cannot be repeated either.
        await session.runner.outwait(job, handle)
        if job.error and not isinstance(job.error, NoEffect) and not window.leaves(self._terms.grace):
            await asyncio.sleep(self._terms.grace)
        return job.result()

    async def _call(self, session: Session, batch: Batch, message: Message, data: object, window: Window) -> bool:
        operation, handle = message.operation, self._handle_for(session, batch, message, window)
        try:
            result = await self._run(session, batch, handle, data, window)
        except NoEffect as failure:
            self._breaker.known()
            attempted = not self._requirements.repeatable
            if failure.retry_after and not failure.permanent:
                self._deny(batch, operation, "postponed", attempted=attempted, step="postpone")
                batch.acks.append(ack_item(message, "retry", delay=failure.retry_after))
            else:
                session.log_failure("the handler had no effect", message, failure, handle.attempt)
                self._deny(batch, operation, "no effect", attempted=attempted)
                batch.acks.append(self.nack(message, failure))
            return False
        except (Exception, Interrupted) as error:
            if isinstance(error, Interrupted) and self._requirements.repeatable:
                raise
            # `Retry` and `DeadLetter` do not say whether the provider has acted.
            advice = "; raise NoEffect if the provider certainly did nothing" if isinstance(error, Failure) else ""
            event = f"the outcome of operation {operation['id']} is unknown{advice}"
            session.log_failure(event, message, error, handle.attempt)
            # The text of an exception may contain payload data, so only its type is recorded.
            kind = TimeoutError if isinstance(error, Overdue) else type(error)
            self._record_unknown(batch, message, f"the handler raised {kind.__name__}")
            return False
        finally:
            handle._progress = lambda: None
        if not (step := self._confirmation(session, message, result)):
            self._record_unknown(batch, message, f"{INVALID_RESULT}: the handler returned no usable result id")
            return False
        self._breaker.known()
        batch.steps.append(step)
        return True

    def _record_unknown(self, batch: Batch, message: Message, reason: str) -> None:
        operation, contract = message.operation, self._terms.contract
        resolves_itself = self._requirements.repeatable or self._reconciler is not None
        self._breaker.unknown(operation["id"], message.partition, resolves_itself)
        if self._requirements.repeatable:
            batch.acks.append(self.nack(message, Failure(reason)))
            return
        reason = self._terms.reason(reason)
        batch.steps.append(owner_step(operation, "unknown", attemptId=attempt_id(operation), reason=reason))
        if contract.get("retryWithinProviderWindow"):
            delay = min(self.delay(message), contract["providerDedupSeconds"] / 8)
            batch.acks.append(ack_item(message, "retry", delay=delay))

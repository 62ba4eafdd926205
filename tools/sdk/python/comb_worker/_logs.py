"""Logs the failures of user code: one line each, and the user's frames the first time that a place fails."""

import asyncio
import logging
import os
import threading
import traceback
from collections.abc import Iterable

from ._messages import Message

log = logging.getLogger("comb_worker")

MAX_PLACES = 1024
MAX_FRAMES, MAX_CAUSES, MAX_TEXT = 20, 4, 1000
FOREIGN = (os.path.dirname(__file__) + os.sep, os.path.dirname(asyncio.__file__) + os.sep, threading.__file__)


def one_line(text: str) -> str:
    return text if text.isprintable() else repr(text)


def describe(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception:
        return type(error).__name__


def label(message: Message) -> str:
    return f"{message.transaction_id!r} in {message.queue!r}"


def user_frames(frames: Iterable[traceback.FrameSummary]) -> str:
    own = [frame for frame in frames if not frame.filename.startswith(FOREIGN)]
    return "".join(f"\n{text.rstrip()}" for text in traceback.format_list(own[-MAX_FRAMES:]))


def _trace(error: BaseException, causes: int = MAX_CAUSES) -> str:
    trace = user_frames(traceback.extract_tb(error.__traceback__))
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    cause = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else cause
    if cause and causes and (earlier := _trace(cause, causes - 1)):
        trace += f"\n  caused by {one_line(describe(cause)[:MAX_TEXT])}{earlier}"
    return trace


class FailureLog:
    def __init__(self) -> None:
        self._places = set[tuple[type, str, int]]()

    def __call__(self, event: str, subject: Message | str, error: BaseException, attempt: int | None = None) -> None:
        if isinstance(subject, Message):
            subject = f"{label(subject)}, attempt {attempt or subject.delivery_attempt}"
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
        place = type(error), *next((it for it in reversed(frames) if not it[0].startswith(FOREIGN)), ("", 0))
        if is_new := place not in self._places and len(self._places) < MAX_PLACES:
            self._places.add(place)
        log.error("%s: %s: %s%s", subject, event, one_line(describe(error)[:MAX_TEXT]), _trace(error) if is_new else "")

"""Chooses the size of pops from the speed of the handler, unless the option `batch` fixes it."""

MIN_MESSAGES, MAX_MESSAGES = 10, 200
# A pop is as large as the handler is expected to finish in this time.
TARGET_SECONDS = 0.2
# The rest of a batch that is larger than the minimum is returned after this time.
HOLD_SECONDS = 1


class Pace:
    def __init__(self, fixed: int | None) -> None:
        self._is_fixed, self.size = fixed is not None, fixed or MIN_MESSAGES
        self.minimum, self.maximum = self.size, fixed or MAX_MESSAGES
        self._seconds = TARGET_SECONDS
        """The time per message. It rises at once, and falls gradually."""

    def observe(self, seconds: float, messages: int, parallel: float = 1) -> None:
        """Records the time of a batch. `parallel` is the number of handlers that its pop has kept busy."""
        if not self._is_fixed:
            # In a long batch, the average would hide that the handler has turned slow.
            each = min(max(seconds / (max(messages, 1) if seconds < HOLD_SECONDS else 1), 1e-6), TARGET_SECONDS)
            self._seconds = max(each, self._seconds + (each - self._seconds) * min(messages, 4) / 8)
            fitting = 0 if self._seconds >= TARGET_SECONDS else int(parallel * TARGET_SECONDS / self._seconds)
            self.size = min(max(fitting, MIN_MESSAGES), MAX_MESSAGES)

    def is_surplus(self, messages: int, seconds: float) -> bool:
        """Whether a batch of this size that has run for so long must return its other messages."""
        return seconds > HOLD_SECONDS and messages > self.minimum

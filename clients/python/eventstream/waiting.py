"""Waiting that a signal handler cannot break.

A handler runs between any two steps of the main thread, and may raise an exception or call the library.
`threading.Condition`, `Event` and `Thread.start` are written in Python, so the handler can leave their locks held, or
wait for a thread that needs them. Callers' threads therefore use only this module, and `with` on a plain `RLock`.
"""

import contextlib
import math
import queue
import threading
import time
from collections.abc import Callable


class Waiters:
    """A condition variable without a lock. Change the state first, and then call `notify`."""

    def __init__(self) -> None:
        self._inboxes: list[queue.SimpleQueue[None]] = []

    def notify(self) -> None:
        for inbox in self._inboxes.copy():
            inbox.put(None)

    def wait_for(self, predicate: Callable[[], bool], timeout: float | None = None) -> bool:
        """Returns False if `predicate` is still false after the timeout."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        inbox: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._inboxes.append(inbox)
        try:
            while not predicate():
                if (left := deadline - time.monotonic()) <= 0:
                    return False
                with contextlib.suppress(queue.Empty):
                    inbox.get(timeout=None if left > threading.TIMEOUT_MAX else left)
            return True
        finally:
            self._inboxes.remove(inbox)


def is_held(lock: threading.RLock) -> bool:
    """Returns whether this thread holds the lock. On entry to the library, the caller is then a signal handler."""
    return lock._is_owned()  # type: ignore[attr-defined, no-any-return]

"""Resets publishers in the child of a fork.

A child inherits its parent's next ids, queued events and connection, but none of its threads. If it kept the ids, the
engine would discard its events as duplicates. If it kept the events, both processes would send them. It also inherits
the locks that those threads hold, which are then never released.
"""

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

_resets: weakref.WeakKeyDictionary[Any, Callable[[Any], None]] = weakref.WeakKeyDictionary()


def reset_now_and_after_fork[Publisher](publisher: Publisher, reset: Callable[[Publisher], None]) -> None:
    """`reset` creates the state that a process must not share. It must not hold a reference to the publisher."""
    reset(publisher)
    _resets[publisher] = reset


def after_fork(action: Callable[[], None]) -> None:
    """Runs `action` in the child of every fork, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=action)


class _ForkGate:
    """Makes a fork wait for the threads that hold locks which a child could not reset."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._changed = threading.Condition()
        self._holder_count = 0

    @contextlib.contextmanager
    def hold(self) -> Iterator[None]:
        with self._changed:
            self._holder_count += 1
        try:
            yield
        finally:
            with self._changed:
                self._holder_count -= 1
                self._changed.notify_all()

    def begin_fork(self) -> None:
        self._changed.acquire()
        self._changed.wait_for(lambda: self._holder_count == 0)

    def end_fork(self) -> None:
        self._changed.release()


_gate = _ForkGate()
delaying_forks = _gate.hold


def _reset_all() -> None:
    _gate.reset()
    for publisher, reset in list(_resets.items()):
        reset(publisher)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_gate.begin_fork, after_in_parent=_gate.end_fork, after_in_child=_reset_all)

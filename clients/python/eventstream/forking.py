"""Resets publishers in the child of a fork.

A child inherits its parent's next ids, queued events and connection, but none of its threads. If it kept the ids, the
engine would discard its events as duplicates. If it kept the events, both processes would send them.
"""

import os
import weakref
from collections.abc import Callable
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


def _reset_all() -> None:
    for publisher, reset in list(_resets.items()):
        reset(publisher)


after_fork(_reset_all)

"""The failed events whose futures the program has not looked at. They outlive their client, until the program exits.

Invariant: each failure is seen through its future, or returned from here once. Memory is bounded: of very many
failures, the older ones are only counted, and so remain unseen even if the program looks later.
"""

import threading
from collections.abc import Callable, Iterable
from typing import NamedTuple

from .errors import EventStreamError
from .forking import after_fork

_KEPT_MAX = 1 << 17


class Failure(NamedTuple):
    error: EventStreamError
    is_seen: Callable[[], bool]
    event_count: int = 1


_lock = threading.Lock()
_by_owner: dict[object, list[Failure]] = {}
_added_count = 0
"""Number of failures since the last compaction."""


def add(owner: object, failures: list[Failure]) -> None:
    global _added_count
    with _lock:
        _by_owner.setdefault(owner, []).extend(failures)
        _added_count += len(failures)
        if _added_count > _KEPT_MAX:
            _added_count = 0
            _compact()


def take(owner: object) -> EventStreamError | None:
    """Returns the error of the owner's first unseen failure, with a note of their number, and forgets them all."""
    with _lock:
        failures = _by_owner.pop(owner, ())
    unseen = _sum_of_unseen(failures)
    if unseen is None:
        return None
    # A copy, because the futures have the original.
    error = type(unseen.error).__new__(type(unseen.error))
    error.args = unseen.error.args
    error.__dict__.update(unseen.error.__dict__)
    error.__cause__ = unseen.error.__cause__
    error.__notes__ = [f"failed events: {unseen.event_count}"]
    return error


def take_all() -> list[EventStreamError]:
    return [error for owner in list(_by_owner) if (error := take(owner)) is not None]


def _sum_of_unseen(failures: Iterable[Failure]) -> Failure | None:
    unseen = [failure for failure in failures if not failure.is_seen()]
    return Failure(unseen[0].error, lambda: False, sum(failure.event_count for failure in unseen)) if unseen else None


def _compact() -> None:
    for owner, failures in list(_by_owner.items()):
        # The program has had no time to look at the latest ones.
        recent_count = _KEPT_MAX // 2
        older = _sum_of_unseen(failures[:-recent_count])
        failures[:] = [*([older] if older else ()), *(it for it in failures[-recent_count:] if not it.is_seen())]
        if not failures:
            del _by_owner[owner]


def _reset() -> None:
    global _lock
    _lock = threading.Lock()
    _by_owner.clear()


after_fork(_reset)

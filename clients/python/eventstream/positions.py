"""Positions of a subscription whose client keeps them: one in each stream that it reads.

A position in a cluster's stream is valid on every node. Any other is valid only in the log that it is from. An engine
without the feature `resume` does not say which stream an event is from, so there a subscription can resume in one
stream only.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from .errors import CannotResume
from .types import Event, Gap, Position, Reconnected

_DEFAULT = "default"
_UNNAMED = ""
"""Stands for the stream to which the filter's topics go, when no engine has named it."""


@dataclass
class _Stream:
    log: str | None
    """Identity of the log. None: the stream is replicated, or the engine did not say."""
    name: str
    next: tuple[int, int] | None = None
    """Epoch and offset of the next event."""
    has_delivered: bool = False


class Positions:
    """State over all connections. `start` and `stream` are those of the subscription."""

    def __init__(self, start: object, stream: str | None) -> None:
        self._start = start if isinstance(start, Position) else None
        self._name = self._start.stream if self._start else stream or _UNNAMED
        self._current: list[_Stream] = []
        """Streams of the current connection, by the index that its events carry."""
        self._parked: list[_Stream] = []
        """Streams of other logs, in case the subscription returns to them."""
        self._log: str | None = None
        self._is_tagged = False
        """Events of the current connection carry the index of their stream."""
        self.is_resumed = False
        """The current connection started at a position of an earlier one."""
        self._is_mixed = False
        """Untagged events came from several streams."""
        self._has_left_log = False
        """Events were read from a log that the current engine does not have."""
        self._is_truncated = False

    def check_resumable(self) -> None:
        if self._is_mixed:
            raise CannotResume

    def connect(self, log: str | None, is_tagged: bool) -> None:
        """Selects the positions that are valid at the engine of a new connection."""
        here = (None, log)
        self._has_left_log |= any(stream.has_delivered and stream.log not in here for stream in self._current)
        known = [stream for stream in self._current + self._parked if stream.next is not None]
        self._current = [stream for stream in known if stream.log in here]
        self._parked = [stream for stream in known if stream.log not in here]
        self._log, self._is_tagged, self.is_resumed = log, is_tagged, bool(self._current)
        if not is_tagged and not self._current:
            self._current = [_Stream(None, self._name)]
        if not is_tagged and len(self._current) > 1:
            raise CannotResume

    def keys(self) -> dict[str, Any]:
        """Returns the keys to add to `$esc/subscribe`, or to replace there."""
        known = {stream.name: stream.next for stream in self._current if stream.next is not None}
        if not self._is_tagged:
            starts = [{"epoch": at[0], "offset": at[1], "stream": name or _DEFAULT} for name, at in known.items()]
            return {"start": starts[0]} if starts else {}
        if self._start and self._parked:
            # The start is a position in another log.
            return {"resume": known, "start": "earliest", "stream": self._start.stream}
        return {"resume": known}

    def truncate(self, first_valid: tuple[int, int]) -> bool:
        """Handles the refusal `truncated`. Returns whether to subscribe again, at `first_valid`."""
        if self._is_tagged or not self.is_resumed:
            return False
        self._current[0].next, self._is_truncated = first_valid, True
        return True

    def granted(self, response: dict[str, Any]) -> Reconnected | None:
        """Handles the response that accepts the subscription. Returns a notice if events may be missing."""
        if self._is_tagged:
            delivered = {(stream.log, stream.name) for stream in self._current if stream.has_delivered}
            self._current = []
            for listed in response.get("streams", ()):
                log, name, at = None if listed.get("replicated") else self._log, listed["name"], listed.get("position")
                self._current.append(_Stream(log, name, (at[0], at[1]) if at else None, (log, name) in delivered))
                self._is_truncated |= listed.get("truncated") is True
        notice = Reconnected(truncated=self._is_truncated) if self._has_left_log or self._is_truncated else None
        self._has_left_log = self._is_truncated = False
        return notice

    def advance(self, event: Event, offset: int) -> bool:
        """Moves past an event, and clears its tag. Returns False if it was delivered before."""
        index = event.node if self._is_tagged else 0
        if index >= len(self._current):
            return True
        stream = self._current[index]
        if not self._is_tagged and stream.next is not None and offset < stream.next[1]:
            if self.is_resumed:
                return False
            self._is_mixed = True
        stream.next, stream.has_delivered = (event.epoch, offset + 1), True
        if index:
            object.__setattr__(event, "node", 0)  # much faster than a copy of the frozen event
        return True

    def skip(self, gap: Gap) -> None:
        """Moves past a gap."""
        for stream in self._current:
            if (stream.name or _DEFAULT) == gap.stream:
                stream.next = gap.epoch, gap.end
                return
        self._is_mixed |= not self._is_tagged

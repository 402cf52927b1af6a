"""Searches the event log. Each search has a connection of its own, and does not reconnect, because it cannot resume."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Generator, Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import date, datetime, timedelta
from typing import Any

from . import wire
from .errors import AccessRefused, ConnectionBroken, EventStreamError, Unsupported, UsageError
from .reconnect import Addresses
from .sockets import READ_BYTES, connect_seconds, prepare
from .tls import Security, explained
from .tokens import Token, read
from .types import Event

_SEARCH = "$esc/search"
_FOUND = "$esc/found"
_IDLE_SECONDS = 60.0
"""Time without data after which the engine is considered dead. It reports progress several times a second."""

Row = dict[str, Any]
"""A row of an aggregate, with the same keys as the row of a summary."""


@dataclass(frozen=True)
class Query:
    """The events to search for, or to add up. docs/search.md explains the options.

    `since` and `until` take a duration before now ("1h"), a date in UTC or an RFC 3339 time, as text or as a
    `timedelta`, `date` or `datetime`. Fields are a list, or text with commas.
    """

    filter: str
    since: str | timedelta | date | None = None
    until: str | timedelta | date | None = None
    where: str | None = None
    text: str | None = None
    last: int | None = None
    limit: int | None = None
    count: bool = False
    every: str | timedelta | None = None
    by: Sequence[str] = ()
    sum: Sequence[str] = ()
    min: Sequence[str] = ()
    max: Sequence[str] = ()
    distinct: Sequence[str] = ()
    top: int | None = None


@dataclass(frozen=True)
class Omission:
    """A reason why a result is incomplete. `reason` is a code from docs/search.md."""

    reason: str
    message: str


@dataclass(frozen=True)
class SearchEnd:
    """The outcome of a search."""

    complete: bool
    incomplete: Sequence[Omission]
    warnings: Sequence[str]
    """Signs of a mistake in the query, such as a field that no event has."""
    matched: int
    scanned: int


class SearchRefused(EventStreamError):
    """The engine refused the search, or stopped it. `code` is the engine's."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{message} ({code})")
        self.code = code


class SearchIncomplete(EventStreamError):
    """Raised after the last result if events may be missing, unless the query's own `limit` is the only reason."""

    def __init__(self, end: SearchEnd) -> None:
        super().__init__("the result is incomplete: " + "; ".join(omission.message for omission in end.incomplete))
        self.end = end


def _request(query: Query) -> dict[str, Any]:
    request = asdict(query)
    for key, value in request.items():
        if isinstance(value, datetime):
            request[key] = value.astimezone().isoformat()
        elif isinstance(value, date):
            request[key] = value.isoformat()
        elif isinstance(value, timedelta):
            request[key] = f"{value // timedelta(microseconds=1)}us"
        elif isinstance(value, str) and key in ("by", "sum", "min", "max", "distinct"):
            request[key] = value.split(",")
        elif not isinstance(value, (str, int, list, tuple, type(None))):
            raise UsageError(f"{key}: a {type(value).__name__} is not allowed here; see the annotations of Query")
    return request


class _Session:
    """The protocol of one connection, without any I/O."""

    def __init__(self, query: Query, token: str | None) -> None:
        self._request, self._token = _request(query), token
        self._decoder = wire.Decoder()
        self._output = wire.encode_hello()
        self.has_started = False
        self.progress = 0.0
        self.end: SearchEnd | None = None

    def take_output(self) -> bytes:
        output, self._output = self._output, b""
        return output

    def receive(self, data: bytes) -> Iterator[Event | Row]:
        if not data:
            raise ConnectionBroken("the engine closed the connection before the end of the search")
        for frame in self._decoder.feed(data):
            if isinstance(frame, Event):
                yield frame
            elif frame.topic == _FOUND:
                yield from self._found(wire.decode_json(frame.payload))
            elif frame.topic == wire.OK:
                self._greeted(wire.decode_json(frame.payload).get("features", []))
            elif frame.topic == wire.ERROR:
                error = wire.decode_json(frame.payload)
                is_access = error["code"] in ("auth_required", "auth_failed")
                raise (AccessRefused if is_access else SearchRefused)(error["code"], error["message"])

    def _greeted(self, features: list[str]) -> None:
        token, self._token = self._token, None
        if token is not None and "auth" in features:
            self._output += wire.encode_auth(token)
        # An engine that waits for a token lists no other feature. It refuses the request with the right error.
        elif "search" in features or features == ["auth"]:
            self._output += wire.encode_control(_SEARCH, self._request)
        else:
            raise Unsupported("this engine is too old to search; upgrade it")

    def _found(self, item: dict[str, Any]) -> Iterator[Row]:
        self.has_started = True
        if "row" in item:
            yield item["row"]
        elif "progress" in item:
            self.progress = item["progress"]["done"] / max(item["progress"]["total"], 1)
        elif "end" in item:
            end, self.progress = item["end"], 1.0
            omissions = [Omission(omission["reason"], omission["message"]) for omission in end["incomplete"]]
            self.end = SearchEnd(end["complete"], omissions, end["warnings"], end["matched"], end["scanned"])
            if any(omission.reason != "limit" for omission in omissions):
                raise SearchIncomplete(self.end)


class _SearchBase:
    def __init__(
        self, query: Query, host: str, port: int, security: Security | None, token: Token | None
    ) -> None:
        if not isinstance(query, Query):
            raise UsageError('pass a query, such as Query("syslog/#", since="1h")')
        self._query, self._security, self._token = query, security, token
        addresses = Addresses(host, port)
        self._addresses = [addresses.take_next() for _ in host.split(",")]
        self._session = _Session(query, None)

    @property
    def progress(self) -> float:
        """The share of the log that has been searched, from 0 to 1."""
        return self._session.progress

    @property
    def end(self) -> SearchEnd | None:
        """The outcome, once the iteration has finished."""
        return self._session.end

    def _attempts(self) -> Iterator[tuple[str, int]]:
        """Yields the address of each node in turn, with a new session, until one has returned its whole result."""
        for address in self._addresses:
            self._session = _Session(self._query, read(self._token))
            yield address
            if self.end is not None:
                return

    @property
    def _timeout(self) -> float:
        return _IDLE_SECONDS if self._session.has_started else connect_seconds(len(self._addresses) > 1)

    def _raise_unless_retried(self, address: tuple[str, int], error: Exception) -> None:
        """Another node can take over only while nothing has been returned."""
        if self._session.has_started or address is self._addresses[-1]:
            if isinstance(error, (socket.timeout, asyncio.TimeoutError)):
                raise ConnectionBroken("the engine is not responding; it may be paused or overloaded") from error
            if isinstance(error, OSError):
                raise explained(error) from error
            raise error


class Search(_SearchBase):
    """Yields each `Event`, or each `Row` of an aggregate. Leaving the loop stops the search in the engine."""

    def __iter__(self) -> Generator[Event | Row, None, None]:
        for address in self._attempts():
            try:
                with self._connect(address) as connection:
                    while self.end is None:
                        connection.settimeout(self._timeout)
                        if output := self._session.take_output():
                            connection.sendall(output)
                        yield from self._session.receive(connection.recv(READ_BYTES))
            except (OSError, Unsupported) as error:
                self._raise_unless_retried(address, error)

    def _connect(self, address: tuple[str, int]) -> socket.socket:
        connection = socket.create_connection(address, self._timeout)
        prepare(connection)
        return connection if self._security is None else self._security.wrap(connection, address[0])


class AsyncSearch(_SearchBase):
    """Like `Search`, for `async for`."""

    async def __aiter__(self) -> AsyncGenerator[Event | Row, None]:
        for address in self._attempts():
            try:
                reader, writer = await asyncio.wait_for(self._connect(*address), self._timeout)
                try:
                    while self.end is None:
                        writer.write(self._session.take_output())
                        data = await asyncio.wait_for(reader.read(READ_BYTES), self._timeout)
                        for item in self._session.receive(data):
                            yield item
                finally:
                    writer.transport.abort()
            except (OSError, asyncio.TimeoutError, Unsupported) as error:
                self._raise_unless_retried(address, error)

    async def _connect(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._security is None:
            return await asyncio.open_connection(host, port)
        hostname = self._security.hostname or host
        return await asyncio.open_connection(host, port, ssl=self._security.context, server_hostname=hostname)

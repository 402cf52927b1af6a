"""The thread that publishes for a blocking or an asyncio client, so that neither depends on its caller staying alive.

The thread owns the connection and the protocol's state, and runs while there is a connection or an event needs one.
Callers append events to a list, and write them to the socket themselves if they are about to wait. The thread resolves
their futures without a lock. At `max_outstanding` events, `publish` blocks.

A signal handler can interrupt a caller at any step (see `waiting`). The append is atomic, and if a write is
interrupted, the thread replaces the connection.

Invariant: each event gets exactly one result, at the latest when the program exits. `failures` gets each error.
"""

import _thread
import functools
import logging
import threading
import time
from collections.abc import Callable

from . import exiting, failures
from .endpoint import Endpoint
from .errors import Closed, ConnectionBroken, EventStreamError, Unreachable, UsageError
from .forking import reset_now_and_after_fork
from .heartbeat import CHECK_SECONDS, NotServing
from .publishing import BURST, EventIds, Publishing, Result, encode
from .reconnect import Addresses, Attempts
from .sockets import Link, Waker
from .tokens import read
from .types import Acknowledgement, Priority
from .waiting import Waiters, callback_lock, holds_callback_lock, is_held
from .wire import as_bytes

_GATHER_SECONDS = 0.001
"""How long events wait for further ones when others are on their way. To send each by itself would cost a switch of
threads."""
_HANDLER_SECONDS = 1.0
"""How long a signal handler waits if the interrupted code holds a lock that a future's callback may need."""
_LOG_SECONDS = 10.0
"""Minimum time between two log messages about failed events."""


class Sender[Receiver]:
    """`settle` gives results to receivers. `is_seen` returns whether the program has read a receiver's error."""

    def __init__(
        self,
        endpoint: Endpoint,
        max_outstanding: int,
        settle: Callable[[list[tuple[Receiver, Result]]], None],
        is_seen: Callable[[Receiver], bool],
    ) -> None:
        if max_outstanding < 1:
            raise UsageError("max_outstanding must be at least 1")
        self._endpoint = endpoint
        self._addresses = Addresses(endpoint.host, endpoint.port)
        self.max_outstanding = max_outstanding
        self._give_results = settle
        self._is_seen = is_seen
        self.is_closed = False
        """Only the futures' callbacks may still publish."""
        self._is_closed_by_exit = False
        """The callbacks of other clients may still publish too."""
        self._is_released = False
        """The connection closes once every event has its result."""
        self._owner = object()
        """Key in `failures`, which must not keep this object alive."""
        reset_now_and_after_fork(self, Sender._reset)

    def _reset(self) -> None:
        self._ids = EventIds()
        self._events: list[tuple[bytes, bytes, Receiver]] = []
        """One entry for each event without a result. Callers append without the lock. Of the entries that `_state`
        already has, only the number matters."""
        self._progress = Waiters()
        self._is_aborted = False
        self._is_waiting = False
        """The thread waits for its connection, and has to be woken for what is published."""
        self._lock = callback_lock()
        """Protects the fields below; never held while waiting or settling."""
        self._admitted_count = 0
        """Number of leading `_events` that `_state` has."""
        self._written_count = 0
        """The same, plus those that callers have written since."""
        self._is_mid_write = False
        """A caller is writing, or was interrupted while it did."""
        self._watchers: list[tuple[int, Callable[[], None]]] = []
        self._state: Publishing[Receiver] = Publishing(self._addresses.is_cluster, self._endpoint.policy.give_up_after)
        self._thread_id: int | None = None
        self._waker: Waker | None = None
        """Exists while the thread runs."""
        self._link: Link | None = None
        self._log_at = 0.0

    def publish(
        self,
        topic: str,
        payload: bytes,
        priority: Priority,
        event_id: bytes | None,
        receiver: Receiver,
        will_hurry: bool = False,
    ) -> None:
        """Adds an event. If the caller `will_hurry` soon, the thread is left asleep."""
        events = self._events
        if len(events) >= self.max_outstanding or self.is_closed:
            self._wait_for_room()
        event_id = (event_id is not None and as_bytes(event_id)) or self._ids.next()
        try:
            frame = encode(topic, payload, priority, event_id)
        except Exception:
            self._ids = EventIds()  # or the engine would report the unused number as lost
            raise
        if self._waker is None:
            self._start()  # before the event is accepted, because this can fail
        events.append((event_id, frame, receiver))
        count = len(events)
        if count - self._written_count >= BURST or (count == 1 and not will_hurry):
            self.hurry()  # the caller probably waits for a lone event, so it skips the switch to the thread
        elif self._waker is None or (self._is_waiting and not will_hurry):
            self._alert()
        if self.is_closed and not self._is_callback():
            # The exit may have missed this event.
            exiting.suspend_daemon_thread()
            if exiting.is_callback_thread():
                exiting.finish_at_exit(self, Sender._finish_at_exit, is_early=True)

    @property
    def unsettled(self) -> int:
        return len(self._events)

    @property
    def late_resends(self) -> int:
        return self._state.late_resends

    def hurry(self) -> None:
        """Sends the events that are being gathered, because a caller is about to wait for one."""
        with self._lock:
            if self._written_count == len(self._events):
                return
            link = self._link
            if link is None or link.has_unsent or self._is_mid_write or not self._state.is_caught_up:
                self._alert()
                return
            self._is_mid_write = True
            frames = [frame for _, frame, _ in self._events[self._written_count :]]
            link.send(b"".join(frames))
            self._written_count += len(frames)
            self._is_mid_write = False
            if link.has_unsent:
                self._wake()  # the thread sends the rest

    def prepare_wait(self) -> bool:
        """Hurries, and returns whether results can arrive while the caller waits."""
        self.hurry()
        return not self._blocks_thread()

    def wait(self, timeout: float | None) -> bool:
        """Waits until every event has its result. Returns False after the timeout. A signal handler that blocks the
        thread leaves the wait to the exit."""
        self._not_from_callback()
        return not self.prepare_wait() or self._progress.wait_for(lambda: not self._events, timeout)

    def call_below(self, count: int, callback: Callable[[], None]) -> None:
        """Calls `callback` once, in any thread, as soon as fewer than `count` events lack their result."""
        with self._lock:
            if self.unsettled >= count:
                self.hurry()
                self._watchers.append((count, callback))
                return
        callback()

    def raise_failure(self, leaving: BaseException | None = None) -> None:
        """Raises an error if events have failed since the last call, and the program has not seen that. If another
        error is `leaving` a block, that one gets a note instead."""
        error = failures.take(self._owner)
        if error is None:
            return
        if not isinstance(leaving, Exception):
            raise error
        leaving.add_note(f"eventstream: {error}; {error.__notes__[0]}")

    def release(self) -> None:
        """Lets the thread stop when it has finished. Takes no lock, because the garbage collector calls it."""
        self._is_released = True
        self._wake()

    def begin_close(self) -> None:
        """Refuses further events, and finishes the others in the background."""
        self.is_closed = True
        self._progress.notify()
        self.release()

    def abort(self) -> None:
        """Makes the thread fail the events that have no result."""
        self._is_aborted = True
        self._progress.notify()
        self._wake()

    def close(self, timeout: float | None) -> None:
        """Waits for the events, and fails those that are left after the timeout. If the caller cannot wait or is
        interrupted, they are finished in the background."""
        self.begin_close()
        if self._is_callback() or self._blocks_thread():
            return
        if not self.wait(timeout):
            self.abort()
        self._progress.wait_for(lambda: self._waker is None)

    def _finish_at_exit(self) -> None:
        if not self.is_closed:
            self._is_closed_by_exit = True
        self.close(exiting.wait_seconds())

    def _wait_for_room(self) -> None:
        if self._is_callback():
            if not self._is_aborted:
                if self.unsettled >= self.max_outstanding:
                    self._not_from_callback()
                return
        else:
            while self.unsettled >= self.max_outstanding and not self.is_closed and not self._blocks_thread():
                self.hurry()
                self._progress.wait_for(lambda: self.unsettled < self.max_outstanding or self.is_closed)
            if self._is_closed_by_exit and exiting.is_callback_thread() and not self._is_aborted:
                return
            if self.is_closed:
                exiting.suspend_daemon_thread()
        if self.is_closed:
            raise Closed("the client is closed; create a new one to publish")

    def _is_callback(self) -> bool:
        return threading.get_ident() == self._thread_id

    def _blocks_thread(self) -> bool:
        """Returns whether the caller is a signal handler, and the interrupted code holds a lock that the thread needs.
        Only waiting shows whether a callback needs the lock of a subscription or another publisher."""
        if is_held(self._lock) or failures.is_locked_here():
            return True
        return holds_callback_lock() and not self._progress.wait_for(lambda: not self._events, _HANDLER_SECONDS)

    def _not_from_callback(self) -> None:
        if self._is_callback():
            raise UsageError("a future's callback cannot wait for other events; wait in another thread")

    def _alert(self) -> None:
        """Makes the thread look for new events."""
        if self._waker is None:
            self._start()
        elif self._is_waiting:
            self._is_waiting = False
            self._wake()

    def _wake(self) -> None:
        if (waker := self._waker) is not None:
            waker.wake()

    def _start(self) -> None:
        exiting.finish_at_exit(self, Sender._finish_at_exit, is_early=True)
        with self._lock:
            if self._waker is None:
                waker = Waker()
                _thread.start_new_thread(self._run, (waker,))
                self._waker = waker

    def _run(self, waker: Waker) -> None:
        with self._lock:
            if self._waker is not waker:  # `_start` was interrupted
                waker.close()
                return
            self._thread_id = threading.get_ident()
        exiting.mark_callback_thread()
        attempts = Attempts(self._endpoint.policy)
        while self._has_work(waker):
            attempts.begin(time.monotonic())
            try:
                if self._is_aborted:
                    raise _closed()
                self._serve(attempts, waker)
            except ConnectionBroken as error:
                self._retry(attempts, error)
            except EventStreamError as error:
                self._fail(error)
                attempts.succeeded()
            except Exception as error:  # such as an invalid host name; without a result, callers would wait forever
                failure = EventStreamError(f"cannot publish: {error!r}")
                failure.__cause__ = error
                self._fail(failure)
                attempts.succeeded()
        waker.close()
        self._progress.notify()

    def _has_work(self, waker: Waker) -> bool:
        with self._lock:
            if not self._events:
                self._waker = None
            # A caller that appends after this second check finds no waker, and starts a new thread.
            if self._events:
                self._waker = waker
                return True
            self._waker = self._thread_id = None
            return False

    def _serve(self, attempts: Attempts, waker: Waker) -> None:
        """Runs one connection, until it breaks or is no longer needed."""
        token = read(self._endpoint.token)
        link = Link(self._addresses, waker, self._endpoint.security)
        try:
            with self._lock:
                self._state.connection_made(token)
                self._link = link
            while self._exchange(link):
                if self._state.is_served:
                    attempts.succeeded()
        except ConnectionBroken:
            link.discard_unsent()
            raise
        finally:
            with self._lock:
                self._is_waiting = False
                self._admit()
                self._link = None
                self._state.connection_lost()
            link.close()

    def _exchange(self, link: Link) -> bool:
        with self._lock:
            if self._is_aborted or (self._is_released and self.unsettled == 0):
                return False
            self._is_waiting = True  # before `_admit`, so that no event is missed
            self._admit()
            resend_seconds = self._state.resend_lost(time.monotonic())
            if has_sent := self._send(link):
                self._is_waiting = False
        link.wait(_GATHER_SECONDS if has_sent else min(CHECK_SECONDS, resend_seconds))
        try:
            with self._lock:
                self._is_waiting = False
                self._admit()
                data = self._transfer(link)
                self._state.receive(data)
                if not data:
                    self._state.heartbeats.check(link.silent_seconds)
        finally:
            self._settle()
        return True

    def _admit(self) -> None:
        """Passes the new events to `_state`. The thread calls this before it uses the state or the link."""
        if self._written_count > self._admitted_count:
            self._admit_up_to(self._written_count)
            self._state.take_output()
        self._admit_up_to(len(self._events))
        if self._is_mid_write and self._link is not None:
            # The engine acknowledges the events that it has received, and closes. The others are resent.
            self._state.end("a write was interrupted")
            self._link.stop_sending()
        self._is_mid_write = False

    def _admit_up_to(self, count: int) -> None:
        for event_id, frame, receiver in self._events[self._admitted_count : count]:
            self._state.publish(event_id, frame, receiver)
        self._admitted_count = self._written_count = count

    def _send(self, link: Link) -> bool:
        """Sends what has been admitted, as far as possible without waiting. Returns whether there was anything."""
        if link.has_unsent:
            return False
        output = self._state.take_output()
        link.send(output)
        return len(output) > 0

    def _transfer(self, link: Link) -> bytes:
        try:
            return link.transfer()
        except ConnectionBroken as error:
            raise ConnectionBroken(self._state.ended_by or str(error)) from error

    def _retry(self, attempts: Attempts, error: ConnectionBroken) -> None:
        if not self._events:
            attempts.succeeded()
            return
        if isinstance(error, NotServing):
            attempts.postpone()
        delay = attempts.next_delay(time.monotonic())
        if delay is not None:
            self._progress.wait_for(lambda: self._is_aborted, delay)
            return
        failure = Unreachable(f"no acknowledgement within `give_up_after`: {error}. Is the engine running?")
        failure.__cause__ = error
        self._fail(failure)
        attempts.succeeded()

    def _fail(self, error: EventStreamError) -> None:
        with self._lock:
            self._admit()
            self._state.fail_all(error)
        self._settle()

    def _settle(self) -> None:
        """Resolves futures without the lock, because they run callbacks."""
        with self._lock:
            settlements = self._state.take_settlements()
        if not settlements:
            return
        self._note_failures(settlements)
        self._give_results(settlements)
        with self._lock:
            del self._events[: len(settlements)]
            self._admitted_count -= len(settlements)
            self._written_count -= len(settlements)
            self._progress.notify()
            if not (watchers := self._watchers):
                return
            self._watchers = [watcher for watcher in watchers if self.unsettled >= watcher[0]]
            due = [callback for count, callback in watchers if self.unsettled < count]
        for callback in due:
            callback()

    def _note_failures(self, settlements: list[tuple[Receiver, Result]]) -> None:
        failed = [
            failures.Failure(result, functools.partial(self._is_seen, receiver))
            for receiver, result in settlements
            if not isinstance(result, Acknowledgement)
        ]
        if not failed:
            return
        failures.add(self._owner, failed)
        if (now := time.monotonic()) >= self._log_at:
            self._log_at = now + _LOG_SECONDS
            failures.log(logging.ERROR, "gave up on events (%d): %s", len(failed), failed[0].error)


def _closed() -> Closed:
    return Closed("the client was closed before the engine acknowledged this event; its outcome is unknown")

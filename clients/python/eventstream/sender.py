"""The thread that publishes for a blocking or an asyncio client, so that neither depends on its caller staying alive.

The thread owns the connection, and runs while there is one or an event needs one. Callers hand it events under a lock,
and send them themselves if they are about to wait. The thread resolves their futures without that lock. At
`max_outstanding` events, `publish` blocks.

Invariant: each event gets exactly one result, at the latest when the program exits. `failures` gets each error.
"""

import functools
import logging
import threading
import time
from collections.abc import Callable

from . import exiting, failures
from .errors import Closed, ConnectionBroken, EventStreamError, Unreachable, UsageError
from .forking import reset_now_and_after_fork
from .heartbeat import CHECK_SECONDS, NotServing
from .publishing import BURST, EventIds, Publishing, Result, encode
from .reconnect import Addresses, Attempts, Policy
from .sockets import Link, Waker, connect_seconds
from .tls import Security
from .tokens import Token, read
from .types import Acknowledgement, Priority
from .wire import as_bytes

_GATHER_SECONDS = 0.001
"""How long events wait for further ones when others are on their way. To send each by itself would cost a switch of
threads."""
_LOG_SECONDS = 10.0
"""Minimum time between two log messages about failed events."""
_LOG = logging.getLogger("eventstream")


class Sender[Receiver]:
    """`settle` gives results to receivers. `is_seen` returns whether the program has read a receiver's error."""

    def __init__(
        self,
        addresses: Addresses,
        policy: Policy,
        security: Security | None,
        token: Token | None,
        max_outstanding: int,
        settle: Callable[[list[tuple[Receiver, Result]]], None],
        is_seen: Callable[[Receiver], bool],
    ) -> None:
        if max_outstanding < 1:
            raise UsageError("max_outstanding must be at least 1")
        self._addresses = addresses
        self._policy = policy
        self._security = security
        self._token = token
        self.max_outstanding = max_outstanding
        self._give_results = settle
        self._is_seen = is_seen
        self.is_closed = False
        """Only the futures' callbacks may still publish."""
        self._is_released = False
        """The connection closes once every event has its result."""
        self._owner = object()
        """Key in `failures`, which must not keep this object alive."""
        reset_now_and_after_fork(self, Sender._reset)

    def _reset(self) -> None:
        self._ids = EventIds()
        self._lock = threading.Lock()
        """Protects the fields below; never held while waiting or settling."""
        self._room = threading.Condition(self._lock)
        self._watchers: list[tuple[int, Callable[[], None]]] = []
        self._state: Publishing[Receiver] = Publishing(self._addresses.is_cluster, self._policy.give_up_after)
        self.unsettled = 0
        self._thread: threading.Thread | None = None
        self._is_waiting = False
        """The thread waits for its connection, and has to be woken for what is published."""
        self._aborting = threading.Event()
        self._waker: Waker | None = None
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
        with self._lock:
            if self.unsettled >= self.max_outstanding or self.is_closed:
                self._wait_for_room()
            event_id = (event_id is not None and as_bytes(event_id)) or self._ids.next()
            frame = encode(topic, payload, priority, event_id)
            if self._thread is None:
                self._start()
            self.unsettled += 1
            if self._state.publish(event_id, frame, receiver) >= BURST:
                self._send()
            elif will_hurry or (self._state.outstanding == 1 and self._send()):
                return  # the caller probably waits for it, so it skips the switch to the thread
            is_waiting, self._is_waiting = self._is_waiting, False
        if is_waiting:
            self._wake()

    @property
    def late_resends(self) -> int:
        return self._state.late_resends

    def hurry(self) -> None:
        """Sends the events that are being gathered, because a caller is about to wait for one."""
        with self._lock:
            self._send()

    def wait(self, timeout: float | None) -> bool:
        """Waits until every event has its result. Returns False after the timeout."""
        with self._lock:
            self._not_from_callback()
            self._send()
            return self._room.wait_for(lambda: self.unsettled == 0, timeout)

    def call_below(self, count: int, callback: Callable[[], None]) -> None:
        """Calls `callback` once, in any thread, as soon as fewer than `count` events lack their result."""
        with self._lock:
            if self.unsettled >= count:
                self._send()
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
        with self._lock:
            self.is_closed = True
            self._room.notify_all()
        self.release()

    def abort(self) -> None:
        """Makes the thread fail the events that have no result."""
        self._aborting.set()
        self._wake()

    def close(self, timeout: float | None) -> None:
        """Waits for the events, and fails those that are left after the timeout. A callback does not wait."""
        self.begin_close()
        thread = self._thread
        if thread is None or thread is threading.current_thread():
            return
        try:
            self.wait(timeout)
        finally:
            self.abort()
            thread.join()

    def _finish_at_exit(self) -> None:
        self.close(exiting.wait_seconds())

    def _wait_for_room(self) -> None:
        is_callback = threading.current_thread() is self._thread and not self._aborting.is_set()
        while self.unsettled >= self.max_outstanding and (is_callback or not self.is_closed):
            self._not_from_callback()
            self._send()
            self._room.wait()
        if self.is_closed and not is_callback:
            if threading.current_thread() is not self._thread:
                exiting.suspend_daemon_thread(self._room)
            raise Closed("the client is closed; create a new one to publish")

    def _not_from_callback(self) -> None:
        if threading.current_thread() is self._thread:
            raise UsageError("a future's callback cannot wait for other events; wait in another thread")

    def _wake(self) -> None:
        if (waker := self._waker) is not None:
            waker.wake()

    def _start(self) -> None:
        exiting.finish_at_exit(self, Sender._finish_at_exit, is_early=True)
        waker = Waker()
        thread = threading.Thread(target=self._run, args=(waker,), name="eventstream-publisher", daemon=True)
        thread.start()
        self._thread = thread
        self._waker = waker

    def _run(self, waker: Waker) -> None:
        attempts = Attempts(self._policy)
        while self._has_work():
            attempts.begin(time.monotonic())
            try:
                if self._aborting.is_set():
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

    def _has_work(self) -> bool:
        with self._lock:
            if self._state.outstanding == 0:
                self._thread = self._waker = None
            return self._thread is not None

    def _serve(self, attempts: Attempts, waker: Waker) -> None:
        """Runs one connection, until it breaks or is no longer needed."""
        token = read(self._token)
        link = Link(*self._addresses.take_next(), waker, self._security, connect_seconds(self._addresses.is_cluster))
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
                self._link = None
                self._state.connection_lost()
            link.close()

    def _exchange(self, link: Link) -> bool:
        with self._lock:
            if self._aborting.is_set() or (self._is_released and self.unsettled == 0):
                return False
            resend_seconds = self._state.resend_lost(time.monotonic())
            has_sent = self._send()
            self._is_waiting = not has_sent
        link.wait(_GATHER_SECONDS if has_sent else min(CHECK_SECONDS, resend_seconds))
        try:
            with self._lock:
                self._is_waiting = False
                data = self._transfer(link)
                self._state.receive(data)
                if not data:
                    self._state.heartbeats.check(link.silent_seconds)
        finally:
            self._settle()
        return True

    def _send(self) -> bool:
        """Sends what has been published, as far as possible without waiting. Returns whether there was anything."""
        if self._link is None or self._link.has_unsent:
            return False
        output = self._state.take_output()
        self._link.send(output)
        if self._link.has_unsent:
            self._wake()  # the thread sends the rest
        return len(output) > 0

    def _transfer(self, link: Link) -> bytes:
        try:
            return link.transfer()
        except ConnectionBroken as error:
            raise ConnectionBroken(self._state.ended_by or str(error)) from error

    def _retry(self, attempts: Attempts, error: ConnectionBroken) -> None:
        with self._lock:
            is_needed = self._state.outstanding > 0
        if not is_needed:
            attempts.succeeded()
            return
        if isinstance(error, NotServing):
            attempts.postpone()
        delay = attempts.next_delay(time.monotonic())
        if delay is not None:
            self._aborting.wait(delay)
            return
        failure = Unreachable(f"no acknowledgement within `give_up_after`: {error}. Is the engine running?")
        failure.__cause__ = error
        self._fail(failure)
        attempts.succeeded()

    def _fail(self, error: EventStreamError) -> None:
        with self._lock:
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
            self.unsettled -= len(settlements)
            self._room.notify_all()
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
            _LOG.error("gave up on events (%d): %s", len(failed), failed[0].error)


def _closed() -> Closed:
    return Closed("the client was closed before the engine acknowledged this event; its outcome is unknown")

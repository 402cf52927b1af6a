"""A signal handler may raise an exception or close the client at any step of a call.

Python runs a handler when a function starts or a built-in returns. These tests use a profiler to run one at each of
those steps in turn.
"""

import concurrent.futures
import contextlib
import faulthandler
import gc
import itertools
import socket
import sys
import unittest
import warnings
from collections.abc import Callable
from unittest import mock

from eventstream import Client, Closed, UdpPublisher, UsageError, wire

from .engine import PATIENCE, Engine, needs_engine, reserved_port
from .test_processes import run, stored


class Interrupt(BaseException):
    pass


def interrupt(*_: object) -> None:
    raise Interrupt


def is_interrupted(step: int, handler: Callable[[], object], work: Callable[[], object]) -> bool:
    """Runs `work`, and `handler` at that step of it. Returns False if it has fewer steps."""
    left = step + 1

    def profile(frame, event, argument) -> None:
        nonlocal left
        # Python checks for no signal between taking a lock and entering its `with` block.
        is_step = event == "call" or (event == "c_return" and argument.__name__ != "__enter__")
        if is_step and "eventstream" in frame.f_globals.get("__name__", ""):
            left -= 1
            if left == 0:
                handler()

    with contextlib.suppress(Interrupt, Closed):
        sys.setprofile(profile)
        try:
            work()
        finally:
            sys.setprofile(None)
    return left <= 0


class Signals(unittest.TestCase):
    def setUp(self) -> None:
        faulthandler.dump_traceback_later(5 * PATIENCE, exit=True, file=sys.__stderr__)
        self.addCleanup(faulthandler.cancel_dump_traceback_later)
        self.enterContext(mock.patch("eventstream.reconnect.Attempts.next_delay", return_value=0.001))
        # A socket that was being opened is left to the garbage collector.
        self.enterContext(warnings.catch_warnings(action="ignore", category=ResourceWarning))
        if gc.isenabled():  # the finalizers of other tests' clients would count as steps
            gc.disable()
            self.addCleanup(gc.enable)

    @needs_engine
    def test_a_publisher_stores_each_accepted_event_once(self) -> None:
        accepted = []
        numbers = itertools.count()

        def publish(client: Client) -> concurrent.futures.Future:
            payload = b"%d" % next(numbers)
            future = client.publish("t", payload)
            accepted.append(payload)
            return future

        def check(step: int, handle: Callable[[Client], object], is_connected: bool) -> bool:
            with Client(port=engine.port) as client:
                if is_connected:
                    publish(client)
                    client.flush()
                return is_interrupted(step, lambda: handle(client), lambda: publish(client).result())

        with Engine() as engine:
            for handle, is_connected in (interrupt, False), (interrupt, True), (Client.close, True):
                step = 0
                while check(step, handle, is_connected):
                    step += 1
            payloads = stored(engine)
        self.assertEqual(len(payloads), len(set(payloads)))
        self.assertLessEqual(set(accepted), set(payloads))

    @needs_engine
    def test_a_subscription_continues_or_closes(self) -> None:
        def check(step: int, should_close: bool) -> bool:
            topic = f"{should_close}-{step}"
            with client.subscribe(topic, durable=topic, start="earliest", max_in_flight=1) as events:
                client.publish(topic, b"first")
                first = events.next(PATIENCE)

                def work() -> None:
                    events.done(first)
                    events.next(0)

                result = is_interrupted(step, events.close if should_close else interrupt, work)
                if not should_close:
                    events.done(first)
                    client.publish(topic, b"second")
                    self.assertEqual(events.next(PATIENCE).payload, b"second", step)
            return result

        with Engine() as engine, Client(port=engine.port) as client:
            for should_close in False, True:
                step = 0
                while check(step, should_close):
                    step += 5 if should_close else 1  # a close depends only on the locks that are held

    @needs_engine
    def test_a_handler_does_not_wait_for_a_thread_that_it_blocks(self) -> None:
        with Engine() as engine, Client(port=engine.port) as client:
            with client.subscribe("t", group="g", start="earliest") as jobs:
                with jobs._lock:  # as if a handler had interrupted `done`
                    with mock.patch("eventstream.sender._HANDLER_SECONDS", PATIENCE):
                        self.assertTrue(client.publish("t", b"job").result().ok)
                job = jobs.next(PATIENCE)
                with jobs._lock, mock.patch("eventstream.sender._HANDLER_SECONDS", 0.01):
                    with client._sender._lock:  # as if it had interrupted a write
                        future = client.publish("u", b"result")
                        future.add_done_callback(lambda _: jobs.done(job))
                        self.assertRaisesRegex(UsageError, "signal handler", future.result)
                    client.flush()
                client.flush()
                self.assertTrue(future.result().ok)

    def test_a_udp_publisher_sends_each_accepted_event(self) -> None:
        def check(step: int, handle: Callable[[UdpPublisher], object]) -> bool:
            accepted = {b"first"}
            with UdpPublisher(port=receiver.getsockname()[1], datagram_bytes=1, linger=PATIENCE) as publisher:
                publisher.publish("t", b"first")

                def work() -> None:
                    publisher.publish("t", b"%d" % step)
                    accepted.add(b"%d" % step)

                result = is_interrupted(step, lambda: handle(publisher), work)
            while accepted:
                accepted -= {frame.payload for frame in wire.Decoder().feed(receiver.recv(1024))}
            return result

        with socket.socket(type=socket.SOCK_DGRAM) as receiver:
            receiver.bind(("127.0.0.1", 0))
            receiver.settimeout(PATIENCE)
            for handle in interrupt, UdpPublisher.close:
                step = 0
                while check(step, handle):
                    step += 1

    def test_a_failure_is_reported_although_logging_raises(self) -> None:
        program = 'sys.stderr.close()\nClient(port=PORT, give_up_after=0).publish("t", b"x")'
        self.assertEqual(run(program, reserved_port()).returncode, 120)

"""Events are redelivered after a retry, a replay of their dead letter, or a move of their name."""

import asyncio
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from eventstream import AsyncClient, Client, Unsupported, UsageError, wire
from eventstream.subscribing import Request, Subscribing

from . import fake
from .engine import BINARY, PATIENCE, Engine, needs_engine


class WithoutSockets(unittest.TestCase):
    def setUp(self):
        self.state = Subscribing(Request("#", group="g"))

    def connect(self, features=(*fake.FEATURES, "retry"), **granted):
        self.state.connection_lost()
        self.state.connection_made()
        self.state.receive(fake.greeting(features=features) + fake.control("$esc/ok", sub=1, **granted))
        self.state.take_output()

    def deliver(self, *offsets):
        self.state.receive(b"".join(map(fake.delivered, offsets)))
        return [self.state.items.popleft() for _ in range(len(self.state.items))]

    def sent(self):
        return [(frame.topic, frame.payload) for frame in wire.Decoder().feed(self.state.take_output())]

    def test_a_retry_needs_the_feature_and_a_valid_delay(self):
        self.connect(fake.FEATURES)
        (event,) = self.deliver(7)
        self.assertRaisesRegex(Unsupported, "`retry`", self.state.retry, event, 1)
        self.connect()
        for delay in -1, 86_400.5, float("nan"):
            self.assertRaises(UsageError, self.state.retry, event, delay)
        self.state.retry(event, 1.5)
        self.assertEqual(self.sent(), [("$esc/retry", b'{"sub": 1, "offset": 7, "delay_ms": 1500}')])

    def test_done_after_reject_or_retry_does_nothing(self):
        self.connect()
        rejected, retried = self.deliver(0, 1)
        self.state.reject(rejected, "")
        self.state.retry(retried, 0)
        self.state.done([rejected, retried])
        self.assertEqual([topic for topic, _ in self.sent()], ["$esc/reject", "$esc/retry"])
        again = self.deliver(0, 1)
        self.assertEqual(again, [rejected, retried])
        self.state.done(again)
        self.assertEqual([topic for topic, _ in self.sent()], ["$esc/done"])

    def test_an_event_that_is_redelivered_while_it_is_queued_is_handed_out_once(self):
        self.connect()
        self.state.receive(fake.delivered(0) + fake.delivered(1) + fake.delivered(1, count=2))
        self.state.items.popleft()
        self.state.receive(b"".join(fake.delivered(offset, count=3) for offset in (0, 1, 2, 2, 0)))
        self.assertEqual([(event.offset, event.delivery) for event in self.state.items], [(1, 3), (0, 3), (2, 3)])

    def test_a_move_voids_earlier_events_and_outcomes(self):
        self.connect()
        done, rejected, held = self.deliver(0, 1, 2)
        self.state.done([done])
        self.state.reject(rejected, "")
        self.sent()
        self.state.receive(fake.delivered(3) + fake.control("$esc/moved", sub=1, moved_ns=5))
        self.state.done([held])
        self.state.reject(held, "")
        self.state.retry(held, 0)
        self.state.working([held])
        self.assertEqual(self.sent(), [])
        self.assertEqual([event.offset for event in self.deliver(0, 1, 2)], [0, 1, 2])

    def test_only_a_new_move_in_the_response_voids_them(self):
        for granted, count in ({"moved_ns": 5}, 1), ({"moved_ns": 5}, 0), ({}, 0), ({"moved_ns": 6}, 1):
            self.connect(**granted)
            events = self.deliver(0)
            self.assertEqual(len(events), count, granted)
            self.state.done(events)


def operate(engine, *arguments):
    command = [BINARY, *arguments, "--config", str(engine.folder / "config.yaml")]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)


@needs_engine
class WithEngine(unittest.TestCase):
    def test_an_event_comes_again_on_the_same_connection(self):
        with Engine() as engine, Client(port=engine.port) as client:
            client.publish("t", b"x").result(PATIENCE)
            with client.subscribe("t", group="g", start="earliest") as events:
                events.retry(events.next(PATIENCE), delay=0.01)
                event = events.next(PATIENCE)
                self.assertEqual((event.offset, event.delivery), (0, 2))

                events.reject(event, "no card")
                deadline = time.monotonic() + PATIENCE
                while "no card" not in (listed := operate(engine, "dlq", "list")).stdout:
                    self.assertLess(time.monotonic(), deadline, listed)
                with ThreadPoolExecutor() as threads:  # the command may wait for the event's outcome
                    replay = threads.submit(operate, engine, "dlq", "replay")
                    events.done(events.next(PATIENCE))
                self.assertEqual(replay.result().returncode, 0)

                moved = operate(engine, "subscriptions", "move", "g", "--to", "earliest")
                self.assertEqual(moved.returncode, 0, moved.stderr)
                event = events.next(PATIENCE)
                self.assertEqual((event.offset, event.delivery), (0, 1))

    def test_asyncio_retries_too(self):
        async def run(port):
            async with AsyncClient(port=port) as client:
                await client.publish("t", b"x")
                async with await client.subscribe("t", durable="d", start="earliest") as events:
                    events.retry(await anext(events))
                    return await anext(events)

        with Engine() as engine:
            self.assertEqual(asyncio.run(asyncio.wait_for(run(engine.port), PATIENCE)).payload, b"x")

    def test_a_slow_member_notices_a_move_before_its_backlog_is_done(self):
        def move():
            moved = operate(engine, "subscriptions", "move", "g", "--to", "end")
            self.assertEqual(moved.returncode, 0, moved.stderr)
            client.publish("t", b"new").result(PATIENCE)

        def work(event, number):
            """Returns whether to continue. The jobs get slower, so the backlog outlasts any stall of the engine."""
            time.sleep(0.02 * number)
            return event.payload == b"old"

        async def count_async():
            async with await AsyncClient(port=engine.port).subscribe("t", **options) as events:
                await anext(events)
                move()
                number = 1
                while work(await anext(events), number):
                    number += 1
                return number

        def count():
            with client.subscribe("t", **options) as events:
                next(events)
                move()
                return next(number for number, event in enumerate(events, 1) if not work(event, number))

        options = {"group": "g", "start": "earliest", "hold_ms": 600_000, "ack_wait_ms": 600_000}
        with Engine() as engine, Client(port=engine.port) as client:
            for count_jobs in count, lambda: asyncio.run(count_async()):
                for _ in range(100):
                    client.publish("t", b"old")
                client.flush()
                self.assertLess(count_jobs(), 99)

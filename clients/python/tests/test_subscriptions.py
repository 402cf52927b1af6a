"""Subscriptions over real sockets, blocking and asyncio, against an engine that does what the test says."""

from __future__ import annotations

import asyncio
import threading
import time
import unittest
from typing import Awaitable, Callable, Optional
from unittest import mock

from eventstream import (
    AsyncClient,
    AsyncSubscription,
    Client,
    Event,
    EventClass,
    Item,
    Priority,
    ProtocolError,
    Reconnected,
    Subscription,
    SubscriptionRefused,
    Unreachable,
)

from . import fake
from .engine import reserved_port
from .fake import FakeEngine, Peer


EARLIER = Event("a", b"", None, None, Priority.LOW, EventClass.BATCH, 1, 0, 1, offset=9, received_time_ns=0, sub=1)


def offsets(items: list[Item]) -> list[Optional[int]]:
    return [item.offset for item in items if isinstance(item, Event)]


class Blocking(unittest.TestCase):
    def take(self, subscription: Subscription, count: int) -> list[Item]:
        taken = []
        for _ in range(count):
            item = subscription.next(fake.PATIENCE)
            assert item is not None
            taken.append(item)
        return taken

    def test_a_logged_one_goes_on_where_it_was(self) -> None:
        positions: list[object] = []

        def first(peer: Peer) -> None:
            positions.append(peer.grant()["resume"])
            event = fake.delivered(2)
            peer.send(fake.delivered(0), fake.delivered(1), event[: len(event) // 2])

        def second(peer: Peer) -> None:
            positions.append(peer.grant()["resume"])
            peer.send(fake.delivered(2))
            peer.wait_for_end()

        with FakeEngine(first, second) as engine:
            with Client(port=engine.port) as client, client.subscribe("a/#", start="earliest") as subscription:
                self.assertEqual(offsets(self.take(subscription, 3)), [0, 1, 2])
                self.assertIsNone(subscription.next(0.01))
        self.assertEqual(positions, [{}, {"default": [1, 2]}])

    def test_a_live_one_says_that_it_was_away(self) -> None:
        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(fake.delivered(fake.NOT_LOGGED))

        with FakeEngine(script, script) as engine, Client(port=engine.port) as client:
            with client.subscribe("a/#") as subscription:
                first, notice, second = self.take(subscription, 3)
        self.assertEqual((notice, offsets([first, second])), (Reconnected(truncated=False), [None, None]))

    def test_done_reaches_the_engine_while_nobody_reads(self) -> None:
        def script(peer: Peer) -> None:
            self.assertEqual(peer.grant()["durable"], "d")
            peer.send(*(fake.delivered(offset) for offset in range(3)))
            self.assertEqual(peer.read_done(), [0, 1, 2])
            peer.send(fake.delivered(3))
            self.assertEqual(peer.read_done(), [3])
            peer.wait_for_end()

        with FakeEngine(script) as engine, Client(port=engine.port) as client:
            with client.subscribe("a/#", durable="d") as subscription:
                events = [item for item in self.take(subscription, 3) if isinstance(item, Event)]
                subscription.done(*events)
                last = self.take(subscription, 1)[0]
                assert isinstance(last, Event)
                subscription.done(last)

    def test_the_last_done_arrives_though_the_subscription_is_not_used_again(self) -> None:
        arrived = threading.Event()
        first, last = range(0, 20), range(20, 40)

        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(*(fake.delivered(offset) for offset in range(50)))
            told: list[int] = []
            while len(told) < len(first):
                told += peer.read_done()
            arrived.set()
            while len(told) < len(first) + len(last):
                told += peer.read_done()
            self.assertEqual(told, [*first, *last])
            peer.wait_for_end()

        with FakeEngine(script) as engine, Client(port=engine.port) as client:
            with client.subscribe("a/#", durable="d") as subscription:
                events = [item for item in self.take(subscription, 50) if isinstance(item, Event)]
                for number in first:
                    subscription.done(events[number])
                self.assertTrue(arrived.wait(fake.PATIENCE))
                for number in last:
                    subscription.done(events[number])

    def test_events_are_done_though_no_thread_can_be_started(self) -> None:
        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(*(fake.delivered(offset) for offset in range(20)))
            told: list[int] = []
            while len(told) < 20:
                told += peer.read_done()
            peer.wait_for_end()

        with FakeEngine(script) as engine, Client(port=engine.port) as client:
            with client.subscribe("a/#", durable="d") as subscription:
                events = [item for item in self.take(subscription, 20) if isinstance(item, Event)]
                with mock.patch("_thread.start_new_thread", side_effect=RuntimeError("can't start new thread")):
                    for event in events:
                        subscription.done(event)

    def test_closing_it_ends_an_iteration_in_another_thread(self) -> None:
        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(fake.delivered(0))
            peer.wait_for_end()

        with FakeEngine(script) as engine:
            subscription = Client(port=engine.port).subscribe("a/#")
            taken: list[Item] = []
            has_one = threading.Event()

            def read() -> None:
                for item in subscription:
                    taken.append(item)
                    has_one.set()

            reading = threading.Thread(target=read)
            reading.start()
            self.assertTrue(has_one.wait(fake.PATIENCE))
            subscription.close()
            reading.join(fake.PATIENCE)
            self.assertFalse(reading.is_alive())
        self.assertEqual(offsets(taken), [0])
        self.assertEqual(list(subscription), [])

    def test_refusals_and_strangers_are_errors_at_once(self) -> None:
        def refuse(peer: Peer) -> None:
            peer.greet()
            peer.asked()
            peer.send(fake.control("$esc/error", code="no_log", message="no directory", sub=1, fatal=False))
            peer.wait_for_end()

        with FakeEngine(refuse) as engine, self.assertRaises(SubscriptionRefused) as caught:
            Client(port=engine.port).subscribe("a", start="earliest")
        self.assertIn("storage.directory", str(caught.exception))

        def speak_http(peer: Peer) -> None:
            peer.send(b"HTTP/1.1 400 Bad Request\r\n")
            peer.wait_for_end()

        with FakeEngine(speak_http) as engine:
            with self.assertRaises(ProtocolError):
                Client(port=engine.port).subscribe("a")

    def test_without_an_engine_it_gives_up(self) -> None:
        with self.assertRaises(Unreachable):
            Client(port=reserved_port(), give_up_after=0.2).subscribe("a")


class Asyncio(unittest.TestCase):
    """The same with the driver that differs."""

    def run_with(self, engine: FakeEngine, work: Callable[[AsyncClient], Awaitable[None]]) -> None:
        async def run() -> None:
            async with AsyncClient(port=engine.port, give_up_after=fake.PATIENCE) as client:
                await work(client)

        asyncio.run(asyncio.wait_for(run(), fake.PATIENCE))

    async def take(self, subscription: AsyncSubscription, count: int) -> list[Item]:
        return [await subscription.__anext__() for _ in range(count)]

    def test_a_durable_one_goes_on_where_the_engine_says(self) -> None:
        def first(peer: Peer) -> None:
            peer.grant()
            peer.send(fake.delivered(0), fake.delivered(1))
            self.assertEqual(peer.read_done(), [0])

        def busy(peer: Peer) -> None:
            peer.greet()
            peer.asked()
            peer.send(fake.control("$esc/error", code="durable_in_use", message="so it is", sub=1, fatal=False))
            peer.wait_for_end()

        def last(peer: Peer) -> None:
            self.assertEqual(peer.grant()["start"], "earliest")
            peer.send(fake.delivered(0, count=2), fake.delivered(1, count=2))
            self.assertEqual(peer.read_done(), [0])
            peer.wait_for_end()

        async def work(client: AsyncClient) -> None:
            async with await client.subscribe("a/#", start="earliest", durable="d") as subscription:
                items = await self.take(subscription, 2)
                assert isinstance(items[0], Event)
                subscription.done(items[0])
                (again,) = await self.take(subscription, 1)
                assert isinstance(again, Event)
                self.assertEqual((again.offset, again.delivery), (1, 2))

        with FakeEngine(first, busy, last) as engine:
            self.run_with(engine, work)

    def test_all_that_is_done_arrives_though_the_subscription_is_closed_at_once(self) -> None:
        told: list[int] = []

        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(*(fake.delivered(offset) for offset in range(50)))
            while len(told) < 50:
                told.extend(peer.read_done())
            peer.wait_for_end()

        async def work(client: AsyncClient) -> None:
            async with await client.subscribe("a/#", durable="d") as subscription:
                for item in await self.take(subscription, 50):
                    assert isinstance(item, Event)
                    subscription.done(item)

        with FakeEngine(script) as engine:
            self.run_with(engine, work)
        self.assertEqual(told, list(range(50)))
        told.clear()
        with FakeEngine(script) as engine:
            with Client(port=engine.port).subscribe("a/#", durable="d") as subscription:
                for _ in range(50):
                    item = next(subscription)
                    assert isinstance(item, Event)
                    subscription.done(item)
        self.assertEqual(told, list(range(50)))

    def test_waiting_for_an_item_can_be_cut_short(self) -> None:
        def script(peer: Peer) -> None:
            peer.grant()
            peer.send(fake.delivered(0)[:9])
            topic, _, _ = peer.read()
            self.assertEqual(topic, "$esc/done")
            peer.send(fake.delivered(0)[9:])
            peer.wait_for_end()

        async def work(client: AsyncClient) -> None:
            async with await client.subscribe("a/#", group="g") as subscription:
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(subscription.__anext__(), 0.05)
                subscription.done(EARLIER)
                self.assertEqual(offsets(await self.take(subscription, 1)), [0])

        with FakeEngine(script) as engine:
            self.run_with(engine, work)

    def test_closing_it_ends_an_iteration_in_another_task(self) -> None:
        async def work(client: AsyncClient) -> None:
            subscription = await client.subscribe("a/#")

            async def read() -> int:
                return len([item async for item in subscription])

            reading = asyncio.create_task(read())
            await asyncio.sleep(0.05)
            await subscription.close()
            self.assertEqual(await reading, 0)

        def script(peer: Peer) -> None:
            peer.grant()
            peer.wait_for_end()

        with FakeEngine(script) as engine:
            self.run_with(engine, work)

    def test_without_an_engine_it_gives_up(self) -> None:
        async def run() -> None:
            with self.assertRaises(Unreachable):
                await AsyncClient(port=reserved_port(), give_up_after=0.2).subscribe("a")

        asyncio.run(run())


class Polling(unittest.TestCase):
    def test_a_timeout_of_0_reads_what_has_arrived(self) -> None:
        is_subscribed = threading.Event()

        def script(peer: Peer) -> None:
            peer.grant()
            is_subscribed.wait(fake.PATIENCE)
            peer.send(fake.delivered(0))
            peer.wait_for_end()

        with FakeEngine(script) as engine, Client(port=engine.port).subscribe("#", group="g") as subscription:
            self.assertIsNone(subscription.next(0))
            is_subscribed.set()
            deadline = time.monotonic() + fake.PATIENCE
            while subscription.next(0) is None:
                self.assertLess(time.monotonic(), deadline)
                time.sleep(0.001)

    def test_a_task_may_poll_and_acknowledge_while_another_one_closes(self) -> None:
        is_checked = threading.Event()

        def script(peer: Peer) -> None:
            peer.greet()
            peer.send(fake.grant(peer.asked()), fake.delivered(0), fake.delivered(1))
            is_checked.wait(fake.PATIENCE)
            peer.wait_for_end()

        async def run(port: int) -> None:
            subscription = await AsyncClient(port=port).subscribe("#", group="g")
            event = await anext(subscription)
            closing = asyncio.create_task(subscription.close())
            try:
                await subscription._poll()
                subscription.done(event)
            finally:
                is_checked.set()
            await closing
            self.assertIsNone(await anext(subscription, None))

        with FakeEngine(script) as engine:
            asyncio.run(run(engine.port))

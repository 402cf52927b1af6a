"""Clients with several addresses, against engines that go silent, have no leader, or keep other logs."""

import asyncio
import json
import threading
import unittest
from typing import Any
from unittest import mock

from eventstream import AsyncClient, Client, Event, Reconnected, Status, heartbeat, wire
from eventstream.subscribing import Request, Subscribing

from . import fake
from .fake import PATIENCE, FakeEngine, Peer, Script

ALIVE = fake.control("$esc/heartbeat")
UNAVAILABLE = fake.control("$esc/heartbeat", unavailable=True)


def greeting(log: str = "a") -> bytes:
    return fake.greeting(log=log)


def grant(position: list[int] | None = None) -> bytes:
    streams = [{"name": "r", "replicated": True, "position": position}, {"name": "default"}]
    return fake.control("$esc/ok", sub=1, replicated=True, streams=streams)


def negotiate(peer: Peer, first_heartbeat: bytes = ALIVE) -> None:
    assert peer.read()[0] == "$esc/hello"
    peer.send(greeting())
    assert json.loads(peer.read()[1])["features"] == ["heartbeat"]
    peer.send(greeting(), first_heartbeat)


def twice(engine: FakeEngine) -> str:
    return f"127.0.0.1:{engine.port},127.0.0.1:{engine.port}"


def gets_no_event(peer: Peer) -> None:
    try:
        raise AssertionError(peer.read())
    except (EOFError, ConnectionError):
        pass


class Sockets(unittest.TestCase):
    def setUp(self) -> None:
        """A connection counts as silent only once `self.silence` is set, so that a stall causes no failover."""
        self.silence = threading.Event()
        check = heartbeat.Heartbeats.check

        def check_if_silent(heartbeats: heartbeat.Heartbeats, _: float) -> None:
            if self.silence.is_set():
                self.silence.clear()
                check(heartbeats, 6.0)

        self.enterContext(mock.patch.object(heartbeat.Heartbeats, "check", check_if_silent))

    def publishing(self) -> list[Script]:
        def freezes(peer: Peer) -> None:
            negotiate(peer)
            peer.read()
            self.silence.set()
            peer.wait_for_end()

        def is_paused(peer: Peer) -> None:
            peer.read()
            self.silence.set()
            gets_no_event(peer)

        def loses_its_leader(peer: Peer) -> None:
            negotiate(peer)
            peer.read()
            peer.send(UNAVAILABLE * 3)
            peer.wait_for_end()

        def has_no_leader(peer: Peer) -> None:
            negotiate(peer, UNAVAILABLE)
            gets_no_event(peer)

        def serves(peer: Peer) -> None:
            negotiate(peer)
            peer.send(fake.ack((1, 1, 0, peer.read()[2])))
            peer.wait_for_end()

        return [freezes, is_paused, loses_its_leader, has_no_leader, serves]

    def subscribing(self) -> list[Script]:
        def freezes(peer: Peer) -> None:
            negotiate(peer)
            peer.asked()
            peer.send(grant(), fake.delivered(0))
            peer.wait_for_end()

        def serves(peer: Peer) -> None:
            negotiate(peer)
            assert peer.asked()["resume"] == {"r": [1, 1]}
            peer.send(grant([1, 1]), fake.delivered(1))
            peer.wait_for_end()

        return [freezes, serves]

    def test_a_publisher_finds_the_node_that_serves(self) -> None:
        with FakeEngine(*self.publishing()) as engine, Client(twice(engine), give_up_after=0.2) as client:
            self.assertEqual(client.publish("t", b"x").result(PATIENCE).status, Status.DURABLE)

    def test_a_reader_leaves_a_silent_node(self) -> None:
        with FakeEngine(*self.subscribing()) as engine, Client(twice(engine)).subscribe("#", start="earliest") as items:
            first = items.next(PATIENCE)
            self.silence.set()
            self.assertEqual([getattr(item, "offset", None) for item in (first, items.next(PATIENCE))], [0, 1])

    def test_asyncio_does_the_same(self) -> None:
        async def publish(addresses: str) -> None:
            async with AsyncClient(addresses, give_up_after=0.2) as client:
                self.assertEqual((await (await client.publish("t", b"x"))).status, Status.DURABLE)

        async def read(addresses: str) -> None:
            async with await AsyncClient(addresses).subscribe("#", start="earliest") as items:
                first = await anext(items)
                self.silence.set()
                self.assertEqual([getattr(item, "offset", None) for item in (first, await anext(items))], [0, 1])

        for scripts, work in (self.publishing(), publish), (self.subscribing(), read):
            with FakeEngine(*scripts) as engine:
                asyncio.run(asyncio.wait_for(work(twice(engine)), PATIENCE))


class Positions(unittest.TestCase):
    def reconnect(self, *received: bytes) -> dict[str, Any]:
        self.state.connection_lost()
        self.state.connection_made()
        self.state.receive(b"".join(received))
        request: dict[str, Any] = json.loads(wire.Decoder().feed(self.state.take_output())[-1].payload)
        return request

    def test_a_done_position_suppresses_redelivery_only_in_its_own_log(self) -> None:
        self.state = Subscribing(Request("#", group="billing"))
        for log, offsets in ("a", [0]), ("a", []), ("b", [0]):
            self.reconnect(greeting(log), fake.control("$esc/ok", sub=1))
            self.state.receive(fake.delivered(0))
            self.assertEqual([event.offset for event in self.state.items], offsets)
            self.state.done(list(self.state.items))
            self.state.items.clear()

    def test_an_outcome_applies_only_to_the_log_of_its_event(self) -> None:
        self.state = Subscribing(Request("#", group="billing"))
        events = []
        for log in "ab":
            self.reconnect(greeting(log), fake.control("$esc/ok", sub=1), fake.delivered(0))
            events.append(self.state.items.pop())
        for event, frame_count in zip(events, (0, 3), strict=True):
            self.state.working([event])
            self.state.done([event])
            self.state.reject(event, "late")
            self.assertEqual(len(wire.Decoder().feed(self.state.take_output())), frame_count)

    def test_a_position_is_sent_only_to_nodes_that_have_its_stream(self) -> None:
        self.state = Subscribing(Request("#", start="earliest"))
        local = bytearray(fake.delivered(2))
        local[4 + 3 + 24 + 7] = 1
        self.assertEqual(self.reconnect(greeting("a"), grant(), fake.delivered(7), bytes(local))["resume"], {})
        self.assertEqual(self.reconnect(greeting("b"), grant([1, 8]))["resume"], {"r": [1, 8]})
        seen = [item.node if isinstance(item, Event) else item for item in self.state.items]
        self.assertEqual(seen, [0, 0, Reconnected(truncated=False)])
        self.state.receive(fake.delivered(8))
        self.assertEqual(self.reconnect(greeting("a"))["resume"], {"r": [1, 9], "default": [1, 3]})

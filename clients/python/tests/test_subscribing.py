"""How a subscription goes on when its connection breaks."""

from __future__ import annotations

import json
import unittest
from typing import Any, Optional

from eventstream import wire
from eventstream.errors import ConnectionBroken, ProtocolError, SubscriptionRefused, Unsupported, UsageError
from eventstream.subscribing import Request, Subscribing
from eventstream.types import Dropped, Event, EventClass, FromTime, Gap, Item, Position, Reconnected

from . import fake

GREETING = fake.greeting()
GRANT = fake.control("$esc/ok", sub=1)


def refusal(code: str, **more: Any) -> bytes:
    return fake.control("$esc/error", code=code, message="why", at_byte=0, sub=1, fatal=False, **more)


class Core(unittest.TestCase):
    def begin(self, **request: Any) -> dict[str, Any]:
        """A granted subscription; returns what was asked."""
        self.state = Subscribing(Request("a/#", **request))
        return self.connect()

    def connect(self, *answers: bytes) -> dict[str, Any]:
        self.state.connection_made()
        self.state.receive(GREETING)
        hello, _, asked = wire.Decoder().feed(self.state.take_output())
        self.assertEqual((hello.topic, asked.topic), ("$esc/hello", "$esc/subscribe"))
        request: dict[str, Any] = json.loads(asked.payload)
        self.state.receive(b"".join(answers) or fake.grant(request))
        return request

    def items(self) -> list[Item]:
        items = list(self.state.items)
        self.state.items.clear()
        return items

    def offsets(self) -> list[Optional[int]]:
        items = self.items()
        return [item.offset for item in items if isinstance(item, Event)]

    def done(self) -> list[bytes]:
        """Offsets of which the engine is told, each as it is on the wire."""
        payloads = [frame.payload[4:] for frame in wire.Decoder().feed(self.state.take_output())]
        return [payload[at : at + 8] for payload in payloads for at in range(0, len(payload), 8)]


class Requests(Core):
    def test_what_is_asked_is_what_was_given(self) -> None:
        self.assertEqual(self.begin(), {"sub": 1, "filter": "a/#", "start": "live"})
        self.assertTrue(self.state.is_granted)
        asked = self.begin(
            classes=[EventClass.BATCH, EventClass.REALTIME],
            start=FromTime(5),
            group="g",
            key="topic",
            max_in_flight=3,
            ack_wait_ms=100,
            max_deliveries=2,
            slow="disconnect",
        )
        expected = {"classes": ["batch", "realtime"], "start": {"time_ns": 5}, "group": "g", "key": "topic"}
        self.assertEqual({key: asked[key] for key in expected}, expected)
        self.assertEqual([asked[key] for key in ("max_in_flight", "ack_wait_ms", "max_deliveries")], [3, 100, 2])
        self.assertEqual(asked["slow"], "disconnect")

    def test_contradictions_are_refused_here(self) -> None:
        wrong: list[dict[str, Any]] = [
            {"durable": "a", "group": "b"},
            {"durable": "no space"},
            {"group": "x" * 65},
            {"durable": ".hidden"},
            {"key": "topic"},
            {"durable": "d", "key": "topic"},
            {"durable": "d", "ack_wait_ms": 100},
            {"max_deliveries": 3},
            {"max_in_flight": 3},
            {"start": "early"},
            {"take_over": True},
            {"group": "g", "take_over": True},
            {"start": Position(1, 2, "orders"), "stream": "default"},
        ]
        for request in wrong:
            with self.subTest(request), self.assertRaises(UsageError):
                Request("a", **request)

    def test_a_refusal_has_the_engines_code_and_position(self) -> None:
        self.state = Subscribing(Request("a", start=Position(3, 9)))
        with self.assertRaises(SubscriptionRefused) as caught:
            self.connect(refusal("truncated", first_valid={"epoch": 2, "offset": 8}))
        self.assertEqual((caught.exception.code, caught.exception.first_valid), ("truncated", (2, 8)))
        self.assertIn("first_valid", str(caught.exception))
        for code in ("durable_in_use", "no_log", "unheard_of"):
            with self.assertRaises(SubscriptionRefused):
                self.connect(refusal(code))


class Live(Core):
    def test_it_goes_on_live_and_says_so(self) -> None:
        self.begin()
        dropped_four = fake.control("$esc/dropped", sub=1, count=4)
        self.state.receive(fake.delivered(fake.NOT_LOGGED, b"1", epoch=0) + dropped_four)
        self.state.connection_lost()
        self.assertEqual(self.connect()["start"], "live")
        self.state.receive(fake.delivered(7, b"2"))
        first, dropped, notice, second = self.items()
        assert isinstance(first, Event) and isinstance(second, Event)
        self.assertEqual((first.payload, first.offset, second.payload, second.offset), (b"1", None, b"2", 7))
        self.assertEqual((dropped, notice), (Dropped(4), Reconnected(truncated=False)))

    def test_nothing_in_it_is_done(self) -> None:
        self.begin()
        with self.assertRaises(UsageError):
            self.state.done([])

    def test_errors_afterwards_end_the_connection_or_the_subscription(self) -> None:
        self.begin()
        with self.assertRaises(ConnectionBroken):
            self.state.receive(fake.control("$esc/error", code="slow_subscriber", message="slow", fatal=True))
        nothing_of_ours = fake.ack((1, 0, 0, bytes(16)))
        for wrong in (refusal("no_such_sub"), GRANT, fake.control("$esc/dropped", sub=1), nothing_of_ours):
            self.begin()
            with self.assertRaises(ProtocolError):
                self.state.receive(wrong)


class Logged(Core):
    def test_it_goes_on_behind_the_last_event(self) -> None:
        for start in ("earliest", "latest", FromTime(1), Position(1, 4, "default")):
            self.begin(start=start)
            self.state.receive(fake.delivered(4) + fake.delivered(6))
            self.state.connection_lost()
            self.assertEqual(self.connect()["resume"], {"default": [1, 7]})
            self.state.receive(fake.delivered(7) + fake.delivered(9, epoch=2))
            self.assertEqual(self.offsets(), [4, 6, 7, 9])
            self.state.connection_lost()
            self.assertEqual(self.connect()["resume"], {"default": [2, 10]})
            self.assertEqual(self.items(), [])

    def test_before_the_first_event_it_begins_where_it_was_to_begin(self) -> None:
        self.begin(start="latest")
        self.state.connection_lost()
        self.assertEqual(self.connect()["start"], "latest")
        self.assertEqual(self.items(), [])

    def test_it_goes_on_behind_a_gap(self) -> None:
        self.begin(start="earliest")
        gap = {"stream": "default", "epoch": 1, "from": 3, "to": 8, "count": 5}
        self.state.receive(fake.delivered(2) + fake.control("$esc/gap", sub=1, **gap))
        self.state.connection_lost()
        self.assertEqual(self.connect()["resume"], {"default": [1, 8]})
        self.assertEqual(self.items()[1:], [Gap("default", 1, 3, 8, 5)])

    def test_what_was_cut_off_the_log_is_told(self) -> None:
        self.begin(start="earliest")
        self.state.receive(fake.delivered(5))
        self.state.connection_lost()
        streams = [{"name": "default", "position": [2, 5], "truncated": True}]
        self.connect(fake.control("$esc/ok", sub=1, streams=streams), fake.delivered(5, b"new", epoch=2))
        _, notice, event = self.items()
        assert isinstance(event, Event)
        self.assertEqual((notice, event.payload), (Reconnected(truncated=True), b"new"))


class Durable(Core):
    def test_what_was_not_done_comes_again_and_what_was_done_does_not(self) -> None:
        for name in ({"durable": "d"}, {"group": "g"}):
            self.begin(start="earliest", **name)
            self.state.receive(b"".join(fake.delivered(offset) for offset in range(4)))
            first, second = self.state.items.popleft(), self.state.items.popleft()
            assert isinstance(first, Event) and isinstance(second, Event)
            self.state.done([first])
            self.assertEqual(self.done(), [bytes(8)])
            self.state.connection_lost()
            self.assertEqual(self.items(), [])
            self.state.done([second])
            self.assertEqual(self.state.take_output(), b"")
            self.assertEqual(self.connect()["start"], "earliest")
            self.state.receive(b"".join(fake.delivered(offset, count=2) for offset in range(4)))
            # What the engine had not heard of is told again.
            self.assertEqual(self.done(), [bytes(8), bytes(7) + b"\1"])
            self.assertEqual(self.offsets(), [2, 3])

    def test_the_engine_is_told_of_many_at_once(self) -> None:
        self.begin(durable="d")
        self.state.receive(b"".join(fake.delivered(offset) for offset in range(250)))
        for item in self.items():
            assert isinstance(item, Event)
            self.state.done([item])
        frames = wire.Decoder().feed(self.state.take_output())
        self.assertEqual([len(frame.payload) for frame in frames], [4 + 8 * 100, 4 + 8 * 100, 4 + 8 * 50])
        self.assertEqual(self.state.take_output(), b"")

    def test_the_same_offset_of_another_topic_is_another_record(self) -> None:
        self.begin(durable="d")
        self.state.receive(fake.delivered(1))
        first = self.state.items.popleft()
        assert isinstance(first, Event)
        self.state.done([first])
        self.state.receive(fake.delivered(1, topic=b"a/other") + fake.delivered(1, epoch=2))
        self.assertEqual(self.offsets(), [1, 1])

    def test_no_more_is_remembered_than_can_be_under_way(self) -> None:
        self.begin(durable="d", max_in_flight=2)
        self.state.receive(b"".join(fake.delivered(offset) for offset in range(3)))
        self.state.done([item for item in self.items() if isinstance(item, Event)])
        self.state.receive(b"".join(fake.delivered(offset) for offset in range(3)))
        self.assertEqual(self.offsets(), [0])

    def test_the_connection_that_broke_may_still_have_its_name(self) -> None:
        self.begin(durable="d")
        self.state.connection_lost()
        with self.assertRaises(ConnectionBroken):
            self.connect(refusal("durable_in_use"))
        self.state.connection_lost()
        self.connect()
        self.assertTrue(self.state.is_granted)


class Features(Core):
    def greeted(self, greeting: bytes, **request: Any) -> list[wire.Received]:
        """What a client says before the greeting, and after it."""
        self.state = Subscribing(Request("a/#", **request))
        self.state.connection_made()
        before = self.state.take_output()
        self.state.receive(greeting)
        return wire.Decoder().feed(before + self.state.take_output())

    def test_notices_that_are_not_known_are_passed_over(self) -> None:
        self.begin(durable="d")
        unknown = fake.control("$esc/news", sub=1, more=[2]) + fake.frame(b"$esc/raw", b"\xff")
        self.state.receive(unknown + fake.delivered(1))
        self.assertEqual(self.offsets(), [1])
        with self.assertRaises(ProtocolError):
            self.state.receive(fake.frame(b"a/b", b"no notice, and not delivered"))

    def test_a_durable_one_announces_that_it_understands_takeovers(self) -> None:
        frames = self.greeted(GREETING, durable="d")
        self.assertEqual([frame.topic for frame in frames], ["$esc/hello", "$esc/hello", "$esc/subscribe"])
        self.assertEqual(json.loads(frames[0].payload), {"version": 1, "client": "eventstream-python"})
        self.assertEqual(json.loads(frames[1].payload)["features"], ["taken_over", "heartbeat"])
        # The second greeting is answered as well, before the subscription or after it.
        self.state.receive(GREETING + GRANT + fake.delivered(1))
        self.state.receive(GREETING)
        self.assertEqual(self.offsets(), [1])

    def test_an_engine_that_lacks_a_feature_is_not_sent_a_subscription(self) -> None:
        for missing in fake.FEATURES:
            with self.assertRaisesRegex(Unsupported, f"`{missing}`"):
                self.greeted(fake.greeting(features=[name for name in fake.FEATURES if name != missing]))
            self.assertEqual(self.state.take_output(), b"")

    def test_a_filter_resumes_at_the_reported_position(self) -> None:
        self.assertEqual(self.begin(where="a > 1", start="earliest")["where"], "a > 1")
        self.state.receive(fake.control("$esc/position", sub=1, stream="default", epoch=2, offset=90))
        self.state.connection_lost()
        self.assertEqual(self.connect()["resume"], {"default": [2, 90]})

    def test_a_name_is_taken_over_by_the_first_connection_only(self) -> None:
        frames = self.greeted(GREETING, durable="d", take_over=True)
        self.assertEqual([frame.topic for frame in frames], ["$esc/hello", "$esc/hello", "$esc/subscribe"])
        self.assertIs(json.loads(frames[2].payload)["take_over"], True)
        self.state.receive(GRANT)
        self.state.connection_lost()
        self.assertNotIn("take_over", self.connect())
        with self.assertRaises(SubscriptionRefused) as caught:
            self.state.receive(fake.control("$esc/taken_over", sub=1, name="d"))
        self.assertEqual(caught.exception.code, "taken_over")

    def test_a_rejection_is_told_again_and_the_event_is_not_handed_out(self) -> None:
        self.greeted(GREETING, group="g")
        self.state.receive(GRANT + fake.delivered(1) + fake.delivered(2))
        first, second = self.state.items.popleft(), self.state.items.popleft()
        assert isinstance(first, Event) and isinstance(second, Event)
        self.state.working([second])
        self.state.reject(first, "no card")
        frames = wire.Decoder().feed(self.state.take_output())
        self.assertEqual([frame.topic for frame in frames], ["$esc/working", "$esc/reject"])
        self.assertEqual(json.loads(frames[0].payload), {"sub": 1, "offset": 2})
        self.assertEqual(json.loads(frames[1].payload), {"sub": 1, "offset": 1, "reason": "no card"})
        self.state.connection_lost()
        self.state.working([second])
        self.connect(GRANT, fake.delivered(1, count=2), fake.delivered(2, count=2))
        (again,) = wire.Decoder().feed(self.state.take_output())
        self.assertEqual((again.topic, self.offsets()), ("$esc/reject", [2]))

    def test_the_answer_names_the_stream_and_those_left_out(self) -> None:
        self.begin(durable="d", stream="orders")
        self.assertEqual((self.state.stream, self.state.left_out), (None, ()))
        self.state.connection_lost()
        self.connect(fake.control("$esc/ok", sub=1, stream="default", left_out=["orders"]))
        self.assertEqual((self.state.stream, self.state.left_out), ("default", ("orders",)))

    def test_one_stream_read_live_goes_on_by_position(self) -> None:
        self.assertEqual(self.begin(stream="orders")["stream"], "orders")
        self.state.connection_lost()
        self.assertEqual(self.connect()["start"], "live")
        self.state.receive(fake.delivered(7))
        self.state.connection_lost()
        self.assertEqual(self.connect()["resume"], {"orders": [1, 8]})
        notice, event = self.items()
        self.assertEqual(notice, Reconnected(truncated=False))

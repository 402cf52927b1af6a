"""Lost events are sent again, and a program learns of each failure, whether or not it looks at its futures."""

import asyncio
import contextlib
import logging
import unittest
from unittest import mock

from eventstream import AsyncClient, Client, EventLost, EventStreamError, PublishRefused, Status, failures

from . import fake
from .engine import Engine, needs_engine
from .fake import PATIENCE, FakeEngine

# From "Acknowledgements" in docs/internals/protocol.md.
DURABLE, LOST = 1, 5
FORGOTTEN, LOG_DISK = 3, 6
TOO_LONG = "t" * 300


def setUpModule():
    unittest.enterModuleContext(mock.patch.object(logging.getLogger("eventstream"), "disabled", True))


def acknowledging(*answers, ids):
    def script(peer):
        peer.greet()
        for ordinal, (status, reason) in enumerate(answers):
            topic, _, event_id = peer.read_request()
            ids.append((topic, event_id))
            peer.send(fake.ack((status, reason, ordinal, event_id)))
        if status == DURABLE:
            peer.wait_for_end()

    return script


class Lost(unittest.TestCase):
    def test_it_is_resent_with_its_id_also_over_a_new_connection(self):
        ids = []
        first = acknowledging((LOST, LOG_DISK), (LOST, FORGOTTEN), ids=ids)
        with FakeEngine(first, acknowledging((DURABLE, 0), ids=ids)) as engine, Client(port=engine.port) as client:
            future = client.publish("t", b"x")
        self.assertEqual((future.result().status, client.late_resends), (Status.DURABLE, 1))
        self.assertEqual(ids, [("t", future.result().event_id)] * 3)

    def test_it_fails_after_give_up_after(self):
        def script(peer):
            acknowledging((LOST, LOG_DISK), ids=[])(peer)
            peer.wait_for_end()

        with FakeEngine(script) as engine, self.assertRaisesRegex(EventLost, "log_disk"):
            with Client(port=engine.port, give_up_after=0) as client:
                client.publish("t", b"x")


class Unseen(unittest.TestCase):
    def test_an_unexpected_error_fails_the_events(self):
        with self.assertRaisesRegex(EventStreamError, "cannot publish"), Client("a..b") as client:
            client.publish("t", b"x")

    def test_very_many_are_counted_in_bounded_memory(self):
        with mock.patch.object(failures, "_KEPT_MAX", 8):
            for number in range(100):
                failures.add(self, [failures.Failure(EventLost("log_disk"), lambda number=number: number % 2 == 0)])
                self.assertLess(len(failures._by_owner.get(self, ())), 16)
        error = failures.take(self)
        self.assertEqual((error.reason, error.__notes__), ("log_disk", ["failed events: 50"]))

    @needs_engine
    def test_flush_and_close_raise_them_once(self):
        async def use_asyncio(port):
            client = AsyncClient(port=port)
            seen = await client.publish(TOO_LONG, b"")
            with contextlib.suppress(PublishRefused):
                await seen
            await client.flush()
            with self.assertRaises(PublishRefused):
                async with client:
                    (await client.publish(TOO_LONG, b"")).cancel()
            await client.close()

        with Engine() as engine:
            client = Client(port=engine.port)
            for finish in client.flush, client.close:
                futures = [client.publish(topic, b"") for topic in (TOO_LONG, "t", TOO_LONG)]
                self.assertIsInstance(futures[0].exception(PATIENCE), PublishRefused)
                with self.assertRaises(PublishRefused) as caught:
                    finish()
                self.assertEqual(caught.exception.__notes__, ["failed events: 1"])
                finish()
            with self.assertRaises(KeyError) as caught, Client(port=engine.port) as client:
                client.publish(TOO_LONG, b"")
                raise KeyError
            self.assertIn("the engine refused this event", caught.exception.__notes__[0])
            asyncio.run(use_asyncio(engine.port))

"""Clients with tokens: with engines that ask for one, that do not, and that refuse."""

from __future__ import annotations

import asyncio
import json
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any, Optional

from eventstream import (
    AccessRefused,
    AsyncClient,
    Client,
    Closed,
    Event,
    PublishRefused,
    Status,
    SubscriptionRefused,
    UsageError,
)

from . import fake
from .engine import BINARY, PATIENCE, Engine, needs_engine
from .fake import FakeEngine, Peer, control


def authenticated(peer: Peer, asks: bool) -> None:
    """Greets a client with the token `secret`."""
    topic, _, _ = peer.read()
    assert topic == "$esc/hello", topic
    if not asks:
        peer.send(fake.greeting())
        return
    peer.send(control("$esc/ok", version=1, features=["auth"]))
    topic, payload, _ = peer.read()
    assert (topic, json.loads(payload)) == ("$esc/auth", {"token": "secret"}), topic
    peer.send(fake.greeting(features=[*fake.FEATURES, "auth"]))


class Tokens(unittest.TestCase):
    """With an engine that does what the test says."""

    def test_a_token_goes_before_everything_else_where_the_engine_asks(self) -> None:
        def publishing(asks: bool) -> fake.Script:
            def script(peer: Peer) -> None:
                authenticated(peer, asks)
                for ordinal in range(3):
                    topic, payload, event_id = peer.read_request()
                    assert (topic, payload) == ("a", b"%d" % ordinal), topic
                    peer.send(fake.ack((1, 0, ordinal, event_id)))
                peer.wait_for_end()

            return script

        def subscribing(asks: bool) -> fake.Script:
            def script(peer: Peer) -> None:
                authenticated(peer, asks)
                peer.send(control("$esc/ok", sub=peer.asked()["sub"]), fake.delivered(1))
                peer.wait_for_end()

            return script

        async def over_asyncio(port: int) -> None:
            async with AsyncClient(port=port, token="secret") as client:
                futures = [await client.publish("a", b"%d" % n) for n in range(3)]
                self.assertEqual({(await future).status for future in futures}, {Status.DURABLE})
            async with await client.subscribe("#") as events:
                self.assertIsInstance(await events.__anext__(), Event)

        for asks in (True, False):
            with self.subTest(asks=asks):
                scripts = [publishing(asks), subscribing(asks)] * 2
                with FakeEngine(*scripts) as engine:
                    with Client(port=engine.port, token="secret") as client:
                        futures = [client.publish("a", b"%d" % n) for n in range(3)]
                        self.assertEqual({future.result(PATIENCE).status for future in futures}, {Status.DURABLE})
                    with client.subscribe("#") as events:
                        self.assertIsInstance(next(events), Event)
                    asyncio.run(asyncio.wait_for(over_asyncio(engine.port), PATIENCE))

    def test_a_file_is_read_as_editors_save_it(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "token"
            file.write_bytes(b"\xef\xbb\xbfsecret\r\n\r\n")
            with FakeEngine(lambda peer: authenticated(peer, asks=True)) as engine:
                client = Client(port=engine.port, token=file)
                client.publish("a", b"")
            self.assertRaises(Closed, client.close, 0)
            for wrong in (Path(folder) / "none", " "):
                with self.assertRaises(UsageError):
                    Client(token=wrong)


@needs_engine
class WithAnEngine(unittest.TestCase):
    engine: Engine
    token: str

    @classmethod
    def setUpClass(cls) -> None:
        assert BINARY is not None
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        users = Path(folder.name) / "users.yaml"
        rights = ["--publish", "own/#", "--subscribe", "own/#"]
        command = [BINARY, "user", "add", "one", "--file", str(users), *rights]
        cls.token = subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()
        cls.engine = Engine(f"access: {{users_file: {users}}}\n").start()
        cls.addClassCleanup(cls.engine.__exit__)
        cls.addClassCleanup(cls.engine.drain)

    def client(self, token: Optional[str]) -> Client:
        client = Client(port=self.engine.port, token=token)
        self.addCleanup(client.close)
        return client

    def test_a_user_has_its_rights_and_no_more(self) -> None:
        client = self.client(self.token)
        with client.subscribe("own/+") as events:
            allowed, refused = client.publish("own/a", b"1"), client.publish("other", b"2")
            self.assertEqual(allowed.result(PATIENCE).status, Status.DURABLE)
            self.assertRaisesRegex(PublishRefused, "not_allowed", refused.result, PATIENCE)
            event: Any = next(events)
            self.assertEqual(event.topic, "own/a")
        with self.assertRaisesRegex(SubscriptionRefused, "not_allowed.*own/#"):
            client.subscribe("#")

    def test_others_are_refused_and_told_why(self) -> None:
        for token, code in ((None, "auth_required"), ("esc_wrong", "auth_failed")):
            with self.subTest(code):
                client = self.client(token)
                with self.assertRaisesRegex(AccessRefused, code):
                    client.publish("own/a", b"").result(PATIENCE)
                with self.assertRaisesRegex(AccessRefused, code):
                    client.subscribe("own/a")


if __name__ == "__main__":
    unittest.main()

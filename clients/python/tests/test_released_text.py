"""The refusals of released engines are retried only if they are temporary."""

import json
import unittest
from pathlib import Path

from eventstream.errors import ConnectionBroken, SubscriptionRefused
from eventstream.subscribing import Request, Subscribing

from . import fake

RECORDED = Path(__file__).resolve().parents[3] / "engine/common/protocol/recorded.txt"


class ReleasedText(unittest.TestCase):
    def test_only_a_leader_change_is_retried(self) -> None:
        lines = [line.split(" ", 2) for line in RECORDED.read_text().splitlines()]
        for case, error in ("leader_change", ConnectionBroken), ("other_refusal", SubscriptionRefused):
            replies = [json.loads(line[2]) for line in lines if line[0] == case]
            self.assertTrue(replies)
            for reply in replies:
                state = Subscribing(Request("a/#"))
                state.connection_made()
                state.receive(fake.control("$esc/ok", version=1))
                with self.assertRaises(error):
                    state.receive(fake.control("$esc/error", **reply))

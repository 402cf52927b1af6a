"""A receipt is a future like any other, and costs little until it is used as one."""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
import threading
import unittest
from concurrent.futures import Future
from unittest import mock

from eventstream.errors import Closed
from eventstream.receipts import Receipt, is_seen, settle
from eventstream.types import Acknowledgement, Status

from .fake import PATIENCE

ANSWER = Acknowledgement(bytes(16), Status.DURABLE, None, False)


class Receipts(unittest.TestCase):
    def test_one_that_is_asked_late_needs_no_condition(self) -> None:
        with mock.patch("threading.Condition") as condition:
            receipt = Receipt(mock.Mock())
            self.assertFalse(receipt.done())
            settle([(receipt, ANSWER)])
            self.assertTrue(receipt.done())
            self.assertIs(receipt.result(), ANSWER)
        condition.assert_not_called()

    def test_only_a_wait_hurries_the_client(self) -> None:
        hurry = mock.Mock(side_effect=lambda: settle([(receipt, ANSWER)]))
        receipt = Receipt(hurry)
        self.assertEqual([receipt.result(PATIENCE), receipt.result(PATIENCE)], [ANSWER, ANSWER])
        hurry.assert_called_once()

    def test_it_is_running_until_it_is_settled_and_cannot_be_cancelled(self) -> None:
        receipt = Receipt(mock.Mock())
        self.assertFalse(receipt.cancel())
        self.assertEqual((receipt.running(), receipt.done(), receipt.cancelled()), (True, False, False))
        with self.assertRaises(concurrent.futures.TimeoutError):
            receipt.result(0)
        settle([(receipt, ANSWER)])
        self.assertEqual((receipt.running(), receipt.done(), receipt.cancelled()), (False, True, False))
        self.assertIsNone(receipt.exception())
        self.assertFalse(hasattr(receipt, "no_such_attribute"))

    def test_an_error_is_raised_before_and_after(self) -> None:
        early, late, error = Receipt(mock.Mock()), Receipt(mock.Mock()), Closed("closed")
        self.assertTrue(early.running())
        settle([(early, error), (late, error)])
        for receipt in (early, late):
            self.assertIs(receipt.exception(), error)
            with self.assertRaises(Closed):
                receipt.result()

    def test_threads_that_wait_are_woken(self) -> None:
        receipts = [Receipt(mock.Mock()) for _ in range(20)]
        with concurrent.futures.ThreadPoolExecutor(len(receipts)) as threads:
            results = [threads.submit(receipt.result, PATIENCE) for receipt in receipts]
            settle([(receipt, ANSWER) for receipt in receipts])
            self.assertEqual([result.result(PATIENCE) for result in results], [ANSWER] * len(receipts))

    def test_functions_for_futures_take_it(self) -> None:
        async def wrapped() -> Acknowledgement:
            receipt = Receipt(mock.Mock())
            future = asyncio.wrap_future(receipt)
            threading.Thread(target=settle, args=([(receipt, ANSWER)],)).start()
            return await asyncio.wait_for(future, PATIENCE)

        self.assertIs(asyncio.run(wrapped()), ANSWER)
        settled, waiting = Receipt(mock.Mock()), Receipt(mock.Mock())
        settle([(settled, ANSWER)])
        done, not_done = concurrent.futures.wait([settled, waiting], 0)
        self.assertEqual((done, not_done), ({settled}, {waiting}))
        settle([(waiting, ANSWER)])
        self.assertEqual(set(concurrent.futures.as_completed([settled, waiting], PATIENCE)), {settled, waiting})

    def test_functions_that_are_already_waiting_get_the_receipt(self) -> None:
        def settle_during_wait(outcome) -> Receipt:
            receipt = Receipt(mock.Mock())
            event.return_value.wait.side_effect = lambda _: settle([(receipt, outcome)])
            return receipt

        # Without a thread, `settle` notifies the waiters itself.
        with mock.patch("threading.Event") as event, mock.patch("_thread.start_new_thread", side_effect=RuntimeError):
            for outcome in ANSWER, Closed("closed"):
                receipt = settle_during_wait(outcome)
                self.assertEqual(concurrent.futures.wait([receipt]), ({receipt}, set()))
                receipt = settle_during_wait(outcome)
                self.assertEqual(list(concurrent.futures.as_completed([receipt])), [receipt])

    def test_an_error_that_is_awaited_counts_as_seen(self) -> None:
        async def wrapped() -> None:
            future = asyncio.wrap_future(receipt)
            settle([(receipt, Closed("closed"))])
            await future

        receipt = Receipt(mock.Mock())
        self.assertRaises(Closed, asyncio.run, wrapped())
        self.assertTrue(is_seen(receipt))

    def test_callbacks_run_once_and_find_the_whole_batch_settled(self) -> None:
        receipts = [Receipt(mock.Mock()) for _ in range(3)]
        seen: list[list[bool]] = []

        def look(_: Future[Acknowledgement]) -> None:
            seen.append([receipt.done() for receipt in receipts])

        receipts[0].add_done_callback(look)
        receipts[2].add_done_callback(lambda _: sys.exit())
        settle([(receipt, ANSWER) for receipt in receipts])
        self.assertEqual(seen, [[True] * 3])
        receipts[1].add_done_callback(look)
        self.assertEqual(seen, [[True] * 3] * 2)

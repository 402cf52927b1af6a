"""Searches against the real engine."""

import asyncio
import json
import unittest
from datetime import UTC, date, datetime, timedelta

from eventstream import (
    AsyncClient,
    Client,
    ConnectionBroken,
    Query,
    SearchIncomplete,
    SearchRefused,
    UsageError,
)

from .engine import Engine, needs_engine, reserved_port


@needs_engine
class SearchTest(unittest.TestCase):
    def test_events_rows_and_errors(self) -> None:
        with Engine("topics: [{name: ticks, class: realtime}]\n") as engine:
            with Client(port=engine.port) as publisher:
                for number in range(100):
                    publisher.publish("orders/new", json.dumps({"n": number, "city": "Zürich"}).encode())
                publisher.flush(60)
            # The first address has no engine.
            hosts = f"127.0.0.1:{reserved_port()}, 127.0.0.1:{engine.port}"
            client = Client(hosts)

            since = datetime(2020, 1, 1, tzinfo=UTC)
            search = client.search(Query("orders/#", since=since, where="n < 50", text="Zürich", last=2))
            self.assertEqual([json.loads(event.payload)["n"] for event in search], [48, 49])
            self.assertTrue(search.end.complete)

            query = Query("orders/#", since=timedelta(hours=1), until=date(2200, 1, 1), by="city, topic")
            self.assertEqual([(row["city"], row["topic"]) for row in client.search(query)], [("Zürich", "orders/new")])
            with self.assertRaisesRegex(UsageError, "text: a bytes"):
                client.search(Query("#", text=b"x"))

            limited = client.search(Query("orders/#", limit=3))
            self.assertEqual((len(list(limited)), limited.end.incomplete[0].reason), (3, "limit"))
            with self.assertRaisesRegex(SearchIncomplete, "`ticks` are not stored"):
                list(client.search(Query("#")))
            with self.assertRaisesRegex(SearchRefused, "where: column 4"):
                list(client.search(Query("#", where="n <")))

            async def rows() -> list:
                return [row async for row in AsyncClient(hosts).search(Query("orders/#", by="city", sum=["n"]))]

            found = [(row["city"], row["count"], row["n"]) for row in asyncio.run(rows())]
            self.assertEqual(found, [("Zürich", 100, 4950)])
            engine.drain()
            with self.assertRaises(ConnectionBroken):
                list(client.search(Query("#")))

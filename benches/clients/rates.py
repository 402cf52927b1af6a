"""Publishes or reads events with one Python client, and prints the seconds that it took.

Usage: rates.py eventstream|nats publish|read ADDRESS EVENTS WINDOW
"""

import asyncio
import sys
import time

TOPIC = "orders"
PAYLOAD = b"x" * 64


def with_eventstream(verb: str, address: str, events: int, window: int) -> float:
    from eventstream import Client, Event

    host, port = address.split(":")
    with Client(host, int(port), max_outstanding=window) as client:
        began = time.perf_counter()
        if verb == "publish":
            for _ in range(events):
                client.publish(TOPIC, PAYLOAD)
            client.flush()
        else:
            with client.subscribe(TOPIC, durable="bench", start="earliest", max_in_flight=window) as orders:
                for offset, event in zip(range(events), orders):
                    assert isinstance(event, Event) and event.offset == offset
                    orders.done(event)
        return time.perf_counter() - began


async def with_nats(verb: str, address: str, events: int, window: int) -> float:
    import nats
    from nats.js.api import ConsumerConfig

    client = await nats.connect(address)
    stream = client.jetstream(publish_async_max_pending=window)
    began = time.perf_counter()
    if verb == "publish":
        for _ in range(events):
            await stream.publish_async(TOPIC, PAYLOAD)
        await stream.publish_async_completed()
    else:
        orders = await stream.pull_subscribe(TOPIC, "bench", config=ConsumerConfig(max_ack_pending=window))
        while events:
            for message in await orders.fetch(min(events, window // 4)):
                await message.ack()
                events -= 1
    took = time.perf_counter() - began
    await client.close()
    return took


if __name__ == "__main__":
    job = (sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
    print(asyncio.run(with_nats(*job)) if sys.argv[1] == "nats" else with_eventstream(*job))

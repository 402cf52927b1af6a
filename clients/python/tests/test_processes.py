"""Programs that fork, exit early or publish unusual buffers, against the real engine."""

import array
import subprocess
import sys
import textwrap
import time
import unittest

from eventstream import Client

from .engine import Engine, needs_engine, reserved_port

TIMEOUT = 60


def run(program, port):
    prelude = f"import asyncio, multiprocessing, sys\nfrom eventstream import *\nPORT = {port}\n"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + textwrap.dedent(program)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)


def stored(engine):
    engine.drain()
    return sorted(payload for _, payload in engine.logged())


FORK = """
context = multiprocessing.get_context("fork")
workers = [context.Process(target=work, args=(name,)) for name in "abc"]
[worker.start() for worker in workers]
work("p")
[worker.join() for worker in workers]
"""
FORKED = sorted(f"{name}{index}".encode() for name in "abcp" for index in range(10))


@needs_engine
class Processes(unittest.TestCase):
    def check(self, program, expected):
        with Engine() as engine:
            ended = run(program, engine.port)
            self.assertEqual(stored(engine), expected, ended.stderr)
        return ended

    def test_forked_workers_store_their_own_events_and_not_their_parents(self):
        program = """
client = Client(port=PORT)
[client.publish("t", b"early") for _ in range(20)]
def work(name):
    [client.publish("t", f"{name}{index}".encode()) for index in range(10)]
"""
        ended = self.check(program + FORK, sorted(FORKED + [b"early"] * 20))
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))

    def test_a_fork_waits_for_a_lookup_that_holds_a_lock(self):
        program = """
import socket, threading, time
lookup, lock, has_begun = socket.getaddrinfo, threading.Lock(), threading.Event()
def slow_lookup(*arguments, **options):
    with lock:
        has_begun.set()
        time.sleep(0.1)
        return lookup(*arguments, **options)
socket.getaddrinfo = slow_lookup
client = Client(port=PORT)
client.publish("t", b"early")
has_begun.wait()
def work(name):
    [client.publish("t", f"{name}{index}".encode()) for index in range(10)]
"""
        self.check(program + FORK, sorted([*FORKED, b"early"]))

    def test_forked_workers_share_an_async_client(self):
        program = """
client = AsyncClient(port=PORT)
async def publish(name):
    async with client:
        [await client.publish("t", f"{name}{index}".encode()) for index in range(10)]
        sys.exit(0) if name != "p" else None
def work(name):
    asyncio.run(publish(name))
"""
        self.check(program + FORK, FORKED)

    def test_forked_workers_share_a_udp_publisher(self):
        program = """
publisher = UdpPublisher(port=PORT, linger=60)
publisher.publish("t", b"early")
def work(name):
    [publisher.publish("t", f"{name}{index}".encode()) for index in range(10)]
"""
        with Engine() as engine:
            self.assertEqual(run(program + FORK, engine.udp_port).stderr, "")
            with Client(port=engine.port).subscribe("t", start="earliest") as events:
                deadline, received = time.monotonic() + TIMEOUT, 0
                while received <= len(FORKED) and time.monotonic() < deadline:
                    received += hasattr(events.next(1), "payload")
            self.assertEqual(stored(engine), sorted([*FORKED, b"early"]))

    def test_leaving_the_block_early_stores_the_events(self):
        for statement, code in ("sys.exit(0)", 0), ("1 / 0", 1):
            program = f"""
                with Client(port=PORT) as client:
                    [client.publish("t", b"x") for _ in range(100)]
                    {statement}
            """
            self.assertEqual(self.check(program, [b"x"] * 100).returncode, code)

    def test_events_that_fail_at_exit_are_reported(self):
        ended = run('Client(port=PORT, give_up_after=0.1).publish("t", b"x")', reserved_port())
        self.assertIn("unacknowledged events (1): no acknowledgement within", ended.stderr)

    def test_any_buffer_is_stored_whole(self):
        numbers = array.array("d", range(8))
        payloads = [numbers, memoryview(numbers)[::2], memoryview(b"abcdef").cast("B", (2, 3)), bytearray(b"g")]
        with Engine() as engine:
            with Client(port=engine.port) as client:
                for number, payload in enumerate(payloads):
                    client.publish("t", payload, event_id=array.array("Q", [1, number]))
                self.assertRaises(TypeError, client.publish, "t", "text")
            self.assertEqual(stored(engine), sorted(bytes(payload) for payload in payloads))

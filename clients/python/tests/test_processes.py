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
    prelude = f"import asyncio, atexit, gc, multiprocessing, sys, threading\nfrom eventstream import *\nPORT = {port}\n"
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

    def test_callbacks_publish_through_other_clients_during_the_exit(self):
        program = """
orders, audit, unused = Client(port=PORT), Client(port=PORT), Client(port=PORT)
orders.publish("t", b"first").result()
audit.publish("t", b"second").result()
def forward(_):
    orders._sender._progress.wait_for(lambda: orders._sender.is_closed)  # the exit closes `audit` before `orders`
    audit.publish("t", b"audit")
    unused.publish("t", b"unused")
with orders._sender._lock:  # no ack arrives before the callback is added
    orders.publish("t", b"order").add_done_callback(forward)
"""
        ended = self.check(program, [b"audit", b"first", b"order", b"second", b"unused"])
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))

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
import socket, time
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

    def test_every_way_of_stopping_stores_the_events(self):
        program = """
            def publish(name, client=None):
                client = client or Client(port=PORT)
                [client.publish("t", name) for _ in range(50)]
                return client
            async def publish_async(name, client):
                [await client.publish("t", name) for _ in range(50)]
            async def cancelled():
                async with AsyncClient(port=PORT) as client:
                    await publish_async(b"cancelled", client)
                    asyncio.current_task().cancel()
                    await asyncio.sleep(60)
            async def main():
                client = AsyncClient(port=PORT)
                await publish_async(b"awaited close", client)
                await client.close()
                await asyncio.gather(cancelled(), return_exceptions=True)
                await publish_async(b"loop ends", AsyncClient(port=PORT))
            def after_main_thread():
                threading.main_thread().join()
                publish(b"thread")
            shared = Client(port=PORT)
            atexit.register(publish, b"handler", shared)
            atexit.register(publish, b"handler's own client")
            publish(b"close").close()
            publish(b"shared", shared)
            publish(b"collected")
            gc.collect()
            threading.Thread(target=after_main_thread).start()
            asyncio.run(main())
        """
        names = b"cancelled,awaited close,loop ends,thread,handler,handler's own client,close,shared,collected"
        ended = self.check(program, sorted(names.split(b",") * 50))
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))

    def test_a_first_event_in_an_exit_handler_is_stored(self):
        self.check('atexit.register(lambda: Client(port=PORT).publish("t", b"x"))', [b"x"])

    def test_a_daemon_thread_does_not_hold_up_the_exit(self):
        program = """
            client, has_begun = Client(port=PORT), threading.Event()
            def publish():
                while True:
                    client.publish("t", b"x")
                    has_begun.set()
            threading.Thread(target=publish, daemon=True).start()
            has_begun.wait()
        """
        with Engine() as engine:
            ended = run(program, engine.port)
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))

    def test_unseen_failures_fail_the_exit(self):
        program = """
            def work():
                Client(port=PORT, give_up_after=0).publish("t", b"x")
            async def main():
                await AsyncClient(port=PORT, give_up_after=0).publish("t", b"x")
            child = multiprocessing.get_context("fork").Process(target=work)
            child.start()
            child.join()
            asyncio.run(main())
            unflushed = open(1, "w", closefd=False)
            print(child.exitcode, file=unflushed)
        """
        ended = run(program, reserved_port())
        self.assertEqual((ended.returncode, ended.stdout), (120, "120\n"), ended.stderr)
        self.assertEqual(ended.stderr.count("events may not be stored: no acknowledgement within"), 2)

    def test_a_seen_failure_leaves_the_exit_status_alone(self):
        ended = run('Client(port=PORT, give_up_after=0).publish("t", b"x").exception()', reserved_port())
        self.assertEqual(ended.returncode, 0, ended.stderr)

    def test_done_reaches_the_engine_without_a_close(self):
        program = """
            OPTIONS = {"start": "earliest", "max_in_flight": 2000}
            with Client(port=PORT) as client:
                [client.publish("t", bytes(500)) for _ in range(1000)]
            def take(name):
                events = client.subscribe("t", durable=name, **OPTIONS)
                [events.done(next(events)) for _ in range(50)]
                return events
            async def take_async(name):
                events = await AsyncClient(port=PORT).subscribe("t", durable=name, **OPTIONS)
                [events.done(await anext(events)) for _ in range(50)]
                return events
            take("dropped")
            asyncio.run(take_async("async-dropped"))
            kept = take("kept"), asyncio.run(take_async("async-kept"))
        """
        # The engine may need longer than the default on a stalled machine.
        patient = f"import eventstream.sockets\neventstream.sockets.FINISH_SECONDS = {TIMEOUT}\n"
        with Engine() as engine:
            self.assertEqual(run(patient + textwrap.dedent(program), engine.port).stderr, "")
            for name in "dropped", "async-dropped", "kept", "async-kept":
                with Client(port=engine.port).subscribe("t", durable=name, take_over=True) as events:
                    self.assertEqual(events.next(TIMEOUT).offset, 50, name)

    def test_any_buffer_is_stored_whole(self):
        numbers = array.array("d", range(8))
        payloads = [numbers, memoryview(numbers)[::2], memoryview(b"abcdef").cast("B", (2, 3)), bytearray(b"g")]
        with Engine() as engine:
            with Client(port=engine.port) as client:
                for number, payload in enumerate(payloads):
                    client.publish("t", payload, event_id=array.array("Q", [1, number]))
                self.assertRaises(TypeError, client.publish, "t", "text")
            self.assertEqual(stored(engine), sorted(bytes(payload) for payload in payloads))

"""Publishes, reads and consumes with the Python client, and prints what happens: clients.py ADDRESSES

It publishes until a line arrives on standard input, and subscribes until standard input is closed.
"""

import os
import sys
import threading

from eventstream import Client, Event, Status

PADDING = b" " * 1000
output = threading.Lock()


def report(*words):
    with output:
        print(*words, flush=True)


def publish(client, stop):
    pending = []
    while not stop.wait(0.01):
        payload = f"python/{len(pending)}"
        report("sent", payload)
        pending.append((payload, client.publish("orders/python", payload.encode() + PADDING)))
    for payload, future in pending:
        if future.result().status == Status.DURABLE:
            report("acknowledged", payload)


def subscribe(client, role, group):
    subscription = client.subscribe("orders/#", start="earliest", group=group, max_deliveries=100 if group else None)
    for item in subscription:
        if isinstance(item, Event):
            report(role, item.offset, item.payload.decode().strip())
            if group:
                subscription.done(item)
        else:
            report("error", role, item)


def main():
    threading.excepthook = lambda failure: report("error", repr(failure.exc_value))
    client, stop = Client(sys.argv[1], give_up_after=None), threading.Event()
    publisher = threading.Thread(target=publish, args=(client, stop))
    publisher.start()
    for role, group in (("read", None), ("consumed", "billing")):
        threading.Thread(target=subscribe, args=(client, role, group), daemon=True).start()
    sys.stdin.readline()
    stop.set()
    publisher.join()
    report("finished")
    sys.stdin.read()
    os._exit(0)


main()

"""Lets a release write an archive for the tests in this directory: write.py BINARIES ARCHIVE [PART...]

BINARIES is the directory with the release's `eventstream` and `eventstream-gateway`. Without parts, all are written.
Each directory in the archive has the data, and `expected.json` for mod.rs. Its expectations come from what was sent.
Only what the engine adds, such as times and the text of decoded rows, is taken from the release's own export.
"""

import atexit
import base64
import json
import os
import random
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]
BINARIES = Path(sys.argv[1]).resolve()
PARTS = sys.argv[3:] or ["cluster", "decoders", "state", "catalog", "journal", "roster", "boundaries"]
ROOT = Path(tempfile.mkdtemp())
atexit.register(shutil.rmtree, ROOT)
HOST = "127.0.0.1"
# Positions and state files are saved within a second.
SAVE_SECONDS = 2
# Payloads that resemble columns, but must come back byte for byte.
ODD = ['{"n":1.50}', '{"n":-0}', '{"n":1,"n":2}', '{"n":18446744073709551616}', '{ "ip" : "2001:DB8::1" }', "", "grüße"]
# The IPFIX elements of a flow: octetDeltaCount, sourceIPv4Address and destinationTransportPort (RFC 7012).
TEMPLATE = struct.pack(">10H", 2, 20, 256, 3, 1, 8, 8, 4, 11, 2)


def until(what: str, probe: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 90
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)
    return result


def spawn(directory: Path, binary: str, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Starts a binary. Returns the process and its READY line."""
    process = subprocess.Popen([BINARIES / binary, *arguments], cwd=directory, stdout=subprocess.PIPE, text=True)
    atexit.register(process.kill)
    return process, next(line for line in process.stdout or [] if line.startswith("READY"))


def stop(process: subprocess.Popen[str]) -> None:
    process.terminate()
    process.communicate(timeout=90)
    assert process.returncode == 0


def frame(topic: str, payload: bytes, flags: int = 2, id: bytes = b"") -> bytes:
    body = struct.pack(">BH", flags | 0x80 * bool(id), len(topic)) + id + topic.encode() + payload
    return struct.pack(">I", len(body)) + body


def ipfix(sets: bytes) -> bytes:
    return struct.pack(">HHIII", 10, 16 + len(sets), int(time.time()), 0, 7) + sets


def flow_set(flows: list[Json]) -> bytes:
    rows = b"".join(struct.pack(">Q4sH", it["bytes"], socket.inet_aton(it["src_addr"]), it["dst_port"]) for it in flows)
    return struct.pack(">HH", 256, 4 + len(rows)) + rows


class Client:
    """Speaks the wire protocol, which is the same in every release."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), 30)
        self.input = self.socket.makefile("rb")

    def read(self) -> bytes:
        return self.input.read(int.from_bytes(self.input.read(4), "big"))

    def request(self, name: str, **keys: Any) -> None:
        self.socket.sendall(frame(f"$esc/{name}", json.dumps(keys).encode()))

    def reply(self) -> Json:
        body = self.read()
        assert b"$esc/error" not in body, body
        return dict(json.loads(body[body.index(b"{", 3) :]))


class Node:
    """An engine with the data directory NAME/data, and a record of what it was sent."""

    def __init__(self, name: str, streams: list[str], **config: Any) -> None:
        self.directory = ROOT / name
        self.directory.mkdir(parents=True)
        self.streams = [{"name": stream, "topics": [f"{stream}/#"]} for stream in streams]
        self.config = config
        self.sent: dict[str, list[Json]] = {}
        self.expected: Json = {"consumers": [], "searches": [], "probes": []}
        self.ports: dict[str, int] = {}

    def start(self, **storage: Any) -> None:
        for input in self.config.get("inputs", []):
            with socket.socket(type=socket.SOCK_DGRAM) as probe:
                probe.bind((HOST, 0))
                self.ports[input["name"]] = probe.getsockname()[1]
        self.configure(**storage)
        self.process, ready = spawn(self.directory, "eventstream", "run", "--quiet", "--config", f"{self.file}")
        words = dict(word.split("=", 1) for word in ready.split() if "=" in word)
        self.ports |= {kind: int(words[kind].rsplit(":")[-1]) for kind in ("tcp", "udp")}

    def configure(self, **storage: Any) -> None:
        sizes = {"segment_bytes": 1 << 20, "buffer_bytes": 2 << 20, "fsync_every_ms": 100}
        config: Json = self.config | {
            "listen": {"udp_address": HOST, "udp_port": 0, "tcp_port": 0},
            "admin": {"enabled": False},
            "control": {"socket": f"{self.directory}.sock"},
            "limits": {"frame_bytes": 1 << 18},
            "log": {"level": "error"},
            "dlq": {"failed_disk_bytes": 1 << 22, "shed_disk_bytes": 1 << 22},
            "dedup": {"window_ms": 3_600_000},
            "storage": {"directory": f"{self.directory}/data", "streams": self.streams} | sizes | storage,
        }
        if "inputs" in config:
            config["inputs"] = [input | {"udp_port": self.ports[input["name"]]} for input in config["inputs"]]
        self.file = Path(f"{self.directory}.yaml")
        self.file.write_text(json.dumps(config))

    def run(self, *arguments: str, check: bool = True) -> str:
        config = [] if {"--directory", "--address"} & {*arguments} else ["--config", f"{self.file}"]
        command = [f"{BINARIES}/eventstream", *arguments, *config]
        return subprocess.run(command, cwd=self.directory, stdout=subprocess.PIPE, text=True, check=check).stdout

    def publish(self, stream: str, events: list[Json]) -> None:
        """Sends events in one write, so that the engine packs them if they are many, and waits for the last ack."""
        client = Client(self.ports["tcp"])
        flags = [2] * (len(events) - 1) + [2 | 0x20]
        parts = ((it["topic"], it["payload"].encode(), bytes.fromhex(it.get("id", ""))) for it in events)
        frames = (frame(topic, text, flag, id) for (topic, text, id), flag in zip(parts, flags, strict=True))
        client.socket.sendall(b"".join(frames))
        client.read()
        self.sent.setdefault(stream, []).extend(events)

    def emit(self, port: str, *datagrams: bytes) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for datagram in datagrams:
                sender.sendto(datagram, (HOST, self.ports[port]))
                time.sleep(0.002)

    def collect(self, stream: str, datagrams: list[bytes], rows: list[Json]) -> None:
        self.emit(stream, *datagrams)
        self.sent.setdefault(stream, []).extend({"fields": row} for row in rows)
        until(stream, lambda: len(self.export(stream)) == len(self.sent[stream]))

    def consume(self, kind: str, name: str, stream: str, done: list[int]) -> None:
        client = Client(self.ports["tcp"])
        client.request("subscribe", sub=1, filter="orders/#", stream=stream, start="earliest", **{kind: name})
        client.reply()
        for _ in self.sent[stream]:
            client.read()
        client.socket.sendall(frame("$esc/done", struct.pack(f">I{len(done)}Q", 1, *done)))
        time.sleep(SAVE_SECONDS)
        self.expected["consumers"].append({"kind": kind, "name": name, "stream": stream, "done": done})

    def segments(self, stream: str) -> list[Path]:
        return sorted(self.directory.glob(f"data/log/{stream}/*.segment"))

    def export(self, stream: str, directory: Path | None = None) -> list[Json]:
        if stream == "replicated":
            # The first release with clusters cannot export this stream.
            count, address = f"{len(self.sent[stream])}", f"{HOST}:{self.ports['tcp']}"
            text = self.run("tail", "orders/#", "--json", "--start", "earliest", "-n", count, "--address", address)
            return [stored_keys(json.loads(line)) for line in text.splitlines()]
        text = self.run("log", "export", "--stream", stream, "--directory", f"{directory or self.directory}/data")
        events = [stored_keys(json.loads(line)) for line in text.splitlines()]
        return [event | {"payload": base64.b64decode(event["payload"]).decode()} for event in events]

    def record(self, directory: Path | None = None, **more: Any) -> None:
        """Writes expected.json, once the release's own export agrees with what was sent."""
        streams = {stream: self.export(stream, directory) for stream in self.sent}
        for stream, events in streams.items():
            assert len(events) == len(self.sent[stream]), f"{stream} has {len(events)} events"
            for event, sent in zip(events, self.sent[stream], strict=True):
                found = json.loads(event["payload"]) if "fields" in sent else event
                assert sent.get("fields", sent).items() <= found.items(), (sent, event)
        expected = {"written_s": int(time.time()), "config": self.config, "routes": self.streams, "streams": streams}
        (directory or self.directory).joinpath("expected.json").write_text(json.dumps(expected | self.expected | more))


def stored_keys(line: Json) -> Json:
    kept = ("epoch", "offset", "topic", "payload", "id", "class", "priority", "received_time_ns")
    return {key: line[key] for key in kept if line.get(key) is not None}


def orders(count: int) -> list[Json]:
    return [{"topic": f"orders/{n % 3}", "payload": f"order {n}", "id": f"{n + 1:032x}"} for n in range(count)]


def fill(node: Node, run: int) -> None:
    """Adds over 128 KiB of text to `site` and `syslog`, which gives a block frames. Each run has a rare word."""
    since_ns, first = time.time_ns(), len(node.sent.get("site", []))
    texts = [f"line {n} " + (f"up#011Zebra{run}" if n == 77 else "link down") + " padding" * 90 for n in range(200)]
    rows: list[Json] = [
        {"host": f"sw-{n % 8}", "ip": f"192.0.{run}.{n % 16}", "at": f"2026-12-27T12:00:{n % 60:02}.250Z"}
        | {"size": n**5, "load": [-1, 0.5, None, True][n % 4], "text": f"{text} okapi{run}x{n // 100}"}
        for n, text in enumerate(texts)
    ]
    payloads = [json.dumps(row, separators=(",", ":")) for row in rows] + ODD
    node.publish("site", [{"topic": f"site/{n % 4}", "payload": payload} for n, payload in enumerate(payloads)])

    def search(stream: str, arguments: list[str], first: int, indexes: range | list[int]) -> None:
        offsets = [first + index for index in indexes]
        node.expected["searches"].append({"stream": stream, "arguments": arguments, "offsets": offsets})

    period = ["--since", f"@{since_ns}", "--until", f"@{time.time_ns()}"]
    search("site", ["site/1", *period], first, range(1, len(payloads), 4))
    search("site", ["site/#", "--word", f"OKAPI{run}x1"], first, range(100, 200))
    search("site", ["site/#", "--where", f'ip == 192.0.{run}.3 and host == "sw-3"'], first, range(3, 200, 16))
    if "decoders" in PARTS:
        first = len(node.sent.get("syslog", []))
        rows = [{"severity": n % 7, "hostname": f"sw-{n % 8}", "message": text} for n, text in enumerate(texts)]
        messages = ["<{severity}>1 - {hostname} app - - - {message}".format(**row).encode() for row in rows]
        node.collect("syslog", messages, rows)
        # The first filters did not know that `#011` is an escaped tab.
        search("syslog", ["syslog/#", "--word", f"zebra{run}"], first, [77])
        first = len(node.sent.get("flows", []))
        rows = [{"bytes": 40 + n**4, "src_addr": f"198.51.{run}.{n % 50}", "dst_port": 443 + n % 3} for n in range(200)]
        node.collect("flows", [ipfix(TEMPLATE + flow_set(rows[at : at + 50])) for at in range(0, 200, 50)], rows)
        search("flows", ["flows/#", "--where", f"src_addr == 198.51.{run}.42"], first, range(42, 200, 50))


def is_compressed(node: Node, stream: str) -> bool:
    """Returns whether all closed segments have the flag of the compressed form, or format 3, which always is."""
    return all(header[11] == 3 or header[44] >= 0x80 for header in map(Path.read_bytes, node.segments(stream)[:-1]))


def write_node() -> None:
    """Writes `crashed`, a backup or copy of the third run, and `stopped`, in which that run's segments have indexes."""
    node = Node("stopped", ["orders", "returns", "site", "syslog", "flows", "metrics"])
    inputs: list[Json] = [{"name": "syslog", "decode": "syslog", "topic": "syslog/{hostname}"}]
    inputs += [{"name": "flows", "decode": "flow", "topic": "flows/all"}]
    if "decoders" in PARTS:
        node.config["inputs"] = inputs
        flow = {"bytes": 7, "src_addr": "203.0.113.9", "dst_port": 22}
        probe = {"input": "flows", "datagram": list(ipfix(flow_set([flow]))), "filter": "flows/#"}
        node.expected["probes"].append(probe | {"where": "src_addr == 203.0.113.9 and bytes == 7 and dst_port == 22"})
    for run in range(3):
        node.start()
        fill(node, run)
        if run < 2:
            stop(node.process)
    node.publish("orders", orders(20))
    node.consume("durable", "billing", "orders", list(range(8)))
    node.consume("group", "shipping", "orders", [0, 1, 2, 7, 19])
    node.publish("returns", [{"topic": "returns/a", "payload": "never acknowledged"}])
    client = Client(node.ports["tcp"])
    limits = {"ack_wait_ms": 100, "max_deliveries": 1}
    client.request("subscribe", sub=1, filter="returns/#", stream="returns", group="picky", start="earliest", **limits)
    node.run("state", "set", "dropping")
    node.emit("udp", frame("clicks", b"shed", flags=0))
    until("the dead letters", lambda: len(node.run("dlq", "list", "--json").splitlines()) == 2)
    node.run("state", "set", "running")
    node.expected["letters"] = [
        {"queue": "failed", "topic": "returns/a", "payload": "never acknowledged"},
        {"queue": "shed", "topic": "clicks", "payload": "shed"},
    ]
    client = Client(node.ports["tcp"])
    client.request("hello", version=1)
    hello = client.reply()
    if "runs" in hello.get("features", []):
        client.request("subscribe", sub=1, filter="site/#", group="keys", start="earliest", runs=True)
        node.expected["runs"] = client.reply()["runs"]
    client.input.close()
    client.socket.close()
    time.sleep(SAVE_SECONDS)
    (crashed := ROOT / "crashed").mkdir()
    if "decoders" in PARTS:
        until("compression", lambda: all(is_compressed(node, stream) for stream in ("site", "syslog", "flows")))
        node.run("backup", f"{crashed}/data")
    else:
        shutil.copytree(node.directory / "data", crashed / "data")
    node.record(crashed)
    stop(node.process)

    if "state" in PARTS:
        alert = {"name": "noisy", "when": "count > 2", "clear_after": "1w"}
        inputs[0]["summaries"] = [{"topic": "rows", "every": "1s", "by": ["app"], "alerts": [alert]}]
        inputs.append({"name": "metrics", "decode": "statsd", "topic": "metrics/{name}", "flush": "1s"})
    node.start(**{"compression": "none"} if "decoders" in PARTS else {})
    fill(node, 3)
    if "state" in PARTS:
        node.emit("metrics", b"level:40|g")
        until("the gauge and the alert", lambda: node.export("metrics") and "noisy" in f"{node.export('default')}")
        probe = {"input": "metrics", "datagram": list(b"level:+2|g"), "filter": "metrics/level", "where": "value == 42"}
        node.expected["probes"].append(probe)
        node.expected |= {"syslog_messages": len(node.sent["syslog"]), "alert": "noisy"}
    stop(node.process)
    # A restored backup gets a new identity.
    node.record(identity=hello.get("log"))


def write_catalog() -> None:
    """Writes one segment in each run. A stream gets a catalog once it has more than 128."""
    node = Node("catalog", ["days"])
    times = []
    for day in range(132):
        node.start()
        times.append(f"@{time.time_ns()}")
        node.publish("days", [{"topic": f"days/{day % 10}", "payload": f'{{"text":"day{day}"}}'}])
        if day == 131:
            until("the catalog", (node.directory / "data/log/days/catalog").exists)
        stop(node.process)
    searches = [
        (["days/#", "--since", times[20], "--until", times[30]], range(20, 30)),
        (["days/3"], range(3, 132, 10)),
        (["days/#", "--word", "day7"], range(7, 8)),
    ]
    node.record(searches=[{"stream": "days", "arguments": words, "offsets": [*found]} for words, found in searches])


def write_cluster() -> None:
    """Writes three killed nodes, with a checkpoint after the ids. Each archive's log has its own addresses."""
    host = f"127.83.{random.randrange(256)}.{random.randrange(1, 255)}"
    members = [{"id": id, "address": f"{host}:{19000 + id}"} for id in (1, 2, 3)]
    cluster = {"topics": ["orders/#"], "nodes": members}
    nodes = [Node(f"cluster/{id}", [], cluster=cluster | {"node": id}) for id in (1, 2, 3)]
    for node in nodes:
        node.sent, node.expected = nodes[0].sent, nodes[0].expected
        node.start(segment_bytes=2 << 20)
    status = ("cluster", "status", "--json")
    leader_id = until("a leader", lambda: json.loads(nodes[0].run(*status, check=False) or "{}").get("leader"))
    leader, follower = nodes[leader_id - 1], nodes[leader_id % 3]
    follower.publish("replicated", orders(20))
    for n in range(12):
        follower.publish("replicated", [{"topic": "orders/scan", "payload": f"{n:03} " * 25_000}])
    leader.consume("group", "shipping", "replicated", [0, 1, 2, 7, *range(19, 31)])
    for node in nodes:
        node.record()
    for node in nodes:
        node.process.kill()
        node.process.wait()


def lines(node: Node, count: int) -> list[str]:
    """Publishes numbered messages. Returns the lines that a bridge writes for them."""
    numbers = range(first := len(node.sent.get("default", [])), first + count)
    rows = [{"severity": n % 8, "message": f"message {n}"} for n in numbers]
    node.publish("default", [{"topic": "lines/a", "payload": json.dumps(row)} for row in rows])
    return [f"message {n}\n" for n in numbers]


def bridge(name: str, filter: str = "lines/#", **target: str) -> Json:
    """Journals hold absolute paths, so this one leads through the working directory."""
    file = {"path": f"/proc/self/cwd/files/{name}.log", "line": "{message}"} | target
    return {"name": name, "filter": filter, "target": {"file": file}}


def write_bridges(name: str) -> None:
    """Of three batches, one is acknowledged and rotated away, one is written but for its end, and one is in the log.

    `journal` has a gateway with its own file, and `roster` has bridges in the engine's file.
    """
    node = Node(name, [])
    data, before = node.directory / "data", ROOT / f"{name}.before"
    is_separate = name == "journal"
    own = bridge("all", state_directory="/proc/self/cwd/state") if is_separate else bridge("all")

    def publish() -> list[str]:
        node.start()
        batch = lines(node, 10)
        stop(node.process)
        return batch

    def deliver(last: str) -> None:
        node.config = {} if is_separate else {"bridges": [own, bridge("old", "other/#")]}
        node.start()
        if is_separate:
            config = {"engine": {"address": f"{HOST}:{node.ports['tcp']}"}, "status": {"address": f"{HOST}:0"}}
            (ROOT / "gateway.yaml").write_text(json.dumps(config | {"bridges": [own]}))
            gateway, _ = spawn(node.directory, "eventstream-gateway", "bridge", "--config", f"{ROOT}/gateway.yaml")
        until("the lines", lambda: any(last in path.read_text() for path in node.directory.glob("files/all.log")))
        time.sleep(SAVE_SECONDS)
        if is_separate:
            stop(gateway)
        stop(node.process)
        node.config = {}

    deliver(publish()[-1])
    shutil.rmtree(node.directory / "files")
    written = publish()
    shutil.copytree(data / "subscriptions", before)
    deliver(written[-1])
    os.truncate(node.directory / "files/all.log", len("".join(written)) - 4)
    roster = {path: path.read_bytes() for path in data.glob("bridge-roster")}
    written += publish()
    # Returns to the state of a gateway that was killed before it acknowledged its lines.
    shutil.rmtree(data / "subscriptions")
    before.rename(data / "subscriptions")
    for path, content in roster.items():
        path.write_bytes(content)
    if is_separate:
        node.record(files={"all.log": "".join(written)}, gateway_bridges=[own])
    else:
        # Only the roster shows that a bridge with another name and filter may be `old`.
        node.config = {"bridges": [own, bridge("renamed", "+/b")]}
        node.record(files={"all.log": "".join(written)}, waiting_bridge="renamed")


def write_boundaries() -> None:
    """Gives a bridge a condition while it cannot write. The condition applies only to the later events."""
    node = Node("boundaries", [], bridges=[bridge("urgent")])
    (obstacle := node.directory / "files").touch()
    node.start()
    until("the bridge", lambda: "urgent" in node.run("subscriptions", "list"))
    written = lines(node, 16)
    node.config["bridges"][0]["where"] = "severity == 7"
    node.configure()
    node.run("reload")
    written += lines(node, 16)[7::8]
    time.sleep(SAVE_SECONDS)
    stop(node.process)
    obstacle.unlink()
    node.record(files={"urgent.log": "".join(written)})


write_node()
writers: dict[str, Callable[[], None]] = {
    "cluster": write_cluster,
    "catalog": write_catalog,
    "journal": lambda: write_bridges("journal"),
    "roster": lambda: write_bridges("roster"),
    "boundaries": write_boundaries,
}
for part in PARTS:
    if part in writers:
        writers[part]()
options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--exclude=*.yaml", "--exclude=*.sock*"]
names = sorted(path.name for path in ROOT.iterdir() if path.is_dir())
subprocess.run(["tar", "--create", "--xz", *options, "--file", sys.argv[2], "--directory", ROOT, *names], check=True)

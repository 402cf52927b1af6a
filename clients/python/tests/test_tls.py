"""Both clients and a real engine over TLS, with certificates that `openssl` makes."""

from __future__ import annotations

import asyncio
import shutil
import ssl
import subprocess
import tempfile
import unittest
from pathlib import Path

from eventstream import AsyncClient, Client, Event, ProtocolError, Status, TlsRefused

from .engine import PATIENCE, Engine, needs_engine

_EXTENSIONS = """
[ca]
basicConstraints = critical, CA:TRUE
keyUsage = critical, keyCertSign
[leaf]
subjectAltName = IP:127.0.0.1
"""


class Authority:
    """Signs certificates in a folder of its own."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name
        (folder / "extensions").write_text(_EXTENSIONS)
        self.file = self._make(name, "ca", "-key", str(folder / f"{name}.key"))

    def _make(self, name: str, section: str, *signer: str) -> Path:
        key, request, certificate = (self._folder / f"{name}.{kind}" for kind in ("key", "csr", "pem"))
        self._openssl("ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", str(key))
        self._openssl("req", "-new", "-key", str(key), "-subj", f"/CN={name}", "-out", str(request))
        signs = ["x509", "-req", "-days", "30", "-in", str(request), "-out", str(certificate)]
        extensions = ["-extfile", str(self._folder / "extensions"), "-extensions", section]
        self._openssl(*signs, *extensions, *(["-signkey", signer[1]] if section == "ca" else signer))
        return certificate

    @staticmethod
    def _openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], check=True, capture_output=True)

    def sign(self, name: str) -> tuple[str, str]:
        """The paths of a certificate and its key."""
        signer = ["-CA", str(self.file), "-CAkey", str(self.file.with_suffix(".key")), "-CAcreateserial"]
        certificate = self._make(f"{self._name}-{name}", "leaf", *signer)
        return str(certificate), str(certificate.with_suffix(".key"))


@needs_engine
@unittest.skipUnless(shutil.which("openssl"), "there is no openssl to make certificates with")
class Tls(unittest.TestCase):
    engine: Engine
    authority: Authority
    stranger: Authority

    @classmethod
    def setUpClass(cls) -> None:
        folder = Path(tempfile.mkdtemp(prefix="esc-python-tls-"))
        cls.addClassCleanup(shutil.rmtree, folder)
        cls.authority, cls.stranger = Authority(folder, "ours"), Authority(folder, "theirs")
        certificate, key = cls.authority.sign("engine")
        section = f"tls: {{cert_file: {certificate}, key_file: {key}, client_ca_file: {cls.authority.file}}}\n"
        cls.engine = Engine(section).start()
        cls.addClassCleanup(cls.engine.__exit__)
        cls.addClassCleanup(cls.engine.drain)

    def context(self, trusted: Authority, signer: Authority | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=trusted.file)
        if signer is not None:
            context.load_cert_chain(*signer.sign("client"))
        return context

    def test_events_are_published_and_delivered(self) -> None:
        tls = self.context(self.authority, self.authority)
        payloads = [bytes([n]) * size for n, size in enumerate([0, 1, 1000, 20_000, 60_000] * 20)]
        with Client(port=self.engine.port, tls=tls) as client:
            futures = [client.publish("tls/blocking", payload) for payload in payloads]
            self.assertEqual({future.result(PATIENCE).status for future in futures}, {Status.DURABLE})
            for half in (payloads[:50], payloads[50:]):
                # The second subscription goes on where the first has said that it is done.
                with client.subscribe("tls/blocking", durable="blocking", start="earliest") as events:
                    for payload, event in zip(half, events):
                        assert isinstance(event, Event)
                        self.assertEqual(event.payload, payload)
                        events.done(event)

    def test_the_same_over_asyncio(self) -> None:
        async def run() -> None:
            async with AsyncClient(port=self.engine.port, tls=self.context(self.authority, self.authority)) as client:
                futures = [await client.publish("tls/async", bytes([n]) * 5000) for n in range(100)]
                self.assertEqual({(await future).status for future in futures}, {Status.DURABLE})
                for first in (0, 50):
                    async with await client.subscribe("tls/async", durable="async", start="earliest") as events:
                        for n in range(first, first + 50):
                            event = await events.__anext__()
                            assert isinstance(event, Event)
                            self.assertEqual(event.payload, bytes([n]) * 5000)
                            events.done(event)

        asyncio.run(asyncio.wait_for(run(), PATIENCE))

    def test_refusals_say_who_refuses_what(self) -> None:
        cases = [
            (self.context(self.authority), "a client certificate is required"),
            (self.context(self.authority, self.stranger), "a CA that the engine does not trust"),
            (self.context(self.stranger, self.authority), "the engine's certificate was rejected"),
        ]
        for tls, why in cases:
            with self.subTest(why):
                client = Client(port=self.engine.port, tls=tls)
                self.addCleanup(client.close)
                with self.assertRaisesRegex(TlsRefused, why):
                    client.publish("tls/refused", b"").result(PATIENCE)
                with self.assertRaisesRegex(TlsRefused, why):
                    client.subscribe("tls/refused")
                with self.assertRaisesRegex(TlsRefused, why):
                    asyncio.run(self._subscribe(tls))

    async def _subscribe(self, tls: ssl.SSLContext) -> None:
        await AsyncClient(port=self.engine.port, tls=tls).subscribe("tls/refused")

    def test_a_client_without_tls_is_told_so(self) -> None:
        client = Client(port=self.engine.port)
        self.addCleanup(client.close)
        with self.assertRaisesRegex(ProtocolError, "tls_required"):
            client.publish("tls/plain", b"").result(PATIENCE)

    def test_a_port_without_tls(self) -> None:
        engine = Engine().start()
        self.addCleanup(engine.__exit__)
        client = Client(port=engine.port, tls=self.context(self.authority))
        self.addCleanup(client.close)
        with self.assertRaisesRegex(TlsRefused, "does not speak TLS"):
            client.publish("tls/plain", b"").result(PATIENCE)

"""The window job on plain nats-py, with only the work that Meshfold's guarantees need for each entry.

It is a lower bound for each role. It has no lineage, grants, heartbeats, leases or checkpoints.
"""

import asyncio
import hmac
import os
from collections import defaultdict
from pathlib import Path
from typing import Final

import msgspec
import nats
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from nats.aio.msg import Msg
from nats.js import JetStreamContext

from benchmarks.workloads.bench import WAIT_S, Bench, Role
from benchmarks.workloads.jobs.model import WINDOW_MS, Case, Checker, Producer
from benchmarks.workloads.kiln import Reading

__all__ = ("start",)

_KEY: Final = bytes(range(32))
_SIGNING_KEY: Final = Ed25519PrivateKey.from_private_bytes(_KEY)
_PUBLIC_KEY: Final = _SIGNING_KEY.public_key()
_AES: Final = AESGCM(_KEY)
_ENTRY: Final = msgspec.json.Decoder(list[tuple[int, Reading]])
#: Seconds for which the worker collects entries, as a reader of a fleet does.
COLLECT_S: Final = 0.1


def _label(subject: str, size_bytes: int) -> str:
    return hmac.digest(_KEY, f"{subject} {size_bytes}".encode(), "sha256").hex()


async def _connect(url: str) -> JetStreamContext:
    return (await nats.connect(url)).jetstream(timeout=WAIT_S)


class _Producer(Producer):
    """Encrypts, signs, syncs and stores the records that are due, as one entry."""

    async def open(self, case: Case, start_ms: int, url: str, outbox: Path) -> None:
        self.case = case
        self.start_ms = start_ms
        self._outbox = os.open(outbox, os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
        self._stream = await _connect(url)
        await self._stream.add_stream(name="job", subjects=["entries.*", "results"])

    async def send_part(self, part: slice, rate: int) -> None:
        records = msgspec.json.encode(list(zip(self.times_ms[part], self.records[part], strict=True)))
        nonce = os.urandom(12)
        signed = nonce + _AES.encrypt(nonce, records, None)
        entry = _SIGNING_KEY.sign(signed) + signed
        subject = f"entries.{self.keys[part.start]}"
        synced = asyncio.get_running_loop().run_in_executor(None, os.pwrite, self._outbox, entry, 0)
        await self._stream.publish(subject, entry, headers={"Label": _label(subject, len(entry))})
        await synced

    async def flush(self) -> None:
        """Do nothing, because `send_part` has waited."""


class _Voter:
    """Authenticates the size of each entry, and adds it up."""

    async def open(self, url: str) -> None:
        used = defaultdict[str, int](int)

        async def count(message: Msg) -> None:
            assert message.headers is not None
            size_bytes = int(message.headers["Nats-Msg-Size"])
            if hmac.compare_digest(message.headers["Label"], _label(message.subject, size_bytes)):
                used[message.subject] += size_bytes

        await (await _connect(url)).subscribe("entries.*", cb=count, ordered_consumer=True, headers_only=True)


class _Worker:
    """Verifies, decrypts and decodes each entry, and publishes the windows that have closed."""

    async def open(self, url: str) -> None:
        self._entries: list[bytes] = []
        self._windows = defaultdict[tuple[str, int], list[float]](list)
        self._stream = await _connect(url)
        await self._stream.subscribe("entries.*", cb=self._receive, ordered_consumer=True)
        self._task = asyncio.create_task(self._run())

    async def _receive(self, message: Msg) -> None:
        self._entries.append(message.data)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(COLLECT_S)
            results = [result for entry in self._entries for result in self._add(entry)]
            self._entries.clear()
            if results:
                await self._stream.publish("results", msgspec.json.encode(results))

    def _add(self, entry: bytes) -> list[dict[str, float]]:
        signed = entry[64:]
        _PUBLIC_KEY.verify(entry[:64], signed)
        results: list[dict[str, float]] = []
        for time_ms, reading in _ENTRY.decode(_AES.decrypt(signed[:12], signed[12:], None)):
            self._windows[reading.machine, time_ms // WINDOW_MS].append(reading.celsius)
            if closed := self._windows.pop((reading.machine, time_ms // WINDOW_MS - 1), None):
                results.append({"count": len(closed), "mean": sum(closed) / len(closed)})
        return results


class _Checker(Checker):
    async def open(self, url: str) -> None:
        await (await _connect(url)).subscribe("results", cb=self._receive, ordered_consumer=True)

    async def _receive(self, message: Msg) -> None:
        for result in msgspec.json.decode(message.data):
            self.add(result)


def start(bench: Bench, case: Case, start_ms: int) -> tuple[Role, Role]:
    """Start all processes. Return the producer and the checker."""
    url = bench.plain_broker()
    producer = bench.role("plant", _Producer)
    producer.call("open", case, start_ms, url, bench.folder / "outbox")
    bench.role("hub", _Voter).call("open", url)
    bench.role("worker-0", _Worker).call("open", url)
    checker = bench.role("checker", _Checker)
    checker.call("open", url)
    return producer, checker

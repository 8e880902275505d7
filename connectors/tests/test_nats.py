"""Plain NATS in and out against nats-server."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import nats
import pytest
from certificates import Certificates
from direct import events_of, opened, read_until
from meshfold.connectors import NatsSink, NatsSource, Sink, Source
from meshfold.connectors.conformance import SinkConformance, SourceConformance
from meshfold.connectors.conformance.bench import NUMBERS
from meshfold.mesh.transport.broker import find_server
from nats.aio.client import Client
from real_peers import Server

pytestmark = pytest.mark.peers


class Nats(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / "conf").write_text('jetstream { store_dir: "data", sync_interval: always }\n')
        self.command = [str(find_server()), "-a", "127.0.0.1", "-p", str(self.port), "-c", "conf"]
        self.url = f"nats://127.0.0.1:{self.port}"

    @contextlib.asynccontextmanager
    async def client(self) -> AsyncGenerator[Client]:
        client = await nats.connect(self.url)
        try:
            yield client
        finally:
            await client.close()


class Plain(Nats):
    def connector(self) -> Callable[[], Source]:
        return partial(NatsSource, self.url, subject="line.>")

    async def publish(self, payloads: Sequence[bytes]) -> None:
        async with self.client() as client:
            for payload in payloads:
                await client.publish("line.a", payload)
            await client.flush()

    async def send(self, numbers: Sequence[int]) -> None:
        await self.publish([b"%d" % number for number in numbers])

    async def send_bad(self) -> None:
        await self.publish([b"{"])


class WithStream(Nats):
    async def start(self) -> None:
        await super().start()
        async with self.client() as client:
            await client.jetstream().add_stream(name="LINE", subjects=["line.>"])


class Stored(WithStream, Plain):
    def connector(self) -> Callable[[], Source]:
        return partial(NatsSource, self.url, subject="line.>", stream="LINE")

    async def publish(self, payloads: Sequence[bytes]) -> None:
        async with self.client() as client:
            for payload in payloads:
                await client.jetstream().publish("line.a", payload)


class Written(WithStream):
    is_exactly_once = True

    def connector(self) -> Callable[[], Sink]:
        return partial(NatsSink, self.url, subject="line.{key}", stream="LINE")

    async def received(self) -> list[float]:
        async with self.client() as client:
            streams = client.jetstream()
            last = (await streams.stream_info("LINE")).state.last_seq
            return [
                json.loads((await streams.get_msg("LINE", seq)).data or b"") for seq in range(1, last + 1)
            ]

    async def unfit_event(self) -> tuple[float, str]:
        return -1.0, "a b"


class TestPlainSource(SourceConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Plain]:
        yield from Plain.fixture()


class TestStreamSource(SourceConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Stored]:
        yield from Stored.fixture()


class TestSink(SinkConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Written]:
        yield from Written.fixture()


@pytest.fixture
def server() -> Iterator[Nats]:
    yield from Nats.fixture()


async def test_tls_and_a_token_and_no_fallback_to_plaintext(server: Nats, certificates: Certificates) -> None:
    url = server.url.replace("nats:", "tls:")
    source = NatsSource(url, subject="out.*", token="sesame", tls=certificates.client)
    await server.start()
    with pytest.raises(Exception, match="(?i)tls|secure"):
        async with opened(source):
            pass
    server.kill()
    own = certificates.server
    server.command += [
        "--tlsverify",
        f"--tlscacert={own.ca}",
        f"--tlscert={own.cert}",
        f"--tlskey={own.key}",
        "--auth=sesame",
    ]
    await server.start()
    sink = NatsSink(url, subject="out.{key}", token="sesame", tls=certificates.client)
    async with opened(source), opened(sink):
        await sink.write(events_of(NUMBERS, 1.5), b"")
        assert [(item.key, item.value) for item in await read_until(source, len)] == [("out.a", 1.5)]
    with pytest.raises(Exception, match="Authorization"):
        async with opened(NatsSink(url, subject="a", token="wrong", tls=certificates.client)):
            pass

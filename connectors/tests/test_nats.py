"""Plain NATS in and out against nats-server."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import nats
import pytest
from nats.aio.client import Client

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import (
    EXPANDING,
    check_expanding_backlog,
    check_trace_round_trip,
    declared,
    events_of,
    opened,
    read_until,
)
from connectors.tests.support.real_peers import Server
from meshfold.connectors import NatsSink, NatsSource, Setup, Sink, Source
from meshfold.connectors.conformance import SinkConformance, SourceConformance
from meshfold.core.errors import ConfigError, Rejected
from meshfold_connectors.conformance.harness import NUMBERS, WAIT_S
from meshfold_mesh.transport.broker import find_server

pytestmark = pytest.mark.peers


class Nats(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / "conf").write_text('jetstream { store_dir: "data", sync_interval: always }\n')
        self.command = [str(find_server()), "-a", "127.0.0.1", "-p", str(self.port), "-c", "conf"]
        self.url = f"nats://127.0.0.1:{self.port}"

    def add_settings(self, text: str) -> None:
        with (self.folder / "conf").open("a") as settings:
            settings.write(f"{text}\n")

    def use_smallest_limits(self) -> None:
        self.add_settings("max_payload: 2048\nmax_control_line: 512")

    def deny(self, key: str) -> None:
        user = f'{{ user: a, password: b, permissions: {{ publish: {{ deny: ["line.{key}"] }} }} }}'
        self.add_settings(f"authorization {{ users: [{user}] }}\nno_auth_user: a")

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

    async def send_costly(self) -> None:
        await self.publish([b"[%b0]" % (b"[]," * 300_000)])

    async def send_text(self, text: str) -> None:
        async with self.client() as client:
            await client.publish("line.a", text.encode(), headers={"traceparent": text.replace("\n", " ")})
            await client.flush()


class WithStream(Nats):
    async def start(self) -> None:
        await super().start()
        async with self.client() as client:
            await client.jetstream().add_stream(name="LINE", subjects=["line.>"])

    async def recreate(self) -> None:
        async with self.client() as client:
            await client.jetstream().delete_stream("LINE")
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

    async def rejected_event(self) -> tuple[float, str]:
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


@pytest.fixture
def stored() -> Iterator[Stored]:
    yield from Stored.fixture()


async def test_two_sinks_of_one_route_both_reach_a_stream(stored: Stored) -> None:
    await stored.start()
    events = events_of(NUMBERS, 1.5)
    for subject in ("line.panel", "line.archive", "line.archive"):
        sink = NatsSink(stored.url, subject=subject, stream="LINE")
        async with opened(sink):
            await sink.write(events, b"")
    async with stored.client() as client:
        assert (await client.jetstream().stream_info("LINE")).state.messages == 2


@pytest.mark.parametrize("stream", [None, "LINE"])
async def test_a_subject_that_is_denied_or_not_stored_rejects_only_its_events(
    server: Nats, stream: str | None
) -> None:
    server.deny("Denied")
    await server.start()
    async with server.client() as client:
        await client.jetstream().add_stream(name="LINE", subjects=["line.denied", "line.Denied", "line.a"])
    events = [events_of(NUMBERS, 1.0, key=key)[0] for key in ("denied", "Denied", "other", "a")]
    sink = NatsSink(server.url, subject="line.{key}", stream=stream)
    await sink.open(setup := Setup("tested", "tested", NUMBERS))
    with pytest.raises(Rejected, match="denies line.Denied"):
        await sink.write(events, b"")
    await sink.close()
    outcomes = setup.outcomes.take()
    assert [outcomes[id(event)] is None for event in events] == [True, False, stream is None, True]
    async with opened(sink := NatsSink(server.url, subject="line.Denied", stream=stream)):
        with pytest.raises(ConfigError, match="denies"):
            await sink.write(events, b"")


async def keep_three(server: Stored) -> None:
    await server.start()
    async with server.client() as client:
        await client.jetstream().update_stream(name="LINE", subjects=["line.>"], max_msgs=3)


async def test_what_a_stream_removes_while_the_source_is_behind_is_a_gap(stored: Stored) -> None:
    await keep_three(stored)
    async with opened(source := stored.connector()()):
        await stored.send([1])
        assert not (await source.read()).missing
        await source.ack()
        # A request for messages may still be open, and takes some of them.
        await stored.send(range(2, 600))
        gaps = [(readings := await source.read()).missing]
        while readings.items[-1].value != 599:
            await source.ack()
            gaps.append((readings := await source.read()).missing)
    assert "has removed messages" in "".join(gaps)


@pytest.mark.parametrize(("subject", "is_purged"), [(">", True), (">", False), ("line.a", True)])
async def test_what_is_deleted_while_the_source_is_offline_is_a_gap(
    stored: Stored, subject: str, is_purged: bool
) -> None:
    await stored.start()
    async with opened(source := NatsSource(stored.url, subject=subject, stream="LINE")):
        await stored.send([1])
        offset = (await source.read()).offset
        await source.ack()
    await stored.send([2])
    async with stored.client() as client:
        streams = client.jetstream()
        await (streams.purge_stream("LINE") if is_purged else streams.delete_msg("LINE", 2))
    await stored.send([3])
    async with opened(source, offset=offset):
        assert "has removed messages" in (await source.read()).missing


async def test_removed_messages_of_other_subjects_are_no_gap_for_a_source_that_waits(
    stored: Stored, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_connectors.nats.IDLE_SAVE_S", 0)
    await keep_three(stored)
    source = NatsSource(stored.url, subject="line.a", stream="LINE")
    offset = None
    async with opened(source), stored.client() as client, asyncio.timeout(WAIT_S):
        await stored.send([0])
        await read_until(source, len)
        for last in (b"3", b"5", b"7"):
            for _ in range(2):
                await client.jetstream().publish("line.other", b"0")
            while offset != last:
                readings = await source.read()
                offset = readings.offset
                assert not readings.missing
    await stored.send([1])
    async with opened(source, offset=offset):
        assert not (await source.read()).missing


async def test_a_gap_is_reported_although_no_message_follows_it(stored: Stored) -> None:
    await stored.start()
    await stored.send([1])
    async with opened(source := stored.connector()()):
        offset = (await source.read()).offset
        await source.ack()
    await stored.send([2])
    async with stored.client() as client:
        await client.jetstream().purge_stream("LINE")
    async with opened(source, offset=offset), asyncio.timeout(WAIT_S):
        assert "has removed messages" in (await source.read()).missing


async def test_a_stream_that_was_made_anew_is_a_gap(stored: Stored) -> None:
    await stored.start()
    await stored.send([1])
    async with opened(source := stored.connector()()):
        offset = (await source.read()).offset
    await stored.recreate()
    await stored.send([3, 4])
    async with opened(source, offset=offset):
        assert "read from its start" in (await source.read()).missing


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


async def test_messages_that_expand_are_spread_over_several_reads(stored: Stored) -> None:
    await stored.start()
    await stored.send(range(40))
    source = NatsSource(stored.url, subject="line.>", stream="LINE", fields=EXPANDING)
    async with opened(source, declared("str")):
        await check_expanding_backlog(source, 40)


async def test_the_trace_context_passes_through(stored: Stored) -> None:
    await stored.start()
    await check_trace_round_trip(NatsSink(stored.url, subject="line.a", stream="LINE"), stored.connector()())

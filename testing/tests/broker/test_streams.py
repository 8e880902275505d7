"""Both brokers store, find, remove and refuse the same messages."""

import base64
import time
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.brokers import AnyBroker, SimulatedBroker, restart
from mesh.tests.support.plain_server import PlainServer
from mesh.tests.support.wire_client import WireClient, WireClients
from mesh.tests.support.wire_stream import CONFIG, WireStream, code
from meshfold_testing.broker.times import parse_time

EXPECTING = b"NATS/1.0\r\nNats-Expected-Stream: S\r\nMf-Key: value\r\n\r\n"


async def test_a_stream_is_created_once_found_by_subject_and_deleted(client: WireClient) -> None:
    stream = WireStream(client)
    assert (await stream.call("STREAM.NAMES", subject="s.>"))["streams"] is None
    made = await stream.create(description="text", max_bytes=1000)
    assert made["config"].items() >= (CONFIG | {"description": "text", "max_bytes": 1000}).items()
    assert await stream.state("messages", "bytes", "first_seq", "last_seq") == [0, 0, 0, 0]
    assert code(await stream.create(description="text", max_bytes=1000)) is None
    assert code(await stream.create(max_bytes=2000)) == 10058
    assert code(await stream.create(name="T", subjects=["s.*"])) == 10065
    assert code(await stream.create(name="T", subjects=["t"], num_replicas=3)) == 10074
    assert code(await stream.create(name="T", subjects=["t"], max_bytes=2**60)) == 10047
    assert code(await stream.call("STREAM.CREATE.T", **CONFIG)) == 10056
    assert code(await client.ask("$JS.API.STREAM.CREATE.T", b"{")) == 10025
    assert code(await stream.create(name="A", subjects=["a.*"])) is None
    for subject, names in (
        ("s.>", ["S"]),
        ("s.x.y", ["S"]),
        ("*.x", ["A", "S"]),
        ("a.x.y", None),
        ("", ["A", "S"]),
    ):
        assert (await stream.call("STREAM.NAMES", subject=subject))["streams"] == names
    assert (await client.ask("$JS.API.STREAM.DELETE.S"))["success"]
    assert code(await stream.create(name="T")) is None
    assert await client.ask("s.a") == {"stream": "T", "seq": 1}


async def test_each_call_says_that_its_stream_is_missing(client: WireClient) -> None:
    stream = WireStream(client)
    answers = [
        await stream.call("STREAM.INFO.S"),
        await stream.call("STREAM.UPDATE.S", **CONFIG),
        await stream.call("STREAM.PURGE.S"),
        await stream.call("STREAM.DELETE.S"),
        await stream.call("STREAM.MSG.GET.S", seq=1),
        await stream.call("STREAM.MSG.DELETE.S", seq=1),
        await stream.call("CONSUMER.NAMES.S"),
        await stream.call("CONSUMER.INFO.S.c"),
        await stream.call("CONSUMER.DELETE.S.c"),
        await stream.consume("c"),
    ]
    assert [code(answer) for answer in answers] == [10059] * len(answers)


async def test_a_message_is_stored_with_its_headers_time_and_size(stream: WireStream) -> None:
    client = stream.client
    client.send("SUB s.a 1")
    assert await client.ask("s.a", b"data", EXPECTING) == {"stream": "S", "seq": 1}
    assert (await client.delivery()).data == b"data"
    assert await client.ask("s.b") == {"stream": "S", "seq": 2}
    first = (await stream.call("STREAM.MSG.GET.S", seq=1))["message"]
    second = (await stream.call("STREAM.MSG.GET.S", seq=2))["message"]
    assert (first["subject"], first["seq"], base64.b64decode(first["data"])) == ("s.a", 1, b"data")
    assert base64.b64decode(first["hdrs"]) == EXPECTING
    assert second.keys() == {"subject", "seq", "time"}
    now_ns = parse_time((await stream.call("STREAM.INFO.S"))["ts"])
    assert time.time_ns() - 300 * 10**9 < parse_time(first["time"]) < parse_time(second["time"]) < now_ns
    assert await stream.state("bytes") == [33 + 4 + len(EXPECTING) + 4 + 33]


async def test_a_message_for_another_stream_or_with_huge_headers_is_refused(stream: WireStream) -> None:
    answer = await stream.client.ask("s.a", headers=EXPECTING.replace(b": S", b": T"))
    assert (code(answer), answer["stream"], answer["seq"]) == (10060, "S", 0)
    assert code(await stream.client.ask("s.a", headers=EXPECTING.replace(b"value", b"v" * 65_536))) == 10097
    assert await stream.state("last_seq") == [0]


async def test_an_id_keeps_others_out_and_no_header_removes_messages(stream: WireStream) -> None:
    async def store(subject: str, header: bytes) -> Any:
        return await stream.client.ask(subject, headers=b"NATS/1.0\r\n%b\r\n\r\n" % header)

    assert await store("s.a", b"Nats-Msg-Id: x") == {"stream": "S", "seq": 1}
    assert await store("s.b", b"Nats-Msg-Id: x") == {"stream": "S", "seq": 1, "duplicate": True}
    assert await store("s.a", b"Nats-Msg-Id: y") == {"stream": "S", "seq": 2}
    assert code(await store("s.a", b"Nats-Rollup: all")) == 10111
    assert code(await store("s.a", b"Nats-TTL: 1s")) == 10166
    assert await stream.state("messages") == [2]


async def test_an_answer_to_a_subject_of_the_stream_is_stored(stream: WireStream) -> None:
    stream.client.publish("s.a", reply="s.b")
    while code(answer := await stream.call("STREAM.MSG.GET.S", last_by_subj="s.b")):
        pass
    assert answer["message"]["seq"] == 2


async def test_messages_are_found_and_counted_by_subject(stream: WireStream) -> None:
    await stream.fill("s.a", "s.b", "s.a", "s.b.c", "s.b")

    async def find(**which: object) -> int | None:
        answer = await stream.call("STREAM.MSG.GET.S", **which)
        return code(answer) or int(answer["message"]["seq"])

    assert [await find(seq=seq, next_by_subj="s.a") for seq in range(5)] == [1, 1, 3, 3, 10037]
    assert await find(seq=4, next_by_subj="s.*") == 5
    assert [await find(last_by_subj=subject) for subject in ("s.a", "s.*.*", "s.x")] == [3, 4, 10037]
    assert await find(seq=6) == 10037
    assert await find() == await find(seq=1, last_by_subj="s.a") == 10003
    for pattern, counts in (("s.a", {"s.a": 2}), ("s.*", {"s.a": 2, "s.b": 2}), ("s.x", None), ("", None)):
        assert await stream.state("subjects", subjects_filter=pattern) == [counts]


async def test_a_deleted_message_is_gone_and_its_number_is_not_used_again(stream: WireStream) -> None:
    await stream.fill("s.a", "s.a", "s.a")

    async def delete(seq: int) -> int | None:
        return code(await stream.call("STREAM.MSG.DELETE.S", seq=seq, no_erase=True))

    assert [await delete(seq) for seq in (2, 2, 1, 4)] == [None, 10043, None, 10057]
    # Which of the two it is depends on the files of the server.
    assert await delete(1) in (10043, 10057)
    assert code(await stream.call("STREAM.MSG.GET.S", seq=2)) == 10037
    assert await stream.state("messages", "bytes", "first_seq", "last_seq") == [1, 37, 3, 3]
    assert await delete(3) is None
    assert await stream.state("messages", "bytes", "first_seq", "last_seq") == [0, 0, 4, 3]
    assert (await stream.client.ask("s.a"))["seq"] == 4


async def test_a_purge_removes_what_matches_before_a_number(stream: WireStream) -> None:
    await stream.fill("s.a", "s.b", "s.a", "s.b.c", "s.a", "s.b", "s.c")
    for body, purged in (
        ({"filter": "s.a", "seq": 5}, 2),
        ({"filter": "s.x", "seq": 5}, 0),
        ({"filter": "s.*", "seq": 6}, 2),
        ({"filter": "s.b", "seq": 100}, 1),
        ({"seq": 5}, 1),
        ({}, 1),
    ):
        assert (await stream.call("STREAM.PURGE.S", **body))["purged"] == purged, body
    assert await stream.state("messages", "bytes", "first_seq", "last_seq") == [0, 0, 8, 7]


async def test_a_full_stream_refuses_new_messages_and_a_lower_limit_removes_none(
    stream: WireStream,
) -> None:
    async def limit(max_bytes: int) -> int | None:
        config = (await stream.call("STREAM.INFO.S"))["config"]
        return code(await stream.call("STREAM.UPDATE.S", **config | {"max_bytes": max_bytes}))

    assert await limit(301) is None
    await stream.fill("s.a", "s.a", "s.a", data=bytes(67))
    assert (await stream.client.ask("s.a"))["error"] == {
        "code": 503,
        "err_code": 10077,
        "description": "maximum bytes exceeded",
    }
    assert await limit(400) is None
    assert code(await stream.client.ask("s.a", bytes(68))) == 10077
    assert code(await stream.client.ask("s.a", bytes(67))) is None
    assert await limit(2**60) == 10047
    assert await limit(200) is None
    assert await stream.state("bytes", "first_seq", "last_seq") == [400, 1, 4]


async def test_a_restart_keeps_the_messages_and_loses_the_consumers(
    broker: AnyBroker, clients: WireClients, stream: WireStream
) -> None:
    await stream.fill("s.a", "s.b", "s.c")
    await stream.call("STREAM.MSG.DELETE.S", seq=3)
    await stream.consume("c")
    before = (await stream.call("STREAM.MSG.GET.S", seq=2))["message"]
    await restart(broker)
    stream = WireStream(await clients.connect())
    assert (await stream.call("STREAM.MSG.GET.S", seq=2))["message"] == before
    assert (await stream.client.ask("s.a"))["seq"] == 4
    assert await stream.state("messages", "consumer_count") == [3, 0]


async def test_the_capacity_limits_what_streams_reserve_and_hold(tmp_path: Path) -> None:
    simulated = SimulatedBroker()
    simulated.store.capacity_bytes = 10_000
    await simulated.start()
    config = f'jetstream {{ store_dir: "{tmp_path}", max_file_store: 10000 }}\n{simulated.accounts.config()}'
    real = PlainServer(tmp_path, config)
    try:
        for port in (await real.port(), simulated.port):
            async with WireClients.of(simulated, port) as clients:
                stream = WireStream(await clients.connect())
                assert code(await stream.create()) is None
                assert code(await stream.create(name="A", subjects=["a"], max_bytes=6000)) is None
                assert code(await stream.create(name="B", subjects=["b"], max_bytes=4001)) == 10047
                assert code(await stream.create(name="B", subjects=["b"], max_bytes=4000)) is None
                codes = [code(await stream.client.ask("s.a", bytes(6000))) for _ in range(3)]
                assert codes == [None, None, 10023]
    finally:
        real.stop()
        await simulated.stop()


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "allowed"), [({"max_consumers": 2}, 2), ({}, 1000)], ids=str)
async def test_a_stream_limits_its_consumers(
    client: WireClient, settings: dict[str, int], allowed: int
) -> None:
    stream = WireStream(client)
    await stream.create(**settings)
    for number in range(allowed):
        assert code(await stream.consume(f"c{number}")) is None
    assert code(await stream.consume("more")) == 10026
    assert code(await stream.consume("c0")) is None
    await stream.call("CONSUMER.DELETE.S.c0")
    assert code(await stream.consume("more")) is None


async def test_after_a_restart_with_less_space_a_reservation_cannot_change_but_can_be_deleted(
    tmp_path: Path,
) -> None:
    async def reserve(stream: WireStream) -> None:
        assert code(await stream.create()) is None
        await stream.fill("s.a", "s.a", data=bytes(3000))
        assert code(await stream.create(name="A", subjects=["a"], max_bytes=9000)) is None

    async def recover(stream: WireStream) -> None:
        lower = CONFIG | {"name": "A", "subjects": ["a"], "max_bytes": 100}
        assert code(await stream.call("STREAM.UPDATE.A", **lower)) == 10047
        assert code(await stream.call("STREAM.DELETE.A")) is None
        assert code(await stream.client.ask("s.a")) == 10023
        assert (await stream.call("STREAM.PURGE.S", filter="s.a", seq=3))["purged"] == 2
        assert code(await stream.client.ask("s.a")) is None

    simulated = SimulatedBroker()
    for capacity_bytes, step in ((10_000, reserve), (5000, recover)):
        simulated.store.capacity_bytes = capacity_bytes
        await simulated.start()
        jetstream = f'jetstream {{ store_dir: "{tmp_path}", max_file_store: {capacity_bytes} }}'
        real = PlainServer(tmp_path, f"{jetstream}\n{simulated.accounts.config()}")
        try:
            for port in (await real.port(), simulated.port):
                async with WireClients.of(simulated, port) as clients:
                    await step(WireStream(await clients.connect()))
        finally:
            real.stop()
            await simulated.stop()

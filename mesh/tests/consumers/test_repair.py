"""Commands repair a consumer that cannot restore its checkpoint."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.record_codec import Codec

pytestmark = pytest.mark.slow

NUMBERS = mf.route("edge/line/numbers", int, retention="1d")
COPIES = mf.route("worker/line/copies", int, retention="1d")


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("record", "prefix", "options", "problem", "command"),
    [
        (
            "pipeline.operators",
            b"\x91\x91",
            {"partitions": 2},
            "consumer rewind copy",
            "rewind copy",
        ),
        ("pipeline.operators", b"\xc1L\xff", {}, "has format level 255", "rewind copy"),
        ("handler.head", b"\x91", {"failover": True}, "consumer rewind copy", "rewind copy"),
    ],
)
async def test_a_command_discards_a_checkpoint_that_another_release_has_written(
    simulated_mesh: SimulatedMesh,
    record: str,
    prefix: bytes,
    options: dict[str, Any],
    problem: str,
    command: str,
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []

    def note(number: int) -> int:
        seen.append(number)
        return number

    async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
        if record.startswith("handler"):
            node.on(NUMBERS, name="copy", **options)(note)
        else:
            node.pipe(NUMBERS).map(note).scan(mf.sum_()).into(COPIES, name="copy", **options)

    encode = Codec[Any].encode
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            Codec, "encode", lambda codec, *given: prefix * (codec.name == record) + encode(codec, *given)
        )
        edge, _ = await mesh.start("edge", worker_app)
        for number in range(8):
            await edge.publish(NUMBERS, number, key=str(number))
        await mesh.until(lambda: len(seen) == 8)
        await mesh.stop("worker")
    seen.clear()
    mesh.allow_failures("copy.* cannot run")
    await mesh.start(worker_app)
    await edge.publish(NUMBERS, 8, key="8")
    # This command needs the checkpoint, so it must not discard it.
    await mesh.command("consumer seek copy --to now --yes")
    await mesh.advance("10s")
    assert not seen and problem in "".join((await mesh.status()).problems)
    await mesh.command("consumer cancel copy")

    await mesh.command(f"consumer {command} --yes")
    await mesh.advance("20s")
    assert sorted(set(seen)) == list(range(9))
    assert not (await mesh.status()).problems


@pytest.mark.parametrize("record", ["handler.head", "pipeline.head"])
async def test_a_rewind_of_an_unreadable_checkpoint_repeats_nothing_from_before_its_time(
    simulated_mesh: SimulatedMesh, record: str
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []

    async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
        if record == "handler.head":
            node.on(NUMBERS, name="copy")(seen.append)
        else:
            node.pipe(NUMBERS).scan(max, 0).into(COPIES, name="copy")
            node.on(COPIES, name="note")(seen.append)

    encode = Codec[Any].encode
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            Codec, "encode", lambda own, *given: b"\x91" * (own.name == record) + encode(own, *given)
        )
        edge, _ = await mesh.start("edge", worker_app)
        await edge.publish(NUMBERS, 1, time=datetime.now(UTC) - timedelta(hours=2))
        await edge.publish(NUMBERS, 2)
        await mesh.until(lambda: seen == [1, 2])
        await mesh.stop("worker")
    mesh.allow_failures("copy.* cannot run")
    await mesh.start(worker_app)
    await mesh.command("consumer rewind copy --since 1h --yes")
    await mesh.advance(1)
    await edge.publish(NUMBERS, 3)
    await mesh.until(lambda: 3 in seen)
    await mesh.advance(3)
    assert seen == ([1, 2, 2, 3] if record == "handler.head" else [1, 2, 3])
    if record == "pipeline.head":
        assert [event.value for event in await edge.history(COPIES)] == [1, 2, 3]

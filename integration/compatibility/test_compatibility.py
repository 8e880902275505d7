"""This version opens the files of each release, continues its work, and understands its messages."""

import shutil
from functools import partial
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

import meshfold as mf
from integration.compatibility import plant
from integration.compatibility.next_engine import changed_sources
from integration.compatibility.next_release import changed_modules
from integration.compatibility.plant import Panel, Weight, weights_of
from integration.compatibility.recording import BODIES, PACKETS, Sent, Wire, load, understood
from integration.compatibility.saved_mesh import ARCHIVE, SavedMesh, extract, reopen
from integration.compatibility.write import start_a_listener, write
from mesh.tests.support.usage_of_level_3 import understood_usage
from meshfold.core.errors import UnsupportedFormat
from meshfold.core.stores import EventLog, Keyspace
from meshfold_core.record_codec import RUNNING_LEVEL_MIN
from meshfold_mesh.connectors.peer_offset import PeerOffset
from meshfold_ops.cli.app import command_tree
from tools.formats import LEVEL_FILE, OBSOLETE_RECORDS, STOPPED_LEVEL, STOPPED_RECORDS

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
RELEASES = sorted(path.parent for path in HERE.glob(f"*/{ARCHIVE}"))
UNSUPPORTED = HERE / "level-2-disks.tar.xz"


@pytest.fixture(scope="module", params=[None, *RELEASES], ids=["this", *(path.name for path in RELEASES)])
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a release, or one that this version has just written."""
    folder: Path | None = request.param
    if folder is None:
        write(folder := tmp_path_factory.mktemp("release"))
    return folder


async def stored(node: mf.Node, route: mf.Route[Any]) -> list[Any]:
    history = await node.history(route)
    assert not history.gaps
    return list(history.values)


def needs_stop(release: Path) -> bool:
    """Return whether the nodes of a release count as offline."""
    return int((release / LEVEL_FILE).read_text()) == STOPPED_LEVEL


def test_a_released_version_has_its_files_recorded() -> None:
    if f"\n## {mf.__version__}\n" in (HERE.parents[1] / "CHANGELOG.md").read_text():
        assert HERE / mf.__version__ in RELEASES, "run `python -m integration.compatibility.write`"


def test_the_files_of_level_2_are_refused_and_left_untouched(tmp_path: Path) -> None:
    def contents() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    extract(UNSUPPORTED, tmp_path)
    before = contents()
    site = tmp_path / "local"
    nodes = [context.parent for context in tmp_path.glob("*/*/context.json")]
    assert len(nodes) > 4
    commands = [
        (
            f"voter restore {site / 'hub.backup'} --state-dir {site / 'restored'}"
            f" --key-file {site / 'root.key'} --yes"
        ),
        f"voter backup {site / 'new.backup'} --state-dir {site / 'hub'}",
        f"voter recover {site / 'hub'} --recover-to 0",
    ]
    for opener in (
        *(partial(mf.Node.open, node.name, context=node / "context.json") for node in nodes),
        *(partial(command_tree(), line.split(), standalone_mode=False) for line in commands),
        partial(mf.History.load, site / "weights.arrow", plant.weights),
    ):
        with pytest.raises(UnsupportedFormat, match=r"earlier Meshfold has written .* was not changed"):
            opener()
    assert contents() == before


def test_the_plant_continues_where_it_has_crashed(release: Path) -> None:
    async def test(mesh: SavedMesh) -> None:
        await mesh.start("hub")
        assert plant.RULES.strip() in (await mesh.command("rules export")).out
        assert (await mesh.command("upgrade status --json", check=False)).json["level"] >= RUNNING_LEVEL_MIN
        app = Panel()
        worker, panel = await mesh.start(plant.worker_app, ("panel", app))
        assert await stored(panel, plant.weights) == weights_of(1, 2, 3, 4, 5)
        limit = await anext(panel.stream(plant.limits))
        assert (limit.key, limit.value) == ("bolt", 9.5)

        # The outbox has two more. The handler, the work and the pipeline go on from their
        # positions and states.
        sensor = await mesh.start(plant.sensor_app)
        await sensor.publish(plant.weights, Weight(8))
        await mesh.advance("10s")
        assert app.handled == weights_of(6, 7, 8)
        assert await stored(panel, plant.totals) == [1, 3, 6, 10, 15, 21, 28, 36]
        assert await stored(panel, plant.counts) == [1, 2, 3, 4, 5, 6, 7, 8]

        await mesh.command("consumer redrive show")
        await mesh.until(lambda: plant.REJECTED in app.handled)
        job = await anext(worker.queue("labels", plant.jobs).consumer())
        assert job.value == "waits"
        await job.ack()
        assert await panel.call(plant.tare, 5) == 4

    reopen(release, test)


def test_the_nodes_refill_a_broker_that_has_lost_its_stream(release: Path) -> None:
    """The events come from the outboxes, and the state of the pipeline from the worker's copy of
    its changelog.
    """

    async def test(mesh: SavedMesh) -> None:
        mesh.wipe_broker()
        await mesh.start("hub")
        _, _, panel = await mesh.start(plant.sensor_app, plant.worker_app, "panel")
        await mesh.advance("30s")
        assert await stored(panel, plant.weights) == weights_of(1, 2, 3, 4, 5, 6, 7)
        assert await stored(panel, plant.totals) == [1, 3, 6, 10, 15, 21, 28]
        tasks = (await mesh.command("consumer ls --json", check=False)).json["consumers"]
        (counters,) = [task["counters"] for task in tasks if task["name"] == "totals"]
        assert not counters.get("lost_commits")

    reopen(release, test)


def test_a_link_delivers_what_only_its_journal_has(release: Path) -> None:
    async def test(mesh: SavedMesh) -> None:
        mesh.wipe_broker()
        office = await mesh.other_site("office")
        await office.start("hub")
        clerk = await office.start("clerk")
        assert await stored(clerk, plant.weights.at_site("local")) == weights_of(1, 2, 3)
        await mesh.start("hub")
        for site in (mesh, office):
            await site.start("link-1")
        await mesh.advance("20s")
        assert await stored(clerk, plant.weights.at_site("local")) == weights_of(1, 2, 3, 4, 5)

    reopen(release, test)


def test_a_backup_replaces_the_lost_voter(release: Path) -> None:
    async def test(mesh: SavedMesh) -> None:
        shutil.rmtree(mesh.folder("hub"))
        backup = mesh.root_key.with_name("hub.backup")
        await mesh.command(
            f"voter restore {backup} --state-dir {mesh.folder('hub')} --key-file {mesh.root_key} --yes"
        )
        await mesh.start("hub")
        assert plant.RULES.strip() in (await mesh.command("rules export")).out
        # The operator gets the keys from the restored voter.
        async with mf.Node.open("operator", state_dir=mesh.folder("hub")) as operator:
            assert await stored(operator, plant.weights) == weights_of(1, 2, 3, 4, 5)

    reopen(release, test)


def test_the_files_of_a_program_are_read(release: Path) -> None:
    async def test(mesh: SavedMesh) -> None:
        folder = mesh.root_key.parent
        history = mf.History.load(folder / "weights.arrow", plant.weights)
        assert list(history.values) == weights_of(1, 2, 3, 4, 5)
        graph = mf.Graph()
        with EventLog(folder / "event-log", plant.weights) as log, Keyspace(folder / "keyspace") as keyspace:
            log.replay(graph, plant.live)
            assert keyspace.get("tare") == b"12"
        assert [event.value for event in graph.latest_by_key(plant.live).values()] == [Weight(8, "nut")]

    reopen(release, test)


def test_the_packets_of_a_node_reach_a_live_reader_and_the_store(release: Path) -> None:
    async def test(mesh: SavedMesh) -> None:
        wire = Wire(mesh)
        with wire.tapped():
            received = await start_a_listener(mesh)
            await wire.replay(load(release / PACKETS, list[Sent]), beside="display")
        assert received == ([] if needs_stop(release) else [Weight(30), Weight(40, "long " * 400)])
        is_named = "sensor runs Meshfold 0.4" in (await mesh.command("status", check=False)).out
        assert is_named == needs_stop(release)
        display = mesh.node("display")
        assert display is not None
        assert await stored(display, plant.weights) == weights_of(1, 2, 3, 4, 5, 6, 7, 8)

    reopen(release, test)


def contains(new: object, old: object) -> bool:
    """Whether all that is in `old` is in `new`. That may have further fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and contains(new[name], value) for name, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(new) >= len(old) and all(map(contains, new, old, strict=False))
    return new == old


def offset_in(stored: bytes) -> object:
    """Return the offset that a sink reads from its peer, as plain data."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(PeerOffset.decode(stored).offset))


def test_no_field_of_a_message_is_refused_or_lost(release: Path) -> None:
    bodies = load(release / BODIES, dict[str, list[bytes]])
    assert {kind.split()[0] for kind in bodies} == {"record", "raft"}
    for kind, group in bodies.items():
        # The plant does not continue unless its head is read.
        is_stopped = needs_stop(release) and kind.startswith((*STOPPED_RECORDS, "record control.stream_head"))
        if is_stopped or kind.startswith(OBSOLETE_RECORDS):
            continue
        for body in group:
            old, new = understood(kind, body)
            if kind.startswith("record consumer.changelog"):
                # Snapshots and changes have become commits.
                old, new = (cast("list[object]", fields)[1:] for fields in (old, new))
            elif kind.startswith("record sink.offset"):
                new = [offset_in(body), *cast("list[object]", new)[1:]]
            elif needs_stop(release) and kind.startswith("record control.route_usage"):
                new = understood_usage(body)
            elif kind.startswith("record outbox.route"):
                # The rules now say which routes are shreddable.
                cast("dict[str, object]", old).pop("shreddable", None)
            assert contains(new, old), f"{kind}: {old} is understood as {new}"


def test_the_patch_of_the_upgrade_rehearsal_still_applies() -> None:
    for module, source in changed_modules().items():
        compile(source, module, "exec")


def test_the_patch_of_the_next_engine_still_applies() -> None:
    assert changed_sources()

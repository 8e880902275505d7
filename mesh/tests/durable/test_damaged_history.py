"""`Node.history` has a gap for each frame that it rejects, wherever that is in the route."""

import contextlib
from collections.abc import Generator, Iterable
from itertools import combinations

import pytest

import meshfold as mf
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh
from meshfold_core.history.gap import Gap
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import events_in, pack, unpack
from meshfold_security.frame import HEADER_BYTES, Header

FLEET = mf.route("{truck}/tank/litres", int, retention="1d")
LITRES = FLEET.of("truck")
VALUES = range(4)
#: An entry has the length of each frame in front of it.
HEADER_END = 4 + HEADER_BYTES


async def record(mesh: SimulatedMesh) -> mf.Node:
    """Store each value in an entry of its own, and return a reader."""
    truck, lab = await mesh.start("truck", "lab")
    for value in VALUES:
        await truck.publish(LITRES, value, until="broker")
    await mesh.stop(truck)
    return lab


def flipped(data: bytes, place: int, bits: int) -> bytes:
    changed = bytearray(data)
    changed[place] ^= bits
    return bytes(changed)


@contextlib.contextmanager
def damaged(mesh: SimulatedMesh, values: Iterable[int], place: int = -1, bits: int = 1) -> Generator[bytes]:
    """Change a byte in the entries of some values, and yield the last intact entry."""
    (stream,) = disk_of(mesh).streams.values()
    own = [row for row in stream.records.values() if row.subject.endswith(LITRES.address.encode())]
    entries = [row for row in own if row.data and events_in(unpack(row.data))]
    assert len(entries) == len(VALUES)
    for value in values:
        row = entries[value]
        stream.records[row.seq] = row._replace(data=flipped(row.data, place, bits))
    yield entries[-1].data
    stream.records.update((row.seq, row) for row in entries)


async def in_pages(node: mf.Node) -> tuple[list[int], tuple[Gap, ...]]:
    page = await node.history(LITRES, limit=1)
    values = page.values
    while page.cursor is not None:
        page = await node.history(LITRES, limit=1, cursor=page.cursor)
        values += page.values
    return values, page.gaps


@pytest.mark.slow
async def test_any_damaged_events_are_a_gap_also_in_pages_and_in_a_fleet(
    simulated_mesh: SimulatedMesh,
) -> None:
    lab = await record(simulated_mesh)
    for lost in (some for count in range(len(VALUES) + 1) for some in combinations(VALUES, count)):
        with damaged(simulated_mesh, lost):
            whole = await lab.history(LITRES)
            assert whole.values == [value for value in VALUES if value not in lost]
            assert {gap.reason for gap in whole.gaps} == ({"lost"} if lost else set())
            assert await in_pages(lab) == (whole.values, whole.gaps)
            assert {gap.route for gap in (await lab.history(FLEET)).gaps} == {gap.route for gap in whole.gaps}
            if VALUES[0] not in lost and VALUES[-1] not in lost:
                assert [gap.events for gap in whole.gaps] == [len(lost)] * bool(lost)


@pytest.mark.slow
async def test_no_change_of_its_header_hides_the_last_event(simulated_mesh: SimulatedMesh) -> None:
    lab = await record(simulated_mesh)
    with damaged(simulated_mesh, ()) as entry:
        payload_bytes = Header.parse(unpack(entry)[0]).payload_len
    # The second change makes the frame look like one without a payload.
    for place, bits in [*((place, 1) for place in range(HEADER_END)), (4 + 71, payload_bytes)]:
        with damaged(simulated_mesh, VALUES[-1:], place, bits):
            history = await lab.history(LITRES)
            assert (history.values, len(history.gaps)) == ([*VALUES[:-1]], 1), place


async def test_a_damaged_row_of_a_local_route_is_a_gap(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = mf.route("truck/tank/raw", int, retention="1d", local=True)
    truck = await simulated_mesh.start("truck")
    await truck.publish(raw, 1)
    read = LocalStore.rows

    async def damaged_rows(store: LocalStore, name: str, after: int, bytes_max: int) -> list[Row]:
        rows = await read(store, name, after, bytes_max)
        return [
            row._replace(frames=pack(flipped(own, HEADER_BYTES, 1) for own in unpack(row.frames)))
            for row in rows
        ]

    assert not (await truck.history(raw)).gaps
    monkeypatch.setattr(LocalStore, "rows", damaged_rows)
    history = await truck.history(raw)
    assert (history.values, [gap.reason for gap in history.gaps]) == ([], ["lost"])

"""A node reads what was stored since it got its right, over any number of key rotations.

Earlier events need REPLAY_READ.
"""

from typing import Any

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.storing import COUNTS, collect, consume, store, values
from meshfold.core import Event, Schema, route
from meshfold.core.errors import FrameRejected, GrantDenied
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.keys import EARLIER_KEY, FetchEarlierKey
from meshfold_security.epochs import ZERO

pytestmark = pytest.mark.slow

SETPOINT = route("edge", "line", "setpoint", schema=Schema.int(), latest=True)
READER = """
[roles.office]
reads = ["*/line/*"]
{more}
[nodes]
office = ["office"]
"""


async def rotate(mesh: SimulatedMesh, pattern: str = ">") -> None:
    await mesh.command(f"key rotate '{pattern}'")
    await mesh.advance(1)


@pytest.mark.mesh(rules=READER.format(more=""))
async def test_a_reader_that_was_off_for_longer_than_its_grants_last_reads_across_rotations(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, _ = await mesh.start("edge", "office")
    await mesh.stop("office")
    shared = edge.bridge.share(COUNTS.with_options(retention="forever"))
    for number, pattern in enumerate((">", COUNTS.text, "read.logical.edge.>")):
        await store(edge, shared, [number])
        await rotate(mesh, pattern)
    await store(edge, shared, [3])
    # Other rules replace its grant, and keep its right.
    await mesh.apply(READER.format(more='calls = ["edge/line/mode"]'))
    await mesh.advance(3)
    for name in ("edge", "hub"):
        await mesh.stop(name)
    await mesh.skip("35d")
    await mesh.start("hub")
    office = await mesh.start("office")
    counts = collect(office)
    office.bridge.read(COUNTS)
    await mesh.until(lambda: len(counts) == 4)
    assert values(counts) == [0, 1, 2, 3]


@pytest.mark.mesh(rules=READER.format(more=""))
@pytest.mark.usefixtures("fast_rate")
async def test_a_new_reader_begins_behind_what_was_stored_before_its_right(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    shared = edge.bridge.share(COUNTS)
    setpoints = edge.bridge.share(SETPOINT)
    await store(edge, shared, [1])
    await store(edge, setpoints, [900])
    await mesh.advance(3)
    await mesh.stop("edge")
    await rotate(mesh)
    office = await mesh.start("office")
    # Nobody has re-encrypted the values of a `latest` route, so their key comes with the permission.
    await office.bridge.read(SETPOINT).ready()
    assert values(list(office.bridge.graph.latest_by_key(SETPOINT).values())) == [900]
    edge = await mesh.start("edge")
    await edge.bridge.share(SETPOINT).ready()
    await mesh.advance(10)
    query = FetchEarlierKey(SETPOINT.address, ZERO, payloads=True)
    assert (await office.admin.query(EARLIER_KEY, query)).result == "before_permission"
    await store(edge, edge.bridge.share(COUNTS), [2])
    await rotate(mesh)
    counts = collect(office)
    bridge = office.bridge.read(COUNTS, since="first")
    await mesh.until(lambda: counts)
    assert (values(counts), bridge.counters["dropped"]) == ([2], {"epoch_unknown": 1})

    await mesh.apply(READER.format(more="reads_since = 2030-01-01"))
    office = await mesh.restart("office")
    counts = collect(office)
    office.bridge.read(COUNTS, since="first")
    await mesh.until(lambda: values(counts) == [1, 2])


@pytest.mark.mesh(rules="")
async def test_the_suggested_grant_opens_the_past_of_a_fleet(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    fleet = route("{van}/gps/km", float, retention="1d")
    van = await mesh.start("van-3")
    await van.publish(fleet.of("van-3"), 1.0, until="broker")
    await rotate(mesh)
    await mesh.apply('[roles.lab]\nreads = ["*/gps/km"]\n[nodes]\nlab = ["lab"]')
    lab = await mesh.start("lab")
    with pytest.raises(GrantDenied) as denied:
        await lab.history(fleet)
    await mesh.command(str(denied.value).rpartition("meshfold ")[2])
    await mesh.advance(5)
    assert (await lab.history(fleet)).values == [1.0]


async def test_a_right_that_had_a_break_begins_again_and_its_reader_stops_at_the_break(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    shared = edge.bridge.share(COUNTS)
    consume(office, [])
    await store(edge, shared, [1])
    await shared.reached("processed")
    grants = list(parts_of(office).me.grants)
    await mesh.stop("office")
    for grant_hash in grants:
        await mesh.command(f"grant revoke {grant_hash.hex()}")
    await store(edge, shared, [2])
    await rotate(mesh)
    await mesh.command(f"grant issue office {COUNTS.text} --action META_READ --action PAYLOAD_OPEN")
    await store(edge, shared, [3])
    office = await mesh.start("office")
    counts: list[Event[Any]] = []
    with pytest.raises(GrantDenied, match="stored before it was granted access"):
        await consume(office, counts).ready()
    await mesh.command(f"grant issue office {COUNTS.text} --action REPLAY_READ")
    await mesh.until(lambda: values(counts) == [2, 3])

    async def ask(node: Node, address: str, epochs: tuple[int, ...]) -> str:
        return (await node.admin.query(EARLIER_KEY, FetchEarlierKey(address, epochs, payloads=True))).result

    current = parts_of(edge).sealing.keyring.epochs.timeline(COUNTS.addr.tokens)[-1][1]
    assert await ask(office, COUNTS.address, current) == "not_ended"
    with pytest.raises(GrantDenied):
        await ask(office, SETPOINT.address, ZERO)


async def test_a_node_whose_key_packet_fails_does_not_hold_up_the_others(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    _, edge = await mesh.start("archive", "edge")
    hub = mesh.node("hub")
    assert hub is not None
    tree = control_of(hub).policy_store.tree
    packet = tree.packet

    def fails_for_the_archive(*arguments: Any, **options: Any) -> bytes:
        if arguments[2].name == "archive":
            raise FrameRejected("limit", "too many keys")
        return packet(*arguments, **options)

    monkeypatch.setattr(tree, "packet", fails_for_the_archive)
    await rotate(mesh)
    assert any(vector[0] == 1 for _, _, vector in parts_of(edge).sealing.keyring.held())

"""A count in a checkpoint that no consumer can have is damage, and costs no memory."""

import msgspec
import pytest

import meshfold as mf
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.partitions.assignment import ASSIGNMENT, Assignment

LITRES = mf.route("pump/flow/litres", int, retention="7d")
DOUBLED = mf.route("office/flow/doubled", int, retention="7d")


@pytest.mark.parametrize("fields", [[1, 2**62], [1, 65], [1, -1], [1, 2, {}, [[0, []]]]], ids=str)
def test_an_assignment_with_a_false_number_of_partitions_is_not_decoded(fields):
    with pytest.raises(msgspec.DecodeError, match="cannot have"):
        Assignment.of({ASSIGNMENT: msgspec.msgpack.encode(fields)})


@pytest.mark.parametrize("count", [2**62, 65_536, -1])
def test_a_commit_with_a_false_number_of_results_is_not_decoded(count):
    def decode(count):
        record = ["commit", 1, 1, {}, [["a/b/c", 1, count, b"", b"", b""]]]
        return CHANGELOG_RECORD.decode(prefix + msgspec.msgpack.encode(record))

    prefix = b"\xc1L" + bytes([CHANGELOG_RECORD.since])
    assert decode(65_535).outputs[0].count == 65_535
    with pytest.raises(msgspec.DecodeError, match="cannot have"):
        decode(count)


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 2])
async def test_status_names_a_false_assignment_and_a_rewind_repairs_it(
    simulated_mesh, monkeypatch, partitions
):
    mesh = simulated_mesh
    commit = BrokerCheckpoints.commit

    async def falsified(self, parts, *rest):
        await commit(self, {**parts, ASSIGNMENT: msgspec.msgpack.encode([1, 2**62])}, *rest)

    async def office(node, stop):
        doubled = node.pipe(LITRES).map(lambda litres: 2 * litres)
        doubled.into(DOUBLED, name="double", failover=True, partitions=partitions)

    async def has(*values):
        await mesh.advance("20s")
        return sorted(event.value for event in await pump.history(DOUBLED)) == list(values)

    pump, _ = await mesh.start("pump", ("office", office))
    await pump.publish(LITRES, 1, key="a")
    assert await has(2)
    with monkeypatch.context() as patch:
        patch.setattr(BrokerCheckpoints, "commit", falsified)
        await pump.publish(LITRES, 2, key="a")
        assert await has(2, 4)
        mesh.kill("office")
    mesh.allow_failures("cannot have 4611686018427387904 partitions")
    await mesh.restart("office")
    await pump.publish(LITRES, 3, key="a")
    assert await has(2, 4)
    status = " ".join((await mesh.command("status", check=False)).out.split())
    assert "cannot have 4611686018427387904 partitions" in status
    assert "`meshfold consumer rewind double`" in status

    await mesh.command("consumer rewind double --yes")
    assert await has(2, 4, 6)
    await mesh.restart("office")
    await pump.publish(LITRES, 4, key="a")
    assert await has(2, 4, 6, 8)
    assert "consumer double" not in (await mesh.command("status", check=False)).out

"""A writer that names an invented or outdated key neither delays nor stops a reader."""

import asyncio
import hashlib

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, store
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.entry import EntryHeader, Sections
from meshfold_mesh.protocol.store import Retention
from meshfold_security import Header
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES
from meshfold_security.seal import SIG_DOMAIN, signed_bytes
from meshfold_security.stored import stored_address

pytestmark = pytest.mark.slow

#: Where a header has the epoch of the root key.
EPOCH = slice(80, 82)


def with_epoch(writer: Node, frame: bytes, epoch: int) -> bytes:
    """Return a frame that names another epoch, and has a valid signature."""
    header = bytearray(frame[:HEADER_BYTES])
    header[EPOCH] = epoch.to_bytes(2)
    body = frame[HEADER_BYTES:-SIGNATURE_BYTES]
    meta_bytes = Header.parse(frame).meta_len
    digest = hashlib.sha256(body[meta_bytes:]).digest()
    said = signed_bytes(stored_address(COUNTS.addr).digest, bytes(header), body[:meta_bytes], digest)
    return bytes(header) + body + parts_of(writer).me.keys.sign(SIG_DOMAIN, said)


async def forger(edge: Node, stop: asyncio.Event) -> None:
    log = parts_of(edge).store.routes.log
    declared = await log.declare(COUNTS, "at_least_once", Retention())
    stamp = await log.sealer.wait_for_stamp(COUNTS)
    sealed = [
        log.sealer.seal(COUNTS, Sections(seq, 1, b"meta", b"payload"), stamp, EntryHeader())[0]
        for seq in range(1, 21)
    ]
    forged = [with_epoch(edge, frame, 1 + number) for number, frame in enumerate(sealed)]
    await log.entry_store.store_with_retries(COUNTS, forged, declared)


async def test_events_under_invented_keys_become_dead_letters(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start(("edge", forger), "office")
    edge = await mesh.restart("edge", lambda node, stop: asyncio.sleep(0))
    await store(edge, edge.bridge.share(COUNTS), [7])

    saved: list[int] = []
    handler = office.on(COUNTS, name="save")(saved.append)
    await mesh.until(lambda: saved == [7], within=5)
    assert handler.counters["dropped"] == {"epoch_unknown": 20}
    assert handler.counters["dead_letters"] == 20

    # An epoch that was invented is readable once it exists.
    await mesh.command("key rotate '>'")
    await mesh.advance(1)
    await store(edge, edge.bridge.share(COUNTS), [8])
    await mesh.until(lambda: saved == [7, 8], within=5)


@pytest.mark.soak_variants
@pytest.mark.mesh(rules="")
@pytest.mark.parametrize("delivery", ["at_least_once", "latest"])
async def test_a_key_from_before_its_permission_does_not_stop_the_reader_of_a_fleet(
    simulated_mesh: SimulatedMesh, delivery: str
) -> None:
    mesh = simulated_mesh
    fleet = mf.route("{vehicle}/gps/position", int, retention="1d")
    own = fleet.of("bad")
    saved: list[int] = []
    stored: list[object] = []

    async def bad(node: Node, stop: asyncio.Event) -> None:
        log = parts_of(node).store.routes.log
        frames = log.sealer.seal(
            own, Sections(1, 1, b"m", b"p"), await log.sealer.wait_for_stamp(own), EntryHeader()
        )
        if delivery == "latest":
            await log.declare(own, delivery, Retention())
        await poll_until(lambda: bool(saved))
        stored.append(
            await log.entry_store.store_with_retries(
                own, frames, await log.declare(own, delivery, Retention())
            )
        )

    _, honest = await mesh.start(bad, "honest")
    await mesh.command("key rotate '>'")
    await mesh.skip("10m")
    await mesh.apply('[roles.tracker]\nreads = ["*/gps/*"]\n[nodes]\ntracker = ["tracker"]')
    tracker = await mesh.start("tracker")
    handler = tracker.on(fleet, name="save")(saved.append)
    await honest.publish(fleet.of("honest"), 1, until="broker")
    await mesh.until(lambda: stored)
    await honest.publish(fleet.of("honest"), 2, until="broker")
    await mesh.until(lambda: saved == [1, 2], within=30)
    assert (handler.counters["dropped"], handler.counters["dead_letters"]) == ({"epoch_unknown": 1}, 0)

"""What crosses a link beside the events, in the simulation:
calls, write requests, payloads, revocations and spans.
"""

import asyncio
from collections.abc import Awaitable

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core import Event, WriteBinding
from meshfold.core.errors import GrantDenied, TransportTimeout, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import Retention
from meshfold_mesh.protocol.links import LINK_REVOKED, ReportRevocations
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.sites.state.folder import LinkFolder
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_mesh.sites.state.mirror import wrap
from meshfold_security.revocations import FormerProducer, Revocations

pytestmark = pytest.mark.slow

STOP = mf.call("press/control/stop", int, str)
RESET = mf.call("press/private/reset", int, str)
SPEED = WriteBinding.logical("press", "control", "speed", schema=mf.Schema.int())
STROKES = mf.route("press/ram/strokes", int, retention="7d")
PICTURES = mf.route("press/camera/picture", bytes, retention="7d", layer="bulk", lazy_bytes=2**24)


async def edge_of(centre: SimulatedMesh, options: str = "") -> SimulatedMesh:
    edge = await centre.add_site("edge")
    await centre.link(edge, back=["press/>", PICTURES.address], options=options)
    return edge


async def test_a_call_crosses_with_its_answer_or_its_error_if_the_rules_serve_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    edge = await edge_of(centre, 'serves = ["press/control/>"]')
    press = await edge.start("press")
    office = await centre.start("office")

    async def stop(seconds: int) -> str:
        if seconds < 0:
            raise ValueError("that is in the past")
        return f"stopped for {seconds} s"

    with pytest.raises(TransportTimeout, match="no node there serves it") as refused:
        await office.call(STOP.at_site("edge"), 5)
    assert not refused.value.fields["may_have_run"]
    press.serve(STOP)(stop)
    press.serve(RESET)(stop)
    assert await office.call(STOP.at_site("edge"), 5) == "stopped for 5 s"
    with pytest.raises(ValueError, match="in the past"):
        await office.call(STOP.at_site("edge"), -1)
    with pytest.raises(GrantDenied, match="`serves`"):
        await office.call(RESET.at_site("edge"), 5)


async def test_requests_to_a_site_without_a_direct_link_are_rejected_at_once(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    far = await centre.add_site("far")
    rules = '[roles.remote]\ncalls = ["press/control/>@*"]\n[nodes]\nremote = ["office"]\n'
    await far.apply(rules)
    office = await far.start("office")

    async def assert_rejected(request: Awaitable[object]) -> None:
        began_s = centre.elapsed_s
        with pytest.raises(WiringError, match=r"no direct link to edge.*link ls"):
            await request
        assert centre.elapsed_s - began_s < 1

    await assert_rejected(office.call(STOP.at_site("edge"), 5))
    edge = await edge_of(centre, f'serves = ["press/control/>"]\npayloads = ["{PICTURES.address}"]')
    (row,) = (await centre.command("link ls --json")).json["links"]
    await centre.link(far, routes=[">@edge"])
    await far.apply(f'{rules}[links.{centre.name}]\norigins = {{ edge = "{row["fingerprint"]}" }}')
    events: list[Event[bytes]] = []
    pictures = mf.route("press/camera/still", bytes, retention="7d", lazy_bytes=2**24)
    office.bridge.graph.observe(pictures.at_site("edge"), events.append)
    office.bridge.read(pictures.at_site("edge"))
    press = await edge.start("press")
    path = edge.folder("press") / "picture"
    path.write_bytes(bytes(1000))
    press.bridge.share(pictures)
    press.bridge.graph.payloads.publish_file(pictures, path)
    await centre.until(lambda: events)
    await assert_rejected(office.call(STOP.at_site("edge"), 5))
    await assert_rejected(office.request(SPEED.request.at_site("edge"), 5))
    await assert_rejected(office.bridge.graph.payloads.aopen(events[0]))


@pytest.mark.soak_variants
@pytest.mark.parametrize("clock", ["-2h", "+2h"])
async def test_a_call_or_a_setpoint_that_the_relay_holds_never_runs_after_its_deadline(
    simulated_mesh: SimulatedMesh, clock: str
) -> None:
    centre = simulated_mesh
    edge = await edge_of(centre, 'serves = ["press/control/>"]')
    await centre.apply('[roles.remote]\ncalls = ["press/control/>@*"]\n[nodes]\nremote = ["office"]')
    press = await edge.start("press")
    office = await centre.start("office")
    ran: list[int] = []

    @press.serve(STOP)
    async def stop(number: int) -> str:
        ran.append(number)
        return "stopped"

    press.bridge.graph.observe(SPEED.request, lambda event: ran.append(event.value))
    press.bridge.share(SPEED.request)
    for machine in ("broker", "hub", "link-1", "press"):
        edge.set_clock(machine, clock)
    await centre.advance(40)

    async def ask(number: int, timeout_s: float) -> list[object]:
        call = office.call(STOP.at_site("edge"), number, timeout=timeout_s)
        request = office.request(SPEED.request.at_site("edge"), number + 1, timeout=timeout_s)
        return list(await asyncio.gather(call, request, return_exceptions=True))

    answer, written = await ask(10, 10)
    assert (answer, getattr(written, "owner", written)) == ("stopped", "press@edge")
    with centre.pause("relay"):
        late = await ask(20, 2)
        await centre.advance(1)
    assert [type(error) for error in late] == [TransportTimeout] * 2
    await centre.advance(10)
    with centre.delay("relay", 1):
        assert (await ask(30, 20))[0] == "stopped"
    assert sorted(ran) == [10, 11, 30, 31]


async def test_a_lazy_payload_crosses_only_when_it_is_opened_and_the_rules_allow_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    edge = await edge_of(centre)
    press = await edge.start("press")
    office = await centre.start("office")
    picture = centre.random.randbytes(200_000)
    path = edge.folder("press") / "picture"
    path.write_bytes(picture)
    events: list[Event[bytes]] = []
    office.bridge.graph.observe(PICTURES.at_site("edge"), events.append)
    office.bridge.read(PICTURES.at_site("edge"))
    press.bridge.share(PICTURES)
    forwarded = mf.route("office/line/pictures", bytes)
    office.bridge.graph.pipe(PICTURES.at_site("edge")).dedupe().into(forwarded)
    published = press.bridge.graph.payloads.publish_file(PICTURES, path)
    await centre.until(lambda: events)
    assert events[0].id == published.id
    assert (await centre.command("link show edge --json")).json["received_bytes"] < 20_000
    with pytest.raises(GrantDenied, match="`payloads`"):
        await office.bridge.graph.payloads.aopen(events[0])
    await edge.apply(
        f'[links.{centre.name}]\nsends = ["{PICTURES.address}"]\npayloads = ["{PICTURES.address}"]'
    )
    await centre.advance(5)
    assert (await office.bridge.graph.payloads.aopen(events[0])).value == picture
    assert (await office.bridge.graph.payloads.aopen(forwarded)).value == picture


async def test_after_a_revocation_has_crossed_no_end_can_add_events_of_that_producer(
    simulated_mesh: SimulatedMesh,
) -> None:
    """The end holds one event back, and stores it later:
    the same as one that the former producer signs afterwards.
    """
    centre = simulated_mesh
    edge = await edge_of(centre)
    press = await edge.start("press")
    office = await centre.start("office")
    events: list[Event[int]] = []
    office.bridge.graph.observe(STROKES.at_site("edge"), events.append)
    office.bridge.read(STROKES.at_site("edge"))
    with centre.disconnect("relay"):
        await press.publish(STROKES, 1, until="broker")
        await centre.advance(5)
        await edge.stop("press")
        await edge.command("node retire press")
        await centre.advance(60)
    await centre.until(lambda: events, 120)
    await centre.advance(60)
    assert "revoke" in (await centre.command("node audit --node hub")).out

    with open_journal(LinkFolder(edge.folder("link-1"), centre.name).journal) as journal:
        bundle = journal.bundle(journal.outgoing[STROKES.address], 1)
    link = centre.node("link-1")
    assert link is not None
    late = await centre.start("late")
    seen: list[Event[int]] = []
    late.bridge.graph.observe(STROKES.at_site("edge"), seen.append)
    late.bridge.read(STROKES.at_site("edge"))
    await centre.until(lambda: seen)
    log = parts_of(link).store.routes.log
    mirror = mirror_of(STROKES.addr, "edge")

    async def store_again() -> None:
        await log.declare(mirror, "at_least_once", Retention())
        await log.append(mirror, wrap(1, bundle, payloads=True))

    await link._reply(store_again())
    await centre.until(
        lambda: all(parts_of(node).diagnostics.refusals.rejected.get("revoked") for node in (office, late))
    )


async def test_the_revocations_of_a_site_hide_nothing_that_the_link_does(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    edge = await edge_of(centre)
    their_voter, voter, link = edge.node("hub"), centre.node("hub"), centre.node("link-1")
    assert their_voter is not None and voter is not None and link is not None
    invented = [FormerProducer(STROKES.address, number.to_bytes(8), (1,)) for number in range(200)]
    statement = Revocations.write(control_of(their_voter).authority.issuer, invented)
    await link.admin.query(LINK_REVOKED, ReportRevocations("edge", statement))
    parts_of(voter).diagnostics.audit.record("link-1", "link", "thief", True, "fingerprint")
    await centre.advance(11)
    assert any(entry.route == "thief" for entry in parts_of(voter).diagnostics.audit.tail(1000).entries)

"""The page of a consumer adds up its partitions, and has only what its viewer may see."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from typing import Any

import msgspec
import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.members import list_members
from meshfold_ops.console.consumer_feed import consumer_feed, consumers_feed
from meshfold_ops.console.dead_letters import dead_letter_feed, redrive
from tools.sample_depots import DEPOTS, LATE, TOTAL, UNKNOWN, declare_fares, upload_late_trips, upload_trips

pytestmark = pytest.mark.slow

RULES = """
closed = true

[roles.depot]
offline_max = "3d"

[roles.centre]
runs = ["shares"]
reads = ["*/taxi/trips"]

[roles.analyst]
reads = ["*/taxi/trips", "centre/taxi/fares"]

[roles.dispatch]
reads = ["*/taxi/trips"]

[roles.operator]
admin = true

[nodes]
depot = ["depot-*", "guest"]
centre = ["centre"]
analyst = ["analyst"]
dispatch = ["dispatch"]
operator = ["console"]
"""


async def first(feed: AsyncGenerator[Any]) -> Any:
    async with contextlib.aclosing(feed):
        return await anext(feed)


def stages_of(page: Any) -> dict[str, Any]:
    return {box.title: box for box in page.drawing.boxes.values() if box.kind == "stage"}


@pytest.mark.mesh(rules=RULES)
async def test_an_incident_is_shown_as_far_as_the_role_allows(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("fares")
    centre, console, analyst, dispatch, guest, *depots = await mesh.start(
        "centre", "console", "analyst", "dispatch", "guest", *DEPOTS
    )
    declare_fares(centre)
    by_name = dict(zip(DEPOTS, depots, strict=True))
    begin_ns = await upload_trips(by_name)
    # Nothing is late that a new pipeline finds in the store.
    await mesh.advance(10)
    await upload_late_trips(by_name, begin_ns)
    await mesh.stop("depot-west")
    stopped_ms = time.time_ns() // 10**6
    await mesh.advance("2m")

    page = await first(consumer_feed(console, "fares/centre"))
    assert (page.consumer.lag, page.consumer.dropped) == (0, {"late": LATE})
    window = stages_of(page)["window"]
    assert (window.received, window.dropped, window.state) == (TOTAL - UNKNOWN, {"late": LATE}, {"key": 3})
    assert window.emitted == page.consumer.counters["published"]
    assert 3 < (stopped_ms - page.watermark_ms) / 3_600_000 < 5
    assert page.waiting_for[0].producer == "depot-west"
    gaps = {gap.cause: gap for gap, _ in page.gaps.rows}
    assert (gaps["dead_letter"].device, gaps["late"].state) == ("depot-east", "filled")
    assert ["IndexError" in letter.reason for letter in page.letters.letters] == [True] * UNKNOWN
    members = await list_members(console.admin.query)
    seen = {member.name: member.last_seen_ms for member in members}
    assert seen["centre"] is None and seen["depot-west"] == pytest.approx(stopped_ms, abs=5000)

    read = await first(consumer_feed(analyst, "fares/centre"))
    assert stages_of(read) == stages_of(page) and read.gaps == page.gaps
    assert (read.letters.dead, read.letters.letters, read.waiting_for) == (UNKNOWN, [], None)
    assert "admin = true" in read.letters.error
    limited = await first(consumer_feed(dispatch, "fares/centre"))
    assert not limited.drawing.boxes and b"taxi/fares" not in msgspec.json.encode(limited)
    assert (await first(consumers_feed(guest, ""))).consumers == []
    with pytest.raises(mf.MeshfoldError, match="there is no consumer fares"):
        await first(consumer_feed(guest, "fares/centre"))

    await mesh.stop("centre")
    stopped = await first(consumer_feed(console, "fares/centre"))
    assert stopped.consumer.state in ("stopped", "unreachable")
    assert (stopped.consumer.dead, stopped.consumer.dropped, stopped.gaps) == (UNKNOWN, None, None)


async def test_partitions_are_added_up_and_a_rewind_shows_its_progress(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("shares")
    await mesh.apply(
        '[roles.operator]\nadmin = true\nruns = ["shares"]\n[nodes]\noperator = ["centre", "console"]'
    )
    centre = await mesh.start("centre")
    numbers = mf.route("centre/in/numbers", int, retention="7d")
    shares = mf.route("centre/out/shares", int, retention="7d")
    failing = {7}

    def checked(number: int) -> int:
        if number in failing:
            raise ValueError(number)
        return number

    counts = centre.pipe(numbers).map(checked).scan(mf.count())
    counts.into(shares, name="shares", partitions=2, retry=mf.Retry(3, backoff="5s", factor=1))
    for number in range(40):
        await centre.publish(numbers, number, key=f"k{number % 8}", until="broker")
    await mesh.advance("1m")
    page = await first(consumer_feed(centre, "shares"))
    assert [task.state for task in page.consumer.tasks] == ["running"] * 2
    assert [(box.received, box.emitted, box.state) for box in stages_of(page).values()] == [
        (39, 39, {}),
        (39, 39, {"key": 8}),
    ]
    assert (page.consumer.is_rewinding, page.replayed) == (False, None)
    assert [own.name for own in (await first(consumers_feed(centre, "centre"))).consumers] == ["shares"]
    assert (await first(consumers_feed(centre, "other"))).consumers == []

    (letter,) = page.letters.letters
    choice = msgspec.json.encode({"holder": page.letters.holder, "event": letter.event}).decode()
    assert [row.value for row in (await first(dead_letter_feed(centre, choice))).letters] == ["7"]
    failing.clear()

    async def console(node: mf.Node, stop: asyncio.Event) -> None:
        assert (await redrive(node, choice)).events == 1

    await mesh.start(console)
    await mesh.advance("10s")
    assert (await first(consumer_feed(centre, "shares"))).consumer.dead == 0

    failing.update(range(20, 40))
    await mesh.command("consumer rewind shares --yes")
    await mesh.advance("3s")
    page = await first(consumer_feed(centre, "shares"))
    assert page.consumer.is_rewinding and 0 < page.replayed < 1 and 0 < page.consumer.lag <= 40
    failing.clear()
    await mesh.advance("1m")
    page = await first(consumer_feed(centre, "shares"))
    assert (page.consumer.is_rewinding, page.consumer.lag, page.consumer.dead) == (False, 0, 0)

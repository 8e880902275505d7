"""What the console shows to developers: records, history, exceptions, dead letters and rules."""

import asyncio
import json
import random
import time
from dataclasses import dataclass
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.failover import LEASE_S
from mesh.tests.support.storing import READING
from mesh.tests.support.waiting import WAIT_S, until
from mesh.tests.support.window_results import hourly_result
from meshfold.core import Action, Graph
from meshfold.security import Capability
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_ops.console.envelope import ALL_KEYS, LINES_MAX, SPANS_MAX, Envelope
from meshfold_ops.console.event_rows import point_of, rows_of
from meshfold_ops.console.history_feed import ROWS_MAX
from ops.tests.support.console_client import console, feed

pytestmark = pytest.mark.slow


@dataclass
class Address:
    town: str


@dataclass
class Order:
    cents: int
    to: Address
    tags: list[str]


ORDERS = mf.route("hub/sales/orders", Order, retention="1d")
NUMBERS = mf.route("hub/line/numbers", int, retention="1d")
RESULTS = mf.route("hub/line/results", int, retention="7d")


def redrive(held: dict[str, Any], event: str | None = None) -> dict[str, Any]:
    """Return the arguments of the request that redrives dead letters."""
    return {
        "url": "api/actions/redrive",
        "params": {"of": json.dumps({"holder": held["holder"], "event": event})},
    }


def test_the_row_of_a_result_has_the_bounds_of_its_window() -> None:
    (row,) = rows_of([hourly_result(mf.route("hub/line/means", float), 1)])
    assert row.bounds_ms == {"window_start": 3_600_000, "window_end": 7_200_000}


def test_a_long_name_is_not_repeated_for_each_number_below_it() -> None:
    with Graph() as graph:
        value = {"x" * 8000: dict.fromkeys("abcdefghijklmnopqrstuvwx", 1)}
        _, _, numbers, *_ = point_of(graph.publish(mf.route("a/b/c", dict[str, dict[str, int]]), value))
    assert len(numbers) == 24 and sum(map(len, numbers)) < 10_000


async def test_records_have_a_cell_for_each_field_and_the_newest_come_first(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        await hub.publish(ORDERS, Order(1, Address("north"), []), until="broker")
        async with feed(client, "route", ORDERS.text) as values:
            await values(lambda found: found["recent"])
            hub.publish(ORDERS, Order(2**60 + 1, Address("south"), ["gift"]))
            new, old = (await values(lambda found: len(found["recent"]) == 2))["recent"]
    assert new["cells"] == [["cents", str(2**60 + 1)], ["to.town", "south"], ["tags", '["gift"]']]
    assert old["cells"][0] == ["cents", "1"]


async def test_a_history_has_the_newest_rows_and_the_extremes_of_its_time(mesh: LocalMesh) -> None:
    begin_ms = time.time_ns() // 10**6 - 10**6
    seconds = random.Random(1).sample(range(600), 600)
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        for second in seconds:
            hub.publish(NUMBERS, 9999 if second == 150 else second, time=(begin_ms + 1000 * second) * 10**6)
        await hub.publish(NUMBERS, -1, until="broker")
        span = {"route": NUMBERS.text, "since_ms": begin_ms + 99_500, "until_ms": begin_ms + 499_500}
        async with feed(client, "history", json.dumps(span)) as history:
            past = await history(lambda found: "rows" in found)
        for wrong in (
            "{",
            json.dumps({"route": RESULTS.text}),
            json.dumps(span | {"until_ms": -(10**18)}),
            json.dumps(span | {"before": "x"}),
        ):
            async with feed(client, "history", wrong) as history:
                assert list(await history(bool)) == ["error"]
    assert (past["events"], past["gaps"]) == (400, [])
    assert [int(row["cells"][0][1]) for row in past["rows"]] == list(range(499, 499 - ROWS_MAX, -1))
    numbers = [fields["value"] for _, _, fields, *_ in past["points"]]
    assert (min(numbers), max(numbers)) == (100, 9999)


@pytest.mark.parametrize("keys", [2, LINES_MAX + 1])
def test_an_envelope_is_bounded_and_loses_no_spike(keys: int) -> None:
    envelope = Envelope()
    for number in range(20_000):
        envelope.add(
            (
                number * 1000.0,
                str(number % keys),
                {"bar": 50 if number == 12_345 else number % 7},
                f"e{number}",
                "tainted" if number == 7003 else None,
            )
        )
    points = envelope.points()
    assert SPANS_MAX / 2 < len(points) <= 2 * SPANS_MAX * keys and points == sorted(
        points, key=lambda point: point[0]
    )
    assert [event for *_, event, mark in points if mark] == ["e7003"]
    assert {key for _, key, *_ in points} == ({"0", "1"} if keys == 2 else {ALL_KEYS})
    assert [(time_ms, event) for time_ms, _, fields, event, _ in points if fields["bar"] == 50] == [
        (12_345_000, "e12345")
    ]


async def test_tracebacks_and_dead_letters_go_only_to_who_may_read_them_and_only_they_redrive(
    mesh: LocalMesh,
) -> None:
    handled: list[int] = []
    refused = {4111, 4112}
    mesh.node("outsider", granted=False)
    mesh.grant("outsider", Capability(READING, NUMBERS.address))
    async with (
        mesh.node("hub") as hub,
        console(mesh, "operator") as (admin, _, _),
        console(mesh, "outsider") as (guest, _, _),
    ):

        @hub.on(NUMBERS, retry=mf.Retry(0))
        async def charge(card: int) -> None:
            if card in refused:
                raise LookupError(f"no card {card}")
            handled.append(card)

        for card in sorted(refused):
            await hub.publish(NUMBERS, card, until="processed")
        async with (
            feed(admin, "mesh"),
            feed(admin, "exceptions") as raised,
            feed(admin, "letters") as letters,
        ):
            (row,) = (await raised(lambda found: "node/hub" in found))["node/hub"]["rows"]
            assert "in charge" in row["traceback"] and row["text"] == "LookupError: no card 4111"
            (held,) = (await letters(lambda found: [held["dead"] for held in found["holders"]] == [2]))[
                "holders"
            ]
        newest = held["letters"][0]
        choice = redrive(held, newest["event"])["params"]["of"]
        async with feed(admin, "letter", choice) as letter:
            assert (await letter(bool))["letters"][0]["value"] == "4112"

        async with (
            feed(guest, "mesh") as mesh_feed,
            feed(guest, "exceptions") as raised,
            feed(guest, "letters") as letters,
        ):
            seen = [
                await mesh_feed(lambda found: found.get("mesh", {}).get("problems")),
                await raised(lambda found: found.get("node/hub", {}).get("withheld")),
                await letters(bool),
            ]
        for name, subject in (("letter", choice), ("rules", "")):
            async with feed(guest, name, subject) as refusal:
                assert list(await refusal(bool)) == ["error"]
        assert "no card" not in str(seen)

        refused.clear()
        assert (await guest.post(**redrive(held))).status_code == 403
        assert (
            await admin.post(**redrive(held), headers={"origin": "http://evil.example"})
        ).status_code == 403
        assert (await admin.post(**redrive(held), headers={"authorization": ""})).status_code == 401
        assert (await admin.get(**redrive(held))).status_code in (404, 405)
        assert (await admin.post("api/actions/redrive?of=[]")).status_code == 409
        assert (await admin.post(**redrive(held, newest["event"]))).json() == {"events": 1}
        await until(lambda: charge.counters["dead_letters"] == 1)
        assert handled == [4112]
        assert "nothing was redriven" in (await admin.post(**redrive(held, newest["event"]))).json()["error"]


async def test_dead_letters_of_a_queue_and_of_a_failover_pipeline_are_listed_and_redriven(
    mesh: LocalMesh,
) -> None:
    divisors = [0]
    mesh.grant("hub", Capability(Action.OWN, "state.internal.consumers.>"))
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        await hub.publish(NUMBERS, 12, until="broker")

        @hub.pipeline("shares", failover=True, lease=LEASE_S)
        def shares(graph: Graph) -> None:
            graph.pipe(NUMBERS).map(lambda number: number // divisors[0]).into(RESULTS)

        async with (
            hub.queue("jobs", NUMBERS, lease=LEASE_S).consumer() as jobs,
            hub.stream(RESULTS) as results,
        ):
            await (await anext(jobs)).nack(retryable=False, reason="no paper")
            async with (
                feed(client, "mesh"),
                feed(client, "watch", "health"),
                feed(client, "letters") as letters,
            ):
                queue, pipeline = (await letters(lambda found: len(found["holders"]) == 2))["holders"]
            assert (
                "no paper" in queue["letters"][0]["reason"]
                and "ZeroDivision" in pipeline["letters"][0]["reason"]
            )
            divisors[0] = 4
            for held in (queue, pipeline):
                async with feed(
                    client, "letter", redrive(held, held["letters"][0]["event"])["params"]["of"]
                ) as letter:
                    assert (await letter(bool))["letters"][0]["value"] == "12"
                assert (await client.post(**redrive(held, held["letters"][0]["event"]))).json() == {
                    "events": 1
                }
            async with asyncio.timeout(WAIT_S):
                assert ((await anext(jobs)).value, (await anext(results)).value) == (12, 3)


async def test_each_revision_of_the_rules_comes_with_what_it_has_changed(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), console(mesh, "operator") as (client, operator, _):
        async with feed(client, "rules") as rules:
            assert (await rules(bool))["revisions"] == []
        for text in ("# one\n", "# two\n"):
            await operator.admin.query(RULES_APPLY, RulesText(text))
        async with feed(client, "rules") as rules:
            second, first = (await rules(bool))["revisions"]
    assert (second["rules"]["revision"], second["rules"]["applied_by"]) == (2, "operator")
    assert (second["diff"][1:], first["diff"][1:]) == (["-# one", "+# two"], ["+# one"])

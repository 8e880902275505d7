"""Rows of `meshfold route top`."""

from msgspec.structs import replace

from mesh.tests.support.healthy_node import BRIDGE, FLOW
from meshfold_mesh.protocol.flow_totals import readings_of
from meshfold_mesh.protocol.route_rows import BridgeRow, Rows
from meshfold_ops.cli.top import unread_routes


def bridge(route: str, events: int, pending: int = 0) -> BridgeRow:
    return replace(BRIDGE, route=route, direction="out", events=events, pending=pending)


def edge(*bridges: BridgeRow) -> dict[str, Rows]:
    return {"edge": Rows(bridges=list(bridges))}


def test_incarnations_of_a_producer_are_one_row() -> None:
    (row,) = readings_of([FLOW, replace(FLOW, dropped={"link_loss": 2, "late": 1}, pending=3)], [])
    assert (row.published, row.delivered, row.rate_hz) == (20, 14, 4.0)
    assert row.dropped == {"link_loss": 3, "late": 1}
    assert row.lag == row.pending == 5
    assert row.credit is None


def test_readers_of_a_route_are_rows_of_their_own() -> None:
    rows = readings_of([FLOW, *(replace(FLOW, reader="node-3", credit=credit) for credit in (5, 2))], [])
    assert [(row.reader, row.credit) for row in rows] == [("hub", None), ("node-3", 7)]


def test_a_shared_route_that_nobody_reads_is_shown_with_its_rate() -> None:
    before = edge(bridge("edge/host/top", 10), bridge("edge/host/cpu", 10))
    after = edge(bridge("edge/host/top", 16, pending=1), bridge("edge/host/cpu", 99))
    (row,) = unread_routes({"edge/host/cpu"}, before, after, 2.0)
    assert (row.route, row.reader) == ("edge/host/top", None)
    assert (row.rate_hz, row.published, row.lag) == (3.0, 17, 1)


def test_the_first_look_and_a_restarted_node_have_no_rate() -> None:
    after = edge(bridge("edge/host/top", 16))
    assert unread_routes(set(), {}, after, 1.0)[0].rate_hz == 0.0
    assert unread_routes(set(), edge(bridge("edge/host/top", 500)), after, 1.0)[0].rate_hz == 0.0

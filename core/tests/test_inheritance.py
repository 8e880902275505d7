"""An event inherits taints, labels and a correlation id, whether or not the graph retains its parents."""

from collections.abc import Callable
from itertools import product
from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import TaintExceeded

FRAMES = mf.route("camera/door/frames", int)
RESULTS = mf.route("camera/door/results", int)
Publish = Callable[[mf.Graph, mf.Event[int]], mf.Event[Any]]
WAYS: dict[str, Publish] = {
    "publish": lambda graph, parent: graph.publish(RESULTS, 1, parents=iter([parent])),
    "try_publish": lambda graph, parent: graph.try_publish(RESULTS, 1, parents=[parent, parent]),
    "forward": lambda graph, parent: graph.payloads.forward(parent, RESULTS),
}


def personal_frame(graph: mf.Graph, newer: int) -> mf.Event[int]:
    frame = graph.publish(FRAMES, 0, taints=["TRUST_UNVERIFIED"], labels=["personal"], correlation="visit-7")
    graph.publish_many(FRAMES, range(newer))
    return frame


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("newer", [0, 100])
def test_a_parent_of_any_age_and_graph_passes_on_its_taints_and_labels(way: str, newer: int) -> None:
    with mf.Graph() as graph, mf.Graph() as other:
        for source in (graph, other):
            result = WAYS[way](graph, personal_frame(source, newer))
            assert (result.taints, result.labels) == (["TRUST_UNVERIFIED"], ["personal"])
            assert result.correlation == "visit-7"


@pytest.mark.parametrize("by_id", [False, True])
def test_the_correlation_id_is_inherited_unless_two_parents_have_different_ones(by_id: bool) -> None:
    with mf.Graph() as graph:
        for ids in product((None, "a", "b"), repeat=3):
            events = [graph.publish(FRAMES, 0, correlation=correlation) for correlation in ids]
            parents = [event.id if by_id else event for event in events]
            given = set(ids) - {None}
            expected = given.pop() if len(given) == 1 else None
            assert graph.publish(RESULTS, 1, parents=parents).correlation == expected
            assert graph.publish(RESULTS, 1, parents=parents, correlation="own").correlation == "own"


def test_the_id_of_a_retained_parent_adds_to_the_labels_of_the_event() -> None:
    with mf.Graph() as graph:
        result = graph.publish(RESULTS, 1, parents=[personal_frame(graph, 0).id], labels=["own"])
        assert (result.taints, result.labels) == (["TRUST_UNVERIFIED"], ["own", "personal"])


def test_a_taint_bound_applies_to_the_taints_of_an_old_parent() -> None:
    with mf.Graph() as graph:
        graph.flow.bound_taints(RESULTS, [])
        with pytest.raises(TaintExceeded):
            graph.publish(RESULTS, 1, parents=[personal_frame(graph, 100)])


def test_an_event_that_would_inherit_too_many_labels_keeps_its_own_and_is_tainted() -> None:
    with mf.Graph() as graph:
        graph.pipe(FRAMES).sliding_count_window(70, aggregate=mf.count(), full_only=True).into(RESULTS)
        frames = [graph.publish(FRAMES, 0, labels=[f"person-{number}"]) for number in range(70)]
        window = graph.latest(RESULTS)
        published = graph.publish(RESULTS, 1, parents=frames, labels=["own"])
        assert window is not None and "own" in published.labels
        for result in (window, published):
            assert (result.taints, len(result.labels)) == (["LINEAGE_TRUNCATED"], 64)


def test_a_guarded_write_inherits_from_a_parent_that_is_gone_when_it_is_sent() -> None:
    with mf.Graph() as graph:
        write = graph.writes.publish(RESULTS, 1, parents=[personal_frame(graph, 100)])
        graph.writes.scheduler().run()
        assert write.sent is not None
        assert "TRUST_UNVERIFIED" in write.sent.taints and write.sent.labels == ["personal"]
        assert write.sent.correlation == "visit-7"

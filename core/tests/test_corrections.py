"""Corrections as events: how a graph publishes them, who gets them, and how a batch holds them."""

import pytest

import meshfold as mf
import meshfold_native as native
from meshfold.core.errors import DecodeError, WiringError

KWH = mf.route("north/meter/kwh", float)
HOURS = mf.route("office/bill/hours", float)


def decoded(route, tap):
    batch = tap.drain(99, 2**20)
    return batch, native.batch_events(route, batch.meta, batch.payload, batch.producer, batch.incarnation, ())


def test_versions_name_the_first_one_and_reach_only_taps():
    with mf.Graph() as graph:
        tap = graph.links.tap(KWH)
        seen = []
        graph.observe(KWH, seen.append)
        graph.pipe(KWH).map(lambda value: seen.append(value) or value).into(HOURS)
        first = graph.publish(KWH, 4.0, time=7, key="a", _reading=17)
        second = graph.publish(KWH, 5.0, time=7, key="a", _reading=17, _replaces=first)
        assert graph.latest(KWH).value == 5.0
        third = native.publish_withdrawal(graph, KWH, time=7, key="a", _replaces=second)
        assert graph.latest(KWH) is None
        assert len(seen) == 2
        batch, events = decoded(KWH, tap)
    assert [(e.value, e.replaces, e.withdrawn, e.is_correction, e.reading_digest) for e in events] == [
        (4.0, None, False, False, 17),
        (5.0, first.id, False, True, 17),
        (None, first.id, True, True, None),
    ]
    assert 0 == events[0].version < events[1].version < events[2].version == third.version
    assert native.batch_corrections(batch.meta) == [(1, 7), (2, 7)]
    assert native.correction_indices(events) == [1, 2]
    assert [event.replaces for event in native.unpack_events(KWH, native.pack_events(events))][1] == first.id


def test_a_version_is_later_than_the_one_that_it_replaces_whatever_the_clocks_say():
    with mf.Graph() as graph:
        first = graph.publish(KWH, 4.0, time=7)
        ahead = graph.publish(KWH, 5.0, time=7, _replaces=(first.id, 2**62))
        assert graph.publish(KWH, 6.0, time=7, _replaces=ahead).version > ahead.version > 2**62
        other = graph.publish(KWH, 1.0, time=8)
        assert graph.publish(KWH, 2.0, time=8, _replaces=other).version < 2**62
        assert graph.publish(KWH, 7.0, time=7, _replaces=ahead) and graph.latest(KWH).value == 2.0


def test_copies_of_results_keep_their_fields_and_get_the_numbers_of_the_route():
    with mf.Graph() as other:
        cause = other.publish(KWH, 1.0)
        fields = {"key": "a", "device": "d", "time": 9, "taints": ["TIME_ESTIMATED"], "parents": [cause]}
        result = other.publish(HOURS, 14.0, _result=(5, True), _window_start=0, **fields)
    with mf.Graph() as graph:
        tap = graph.links.tap(HOURS, own=True)
        stored = graph.publish(HOURS, 10.0, _result=(6, False))
        seen = []
        graph.observe(HOURS, seen.append)
        seen.clear()
        changes = [("addition", result, None), ("overlap", result, None)]
        changes += [("replacement", result, stored), ("withdrawal", result, stored.id)]
        native.publish_revisions(graph, HOURS, changes, ["STATE_RECOMPUTED"])
        events = decoded(HOURS, tap)[1][1:]
    assert not seen
    assert [event.result_id for event in events] == [5, 5, 6, 5]
    assert [(e.seq, e.value, e.replaces, e.is_correction) for e in events] == [
        (2, 14.0, None, False),
        (3, 14.0, None, True),
        (4, 14.0, stored.id, True),
        (5, None, stored.id, True),
    ]
    assert native.correction_indices(events, additions=True) == [0, 1, 2, 3]
    for event in events:
        assert (event.full_key, event.window_start, event.window_end) == (("d", "a"), 0, 10)
        assert (event.provisional, event.parents, event.is_revision) == (False, [cause.id], True)
        assert set(event.taints) == {"TIME_ESTIMATED", "STATE_RECOMPUTED"}


def test_a_correction_from_another_graph_enters_no_operator():
    with mf.Graph() as writer, mf.Graph() as reader:
        tap = writer.links.tap(KWH)
        writer.publish(KWH, 5.0, time=7, _replaces=writer.publish(KWH, 4.0, time=7))
        native.publish_revisions(writer, KWH, [("addition", reader.publish(HOURS, 6.0), None)], ())
        batch = tap.drain(99, 2**20)
        seen = []
        reader.pipe(KWH).map(lambda value: seen.append(value) or value).into(HOURS)
        inlet = reader.links.inlet(KWH)
        inlet.push(batch.meta, batch.payload, producer=batch.producer, incarnation=batch.incarnation)
        assert seen == [4.0, 6.0]


def test_level_4_refuses_corrections_and_omits_reading_ids():
    with mf.Graph() as graph:
        native.set_format_level(graph, 4)
        tap = graph.links.tap(KWH)
        first = graph.publish(KWH, 4.0, _reading=17)
        with pytest.raises(WiringError, match="upgrade finish"):
            graph.publish(KWH, 5.0, _replaces=first)
        with pytest.raises(WiringError, match="upgrade finish"):
            native.publish_revisions(graph, KWH, [("overlap", first, None)], ())
        native.publish_revisions(graph, KWH, [("addition", first, None)], ())
        assert [(e.seq, e.reading_digest) for e in decoded(KWH, tap)[1]] == [(1, None), (2, None)]


def test_a_withdrawal_is_neither_an_event_without_its_payload_nor_one_with_a_payload():
    with mf.Graph() as graph:
        tap = graph.links.tap(KWH)
        first = graph.publish(KWH, 4.0)
        plain, _ = decoded(KWH, tap)
        native.publish_withdrawal(graph, KWH, _replaces=first)
        withdrawal, _ = decoded(KWH, tap)
    source = plain.producer, plain.incarnation, ()
    assert not native.batch_events(KWH, plain.meta, None, *source)[0].withdrawn
    assert native.batch_events(KWH, withdrawal.meta, None, *source)[0].withdrawn
    with pytest.raises(DecodeError):
        native.batch_events(KWH, withdrawal.meta, plain.payload, *source)

"""What the table of the templates cannot show of the stream operators:
keys, times, and a state in a store.
"""

from pathlib import Path

from actors.tests.template_rig import Rig
from meshfold.core.stores import Keyspace


def test_a_window_is_for_one_key_and_a_late_value_has_a_port_of_its_own() -> None:
    with Rig("window", {"width": "10s", "aggregate": "sum"}, types={"in": float}) as rig:
        for value, key, second in (
            (1.0, "a", 1),
            (2.0, "b", 2),
            (4.0, "a", 3),
            (0.0, "a", 11),
            (8.0, "b", 4),
        ):
            rig.graph.publish(rig.net.route("in"), value, key=key, time=second * 10**9)
        assert sorted((event.key or "", event.value) for event in rig.events) == [
            ("a", 5),
            ("b", 2),
            ("b", 8),
        ]
        assert rig.taken()[-1] == ("late", 8.0)


def test_a_deadband_is_for_one_key_and_continues_from_a_store(tmp_path: Path) -> None:
    passed = []
    for readings in ((("a", 1.0), ("b", 1.2)), (("a", 1.5), ("b", 2.5), ("c", 1.0))):
        with (
            Keyspace(tmp_path / "store") as store,
            Rig("deadband", {"by": 1}, store=store, types={"in": float}) as rig,
        ):
            for key, value in readings:
                rig.graph.publish(rig.net.route("in"), value, key=key)
            assert rig.net.drain()
            rig.net.sync()
            passed += [(event.key, event.value) for event in rig.events]
    assert passed == [("a", 1.0), ("b", 1.2), ("b", 2.5), ("c", 1.0)]


def test_a_join_by_expressions_updates_all_rows_that_refer_to_a_value() -> None:
    with Rig("join", {"left_by": "value"}, types={"left": str, "right": int}) as rig:
        for port, key, value in (("left", "m1", "soft"), ("left", "m2", "soft"), ("right", "soft", 20)):
            rig.graph.publish(rig.net.route(port), value, key=key)
        assert [(event.key, event.value["right"]) for event in rig.events] == [("m1", 20), ("m2", 20)]


def test_a_join_gives_the_value_without_a_key_to_all_keys_that_have_none() -> None:
    with Rig("join", {}, types={"left": int, "right": int}) as rig:
        for port, key, value in (("right", None, 9), ("right", "b", 8), ("left", "a", 1), ("left", "b", 2)):
            rig.graph.publish(rig.net.route(port), value, key=key)
        assert [(event.key, event.value["right"]) for event in rig.events] == [("a", 9), ("b", 8)]

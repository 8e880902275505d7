"""Guarded writes continue after restarts and crashes.

A write that may have been sent before is marked when it is sent again.
"""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from meshfold.core import Graph, Retry, Schema, SchemaMismatch, StoreDamaged, WiringError, route
from meshfold.core.stores import Keyspace

pytestmark = pytest.mark.slow

TARGET = route("plant", "heat", "target", schema=Schema.int())
ACKS = route("plant", "heat", "acks", schema=Schema.int())
DEAD = route("plant", "heat", "dead", schema=Schema.int())
MARKS = route("plant", "heat", "marks", schema=Schema.int())


@pytest.mark.covers("M75")
def test_a_write_goes_on_waiting_in_the_next_life(tmp_path: Path) -> None:
    with Keyspace(tmp_path / "k") as store:
        graph = Graph(name="plant")
        assert graph.writes.persist(store) == 0
        graph.writes.publish(TARGET, 1, not_before_epoch=3)
        graph.writes.publish(
            TARGET,
            2,
            ack_route=ACKS,
            retry=Retry(1, backoff=0),
            dead_letter=DEAD,
            expires_at_epoch=9,
        )
        graph.writes.publish(TARGET, 3, watermark=(MARKS, 7))
        gone = graph.writes.publish(TARGET, 4)
        assert graph.writes.scheduler().cancel(gone)
        assert [event.value for event in graph.writes.run().sent] == [2]
    with Keyspace(tmp_path / "k") as store:
        again = Graph(name="plant")
        assert again.writes.persist(store, TARGET, ACKS, DEAD, MARKS) == 3
        assert [row[0] for row in again.writes.snapshot().pending] == [1, 2, 3]
        assert again.writes.scheduler().epoch == 1
        with pytest.raises(WiringError, match="not after 1"):
            again.writes.run(1)
        again.publish(MARKS, 7)
        sent = [(event.value, event.epoch) for _ in range(6) for event in again.writes.run().sent]
        assert sent == [(2, 2), (3, 2), (1, 3)]
        assert again.latest(DEAD).value == 2  # type: ignore[union-attr]
        assert again.latest(TARGET).taints == ["SCHED_GATED"]  # type: ignore[union-attr]
        assert again.writes.publish(TARGET, 5).number == 4
    with Keyspace(tmp_path / "k") as store:
        last = Graph(name="plant")
        assert last.writes.persist(store, TARGET) == 1


def test_a_resumed_write_keeps_the_correlation_id_of_its_parents(tmp_path: Path) -> None:
    # The second round uses the same numbers again.
    for ids in (["order-7", None, ""], [None, "order-8", None]):
        with Keyspace(tmp_path / "k") as store, Graph(name="plant") as graph:
            graph.writes.persist(store)
            for correlation in ids:
                graph.writes.publish(TARGET, 1, parents=[graph.publish(MARKS, 1, correlation=correlation)])
        with Keyspace(tmp_path / "k") as store, Graph(name="plant") as again:
            again.writes.persist(store, TARGET)
            assert [event.correlation for event in again.writes.run().sent] == ids
            assert len(list(store.keys())) == 1, "only the epoch remains"


@pytest.mark.covers("M75")
def test_what_a_crash_left_on_its_way_is_sent_again_and_says_so(tmp_path: Path) -> None:
    code = textwrap.dedent(
        """
        import os, sys
        from meshfold.core import Graph, Schema, route
        from meshfold.core.stores import Keyspace
        target = route("plant", "heat", "target", schema=Schema.int())
        graph = Graph(name="plant")
        graph.writes.persist(Keyspace(sys.argv[1]), target)
        graph.writes.publish(target, 40)
        graph.writes.publish(target, 41, not_before_epoch=2)
        graph.observe(target, lambda event: os._exit(9))
        graph.writes.run()
        """
    )
    done = subprocess.run([sys.executable, "-c", code, tmp_path / "k"], check=False)
    assert done.returncode == 9
    with Keyspace(tmp_path / "k") as store:
        graph = Graph(name="plant")
        assert graph.writes.persist(store, TARGET) == 2
        first, second = (event for _ in range(2) for event in graph.writes.run().sent)
        assert (first.value, sorted(first.taints)) == (40, ["DELIVERY_DUPLICATED", "SCHED_READY"])
        assert (second.value, second.taints) == (41, ["SCHED_GATED"])
    with Keyspace(tmp_path / "k") as store:
        assert Graph(name="plant").writes.persist(store, TARGET) == 0


@pytest.mark.covers("M75")
def test_what_cannot_be_taken_up_is_told_and_stays_in_the_store(tmp_path: Path) -> None:
    with Keyspace(tmp_path / "k") as store:
        graph = Graph(name="plant")
        graph.writes.persist(store)
        graph.writes.publish(TARGET, 1)
        with pytest.raises(WiringError, match="are waiting already"):
            graph.writes.persist(store)
        with pytest.raises(WiringError, match="is not a route of this graph"):
            Graph(name="plant").writes.persist(store)
        other = route("plant", "heat", "target", schema=Schema.str())
        with pytest.raises(SchemaMismatch):
            Graph(name="plant").writes.persist(store, other)
        assert Graph(name="elsewhere").writes.persist(store) == 0
        assert Graph(name="plant").writes.persist(store, TARGET) == 1
        store.put(("guarded", "plant", "write", 7), b"nonsense")
        with pytest.raises(StoreDamaged, match="not a guarded write"):
            Graph(name="plant").writes.persist(store, TARGET)

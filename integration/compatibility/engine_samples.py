"""Samples of each format that is encoded in Rust and outlives a process, with code that reads them.

`security/vectors` has the frames and handshakes, and `core/tests/test_schema_vectors.py` the payloads. The
operators and templates come from tables whose completeness the tests of `core` check.
"""

import re
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import meshfold_native as native
from actors.tests import template_rig, test_templates
from actors.tests.template_cases import CASES
from core.tests import plans, test_checkpoints, test_state_changes
from meshfold import core
from meshfold.core import Event, Graph, ManualClock, Operator, Schema, route
from meshfold.core.stores import EventLog, Keyspace
from meshfold_core.flow.mailbox import MailboxConfig

TEXTS = route("formats", "test", "texts", schema=Schema.str())
#: An operator is saved after each of these steps, so that few of its tables are always empty.
STEPS = (21, 48, 74)
RAFT_KINDS = 9

Plan = Callable[[Graph], Any]


class Sample(NamedTuple):
    """`write` returns the same bytes in every process. `read` returns plain data that depends on them."""

    write: Callable[[], list[bytes]]
    read: Callable[[list[bytes]], object]
    #: returns the part of the written bytes that must not change
    own_bytes: Callable[[list[bytes]], list[bytes]] = list


def new_graph() -> Graph:
    return Graph(clock=ManualClock(10**18), seed=1)


def publish_events(graph: Graph) -> list[Event[str]]:
    """Publish events that together have every field of the metadata."""
    source = route("formats", "test", "source", schema=Schema.str())
    graph.flow.retain(TEXTS, history=99)
    graph.pipe(source).into(TEXTS, name="copy")
    parents = [graph.publish(TEXTS, f"plain {number}") for number in range(5)]
    graph.publish(source, "derived", key="a")
    native.publish_reference(graph, TEXTS, "reference", key="b")
    graph.publish(
        TEXTS,
        "größer",
        time=5,
        device="d",
        key="c",
        parents=parents[::2],
        correlation="order",
        taints=["TIME_ESTIMATED"],
        labels=["label"],
        guards=["guard"],
        qos=1,
        epoch=2,
        clock="device",
        logical_time=3,
        traceparent=f"00-{'ab' * 16}-{'cd' * 8}-01",
        tracestate="a=1",
    )
    return native.kept(graph, TEXTS)


def events() -> list[Event[str]]:
    return publish_events(new_graph())


def fields(*decoded: Event[Any] | None) -> object:
    names = ("device", "payload", "payload_reference", "qos", "clock", *plans.FIELDS)
    return [[getattr(event, name) for name in names] for event in decoded]


def write_batch() -> list[bytes]:
    graph = new_graph()
    tap = graph.links.tap(TEXTS, capacity=99, own=True)
    publish_events(graph)
    batch = tap.drain(99, 2**20)
    assert batch is not None
    return [batch.meta, batch.payload, batch.producer, batch.incarnation]


def read_batch(parts: list[bytes]) -> object:
    meta, payload, producer, incarnation = parts
    return fields(*native.batch_events(TEXTS, meta, payload, producer, incarnation, ()))


def write_corrections() -> list[bytes]:
    graph = new_graph()
    tap = graph.links.tap(TEXTS, capacity=99, own=True)
    reading: dict[str, Any] = {"key": "key", "time": 7, "_reading": 2**63 + 1}
    first = graph.publish(TEXTS, "first", **reading)
    second = graph.publish(TEXTS, "second", **reading | {"_replaces": first})
    native.publish_revisions(graph, TEXTS, [("withdrawal", second, second), ("overlap", first, None)], ())
    batch = tap.drain(99, 2**20)
    assert batch is not None
    return [batch.meta, batch.payload, batch.producer, batch.incarnation]


def read_corrections(parts: list[bytes]) -> object:
    meta, payload, producer, incarnation = parts
    names = ("value", "replaces", "withdrawn", "is_correction", "version", "reading_digest")
    decoded = native.batch_events(TEXTS, meta, payload, producer, incarnation, ())
    return [[getattr(event, name) for name in names] for event in decoded]


def partitions_of_keys() -> list[bytes]:
    """The hash of a key decides which checkpoint has its state."""
    graph = new_graph()
    keyed = [graph.publish(TEXTS, "", key="ké" * size) for size in range(1, 40)]
    shares = native.split_by_key(keyed, 7, TEXTS.schema.kind, None, None, ["key"])
    return [bytes(event.seq for event in share) for share in shares]


def new_job_table() -> native.JobTable:
    return native.JobTable(TEXTS, MailboxConfig(delivery_mode="mpmc_unique").policy(pauses_by_key=True))


def write_jobs(*, is_retried: bool) -> list[bytes]:
    table = new_job_table()
    table.join("group", "member")
    table.offer(events(), 1, 10**18)
    # Hash maps are written in arbitrary order, so each gets one entry.
    table.lease("group", "member", 1, 2**20, 2)
    if is_retried:
        table.retry_after(table.held("group", "member")[0][0], 50, "busy", 3)
    return [table.save_progress(), *(table.save_block(number) for number, _ in table.blocks())]


def read_jobs(parts: list[bytes]) -> object:
    table = new_job_table()
    table.load(parts[0], parts[1:])
    return table.groups(), fields(*(job for _, job in table.jobs())), table.tick(4)


def write_stores() -> list[bytes]:
    """Return the name and the content of each file."""
    with tempfile.TemporaryDirectory() as folder:
        with EventLog(Path(folder, "log"), TEXTS) as log, Keyspace(Path(folder, "keys")) as keyspace:
            log.append(*events())
            keyspace.put(("text", -7, b"\0\xff"), b"value")
        files = sorted(path for path in Path(folder).rglob("*") if path.is_file())
        return [part for path in files for part in (bytes(path.relative_to(folder)), path.read_bytes())]


def own_bytes_of_stores(parts: list[bytes]) -> list[bytes]:
    """The layout of a keyspace's pages is up to redb, so keep only the encoded row."""
    name, database, *log = parts
    (row,) = set(re.findall(rb".text.{0,40}?value", database, re.DOTALL))
    return [name, row, *log]


def read_stores(parts: list[bytes]) -> object:
    with tempfile.TemporaryDirectory() as folder:
        for name, data in zip(parts[::2], parts[1::2], strict=True):
            path = Path(folder, name.decode())
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        with EventLog(Path(folder, "log"), TEXTS) as log, Keyspace(Path(folder, "keys")) as keyspace:
            return fields(*(event for _, event in log.records())), list(keyspace.scan())


def new_voter(number: int, members: bytes, index: int = 5) -> native.Raft:
    return native.Raft(
        id=number,
        election_ticks=10,
        heartbeat_ticks=1,
        seed=number,
        hard_state=(1, 0),
        snapshot=(index, 1, members, b"state"),
        entries=[],
    )


def sent_by(voter: native.Raft) -> list[tuple[int, bytes]]:
    messages = voter.urgent()
    while (ready := voter.ready()) is not None:
        for index, term, *_ in [*filter(None, [ready.snapshot]), *ready.entries]:
            voter.persisted(index, term)
        messages += ready.messages
    return messages


def write_raft() -> list[bytes]:
    """Return a list of members, and the longest message of each kind."""
    members = native.raft_members([1, 2, 3])
    # The third voter is behind, so it needs a snapshot.
    voters = {1: new_voter(1, members), 2: new_voter(2, members), 3: new_voter(3, members, index=1)}
    messages: list[bytes] = []

    def exchange(*online: int) -> None:
        for sender in online * 12:
            if voters[sender].role == "leader":
                voters[sender].tick()
            for receiver, message in sent_by(voters[sender]):
                messages.append(message)
                if receiver in online:
                    voters[receiver].step(message, sender)

    leader = voters[1]
    leader.pre_vote()
    exchange(1, 2)
    leader.propose(b"command")
    leader.allow([1, 2, 3, 4])
    leader.change_members([1, 2, 3], [4])
    exchange(1, 2)
    exchange(1, 2, 3)
    leader.transfer(2)
    exchange(1, 2, 3)
    longest = {message[0]: message for message in sorted(messages, key=len)}
    assert len(longest) == RAFT_KINDS, sorted(longest)
    return [members, *sorted(longest.values())]


def read_raft(parts: list[bytes]) -> object:
    outcomes: list[object] = []
    for message in parts[1:]:
        voter = new_voter(int.from_bytes(message[9:17]), parts[0])
        refusal = voter.step(message, int.from_bytes(message[1:9]))
        outcomes.append((refusal, voter.term, voter.last_index, voter.members))
    return outcomes


def run_operator(plan: Plan, steps: range, state: list[bytes]) -> tuple[list[bytes], object]:
    """Return the state after some steps, and their results."""
    clock = ManualClock(10**18)
    clock.advance(steps.start / 2)
    results: list[Any] = []
    requests: list[str] = []
    with Graph(clock=clock, seed=1 + steps.start) as graph:
        graph.observe(test_checkpoints.OUT, lambda event: results.append(event.value))
        graph.observe(test_checkpoints.OUT, lambda event: requests.append(event.id))
        planned = plan(graph)
        operator = planned if isinstance(planned, Operator) else planned.observe(results.append)
        if state:
            operator.restore(state)
        for step in steps:
            test_checkpoints.publish_step(graph, step, requests)
            clock.advance(0.5)
            graph.advance()
        return operator.checkpoint(), list(results)


def operator_sample(plan: Plan, step: int) -> Sample:
    return Sample(
        lambda: run_operator(plan, range(step), [])[0],
        lambda state: run_operator(plan, range(step, step + 30), state)[1],
    )


def increments_sample(pipeline: str, budget_bytes: int | None = None) -> Sample:
    def run(saved: dict[str, list[bytes]], steps: range) -> test_state_changes.Run:
        with patch.object(test_state_changes, "Graph", partial(Graph, seed=1 + steps.start)):
            task = test_state_changes.Run(pipeline)
            task.saved = saved
            task.restart()
        for step in steps:
            target = test_state_changes.LEFT if step % 4 else test_state_changes.RIGHT
            task.graph.publish(target, step % 3, key=f"key {step % 9}", time=step * 40 * 10**9)
            task.commit(budget_bytes)
        return task

    return Sample(
        lambda: [b"".join(run({}, range(40)).saved["operator"])],
        lambda parts: run({"operator": parts[:1]}, range(40, 60)).results,
    )


def template_sample(name: str, parameters: dict[str, Any], script: str) -> Sample:
    def play(saved: list[bytes]) -> list[bytes]:
        """Save the states before each step, and replace them with `saved`. The script checks the results."""
        written: list[bytes] = []

        def swap_states() -> None:
            for info in rig.graph.operators():
                states = native.save_operator(rig.graph, info.id)
                if saved:
                    own = saved[len(written) :][: len(states)]
                    native.load_operator(rig.graph, info.id, [[state] for state in own], {})
                written.extend(states)

        with (
            patch.object(template_rig, "Graph", partial(Graph, seed=1)),
            test_templates.rig_of(name, parameters) as rig,
            patch.object(rig, "restart", swap_states),
        ):
            test_templates.play(rig, script, restart=True)
        return written

    return Sample(lambda: play([]), lambda saved: len(play(saved)))


def aggregate_plans() -> Iterator[tuple[str, Plan]]:
    def rolling(aggregate: Any) -> Plan:
        return lambda graph: graph.pipe(test_checkpoints.A).map(aggregate)

    kinds = (core.mean, core.sum_, core.min_, core.max_, core.count, core.std, core.first, core.last)
    for kind in kinds:
        yield f"rolling {kind.__name__}", rolling(kind(4))
    yield "rolling quantile", rolling(core.quantile(0.5, 4))
    yield "rolling ema", rolling(core.ema(0.5))
    yield "rolling first of strings", rolling(core.first(4, of=core.expression("to_text(value)")))
    every: Any = (*(kind() for kind in kinds), core.quantile(0.5), core.max_by(core.value))
    yield "aggregates", lambda graph: graph.pipe(test_checkpoints.A).tumbling_window("7s", aggregate=every)


def values(graph: Graph) -> Any:
    """Keep a value of each type in a state."""
    kinds = (None, 1.5, -2, True, "text", b"bytes", {"field": 1}, [1, "a"])
    return graph.pipe(test_checkpoints.A).flat_map(lambda _: kinds).sliding_count_window(9)


SAMPLES: dict[str, Sample] = {
    "batch": Sample(write_batch, read_batch),
    "corrections": Sample(write_corrections, read_corrections),
    "event": Sample(
        lambda: [native.pack_event(event) for event in events()],
        lambda parts: fields(*(native.unpack_event(TEXTS, part) for part in parts)),
    ),
    "event list": Sample(
        lambda: [native.pack_events(events())], lambda parts: fields(*native.unpack_events(TEXTS, parts[0]))
    ),
    "partitions of keys": Sample(partitions_of_keys, lambda parts: parts == partitions_of_keys()),
    "queue with a lease": Sample(partial(write_jobs, is_retried=False), read_jobs),
    "queue with a retry": Sample(partial(write_jobs, is_retried=True), read_jobs),
    "event log and keyspace": Sample(write_stores, read_stores, own_bytes_of_stores),
    "raft": Sample(write_raft, read_raft),
    **{
        f"operator {name} at step {step}": operator_sample(plan, step)
        for name, plan in {**test_checkpoints.PLANS, **dict(aggregate_plans()), "values": values}.items()
        for step in STEPS
    },
    **{f"increments of {name}": increments_sample(name) for name in test_state_changes.PIPELINES},
    **{f"rounds of {name}": increments_sample(name, 60) for name in test_state_changes.PIPELINES},
    **{
        f"template {name} {number}": template_sample(name, parameters, script)
        for name, cases in CASES.items()
        for number, (kind, parameters, script) in enumerate(cases)
        if kind == "usual"
    },
}

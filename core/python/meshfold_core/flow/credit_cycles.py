"""Detection of backpressure cycles, which deadlock once all their queues are full."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from meshfold_core.flow.connections import connections
from meshfold_core.flow.credit import credit_of_edges
from meshfold_core.flow.mailbox import installed_mailboxes
from meshfold_native import operators, thread_flows

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("credit_cycles",)


def credit_cycles(graph: Kernel) -> list[tuple[str, ...]]:
    """Return the cycles that can deadlock.

    Each cycle is a tuple of its routes in order, starting with the alphabetically first. A thread that reads
    from one queue and publishes on another route becomes part of a cycle once it has had to block.

    Cycles may share routes, so there can be too many to list. The result contains one cycle for each back
    edge of a depth-first search. It is empty if and only if there is no cycle.
    """
    ahead: dict[str, set[str]] = {}
    for source, sink in _blocking_steps(graph):
        ahead.setdefault(source, set()).add(sink)
    return _cycles(ahead)


def _blocking_steps(graph: Kernel) -> Iterator[tuple[str, str]]:
    """Yield (source, sink) for each pair of routes where a full sink makes the source wait."""
    yield from _operator_steps(graph)
    # A queue that drops, coalesces or spills to disk never blocks, so it breaks a cycle.
    gates = {info.edge for info in credit_of_edges(graph) if info.gate}
    for number, connection in connections(graph).items():
        isolates = connection.policy is not None and connection.policy.backpressure == "isolate"
        if number in gates or not (connection.queued or isolates):
            yield connection.source.text, connection.sink.text
    for number, mailbox in installed_mailboxes(graph).values():
        if number in gates:
            for sink in mailbox.sinks.values():
                yield mailbox.ingress.text, sink.text
    for source, sink in thread_flows(graph):
        yield source.text, sink.text


def _operator_steps(graph: Kernel) -> Iterator[tuple[str, str]]:
    for info in operators(graph):
        if any(stage.traits.never_blocks for stage in info.stages):
            continue
        outputs = [info.sink] if info.sink is not None else []
        for sink in (*outputs, *(output.route for output in info.sides)):
            for entry in info.inputs:
                yield entry.route.text, sink.text


def _cycles(ahead: dict[str, set[str]]) -> list[tuple[str, ...]]:
    """Return one cycle for each step that leads back into the current path. Every route is visited once."""
    cycles: set[tuple[str, ...]] = set()
    done: set[str] = set()
    for start in sorted(ahead):
        # The current path: each route with its sinks that were not visited yet.
        circling = {} if start in done else {start: _sinks(ahead, start)}
        while circling:
            last = next(reversed(circling))
            sink = next(circling[last], None)
            if sink is None:
                del circling[last]
                done.add(last)
            elif sink in circling:
                cycles.add(_from_first([*circling], sink))
            elif sink not in done:
                circling[sink] = _sinks(ahead, sink)
    return sorted(cycles)


def _sinks(ahead: dict[str, set[str]], source: str) -> Iterator[str]:
    return iter(sorted(ahead.get(source, ())))


def _from_first(path: list[str], back_to: str) -> tuple[str, ...]:
    """Return the cycle at the end of the path, beginning with its first route by name."""
    cycle = path[path.index(back_to) :]
    turn = cycle.index(min(cycle))
    return (*cycle[turn:], *cycle[:turn])

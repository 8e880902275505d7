"""Decides which partitions get the events without a key, if an input is partitioned by the event's key.

In a table or a trigger, such an event applies to all keys, so every partition needs it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal, TypeAlias

from meshfold_core.model.route import Route
from meshfold_native import OperatorInfo

__all__ = ("Keyless", "keyless_policy")

#: `first` sends them to partition 0, and `broadcast` to all partitions. `reject` makes them dead letters,
#: because all partitions need them, but each would also publish the same results for them.
Keyless: TypeAlias = Literal["first", "broadcast", "reject"]

#: The stages in which an event without a key applies to all keys, on any input or on all but the first.
_ON_ANY_INPUT: Final = frozenset(["join_latest", "switch"])
_ON_FURTHER_INPUTS: Final = _ON_ANY_INPUT | {"lookup_join", "sample", "take", "window_count"}
_FIRST_PORTS: Final = ("in", "left")


def keyless_policy(route: Route[Any], operators: Sequence[OperatorInfo]) -> Keyless:
    """Return the policy for an input of these operators."""
    needs = _needs(route, operators, set())
    return needs.pop() if len(needs) == 1 else "reject" if needs else "first"


def _needs(route: Route[Any], operators: Sequence[OperatorInfo], seen: set[Route[Any]]) -> set[Keyless]:
    """Return what each reader of a route needs, directly or through internal routes."""
    seen.add(route)
    needs: set[Keyless] = set()
    for operator in operators:
        kinds = [stage.kind for stage in operator.stages]
        sink = operator.sink
        for port in operator.inputs:
            if port.route != route:
                continue
            if port.port not in _FIRST_PORTS and not _ON_FURTHER_INPUTS.isdisjoint(kinds[port.stage :][:1]):
                needs.add("broadcast")
            elif not _ON_ANY_INPUT.isdisjoint(kinds[port.stage :]):
                needs.add("reject")
            elif sink is None or sink.addr.layer != "internal":
                needs.add("first")
            elif sink not in seen:
                needs |= _needs(sink, operators, seen) or {"first"}
    return needs

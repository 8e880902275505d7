"""Decides which partitions get an event, if its input is partitioned without a `key_by` of its own.

The device decides, or else the key. In a table or a trigger, an event that lacks one of them applies to all
devices or keys, so every partition may need it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from meshfold_core.model.route import Route
from meshfold_native import OperatorInfo

__all__ = ("DEVICE_FIRST", "KeyParts", "Keyless", "is_table", "key_parts", "keyless_policy")

#: `first` sends them to partition 0, and `broadcast` to all partitions. `reject` makes them dead letters,
#: because all partitions need them, but each would also publish the same results for them.
Keyless: TypeAlias = Literal["first", "broadcast", "reject"]
#: The first of these attributes that an event has decides its partition. With none, `Keyless` applies.
KeyParts: TypeAlias = tuple[Literal["device", "key"], ...]
DEVICE_FIRST: Final[KeyParts] = ("device", "key")

#: The stages in which an event without a key applies to all keys, on any input or on all but the first.
_ON_ANY_INPUT: Final = frozenset(["join_latest", "switch"])
_ON_FURTHER_INPUTS: Final = _ON_ANY_INPUT | {"lookup_join", "sample", "take", "window_count"}
_FIRST_PORTS: Final = ("in", "left")


def keyless_policy(route: Route[Any], operators: Sequence[OperatorInfo]) -> Keyless:
    """Return the policy for an input of these operators."""
    needs = _needs(route, operators, set())
    return needs.pop() if len(needs) == 1 else "reject" if needs else "first"


def is_table(route: Route[Any], operators: Sequence[OperatorInfo]) -> bool:
    """Return whether lookups are the only readers of an input, so that its events cause no results."""
    return _needs(route, operators, set(), frozenset(["lookup_join"])) == {"broadcast"}


def key_parts(policies: Mapping[Route[Any], Keyless]) -> dict[Route[Any], KeyParts]:
    """Return the parts for each input, so that an event meets all values of tables that apply to it.

    Tables are split by one part only: by device if an input has placeholders, and otherwise by key.
    """
    parts: dict[Keyless, KeyParts]
    if all(policy == "first" for policy in policies.values()):
        parts = {"first": DEVICE_FIRST}
    elif any(route.placeholders for route in policies):
        parts = {"first": DEVICE_FIRST, "broadcast": ("device",), "reject": ("device",)}
    else:
        parts = {"first": ("key", "device"), "broadcast": ("key",), "reject": ("key",)}
    return {route: parts[policy] for route, policy in policies.items()}


def _needs(
    route: Route[Any],
    operators: Sequence[OperatorInfo],
    seen: set[Route[Any]],
    with_side_inputs: frozenset[str] = _ON_FURTHER_INPUTS,
) -> set[Keyless]:
    """Return what each reader of a route needs, directly or through internal routes."""
    seen.add(route)
    needs: set[Keyless] = set()
    for operator in operators:
        kinds = [stage.kind for stage in operator.stages]
        sink = operator.sink
        for port in operator.inputs:
            if port.route != route:
                continue
            if port.port not in _FIRST_PORTS and not with_side_inputs.isdisjoint(kinds[port.stage :][:1]):
                needs.add("broadcast")
            elif not _ON_ANY_INPUT.isdisjoint(kinds[port.stage :]):
                needs.add("reject")
            elif sink is None or sink.addr.layer != "internal":
                needs.add("first")
            elif sink not in seen:
                needs |= _needs(sink, operators, seen, with_side_inputs) or {"first"}
    return needs

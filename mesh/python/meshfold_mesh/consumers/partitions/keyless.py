"""Decides which partitions get an event, if its input is partitioned without a `key_by` of its own.

The device decides, or else the key. In a table or a trigger, an event that lacks one of them applies to all
devices or keys, so every partition may need it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from meshfold_core.model.route import Route
from meshfold_native import OperatorInfo, StageTraits

__all__ = ("DEVICE_FIRST", "KeyParts", "Keyless", "is_table", "key_parts", "keyless_policy")

#: `first` sends them to partition 0, and `broadcast` to all partitions. `reject` makes them dead letters,
#: because all partitions need them, but each would also publish the same results for them.
Keyless: TypeAlias = Literal["first", "broadcast", "reject"]
#: The first of these attributes that an event has decides its partition. With none, `Keyless` applies.
KeyParts: TypeAlias = tuple[Literal["device", "key"], ...]
DEVICE_FIRST: Final[KeyParts] = ("device", "key")

_FIRST_PORTS: Final = ("in", "left")


def keyless_policy(route: Route[Any], operators: Sequence[OperatorInfo]) -> Keyless:
    """Return the policy for an input of these operators."""
    needs = _needs(route, operators, set(), lambda traits: traits.broadcast != "never")
    return needs.pop() if len(needs) == 1 else "reject" if needs else "first"


def is_table(route: Route[Any], operators: Sequence[OperatorInfo]) -> bool:
    """Return whether lookups are the only readers of an input, so that its events cause no results."""
    return _needs(route, operators, set(), lambda traits: traits.keeps == "table") == {"broadcast"}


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
    has_side_inputs: Callable[[StageTraits], bool],
) -> set[Keyless]:
    """Return what each reader of a route needs, directly or through internal routes."""
    seen.add(route)
    needs: set[Keyless] = set()
    for operator in operators:
        sink = operator.sink
        for port in operator.inputs:
            if port.route != route:
                continue
            traits = [stage.traits for stage in operator.stages[port.stage :]]
            if port.port not in _FIRST_PORTS and any(map(has_side_inputs, traits[:1])):
                needs.add("broadcast")
            elif any(own.broadcast == "all" for own in traits):
                needs.add("reject")
            elif sink is None or sink.addr.layer != "internal":
                needs.add("first")
            elif sink not in seen:
                needs |= _needs(sink, operators, seen, has_side_inputs) or {"first"}
    return needs

"""Lint checks for constructs that are valid in a network but probably mistakes."""

import dataclasses
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

from meshfold_actors.design.branches import Branches
from meshfold_actors.names import actor_of

if TYPE_CHECKING:
    from meshfold_actors.design.topology import Topology

__all__ = ("warnings",)


def warnings(topology: Topology) -> Iterator[str]:
    """Yield the warnings of `Network.check`."""
    wired = topology.wired()
    members = topology.members
    branches = Branches(topology)
    for name, member in members.items():
        if branches.may_shift(name):
            yield (
                f"{name} pairs its events by position, so a tick that fails in one of its branches shifts"
                " later pairs; "
                "pair them with by_key, or use on_failure=Stop() there"
            )
        if len(members) > 1 and wired.isdisjoint(f"{name}.{own}" for own in member.ports):
            yield f"{name} is connected to nothing"
        else:
            ports = (f"{name}.{own}" for own in member.inputs if own not in member.actor.optional_inputs)
            yield from (f"nothing is connected to {port}" for port in ports if port not in wired)
        state = member.memory.state
        for field in () if state is None else dataclasses.fields(state):
            value = getattr(state, field.name)
            if (
                isinstance(value, (list, dict, set, bytearray, deque))
                and getattr(value, "maxlen", None) is None
            ):
                yield f"the state {name}.{field.name} can grow without a bound; tick.pool has one"
    for source, sink in topology.connections:
        if (members[actor_of(source)].spec.on is None) != (members[actor_of(sink)].spec.on is None):
            yield f"only one end of {source} -> {sink} is placed on a node"

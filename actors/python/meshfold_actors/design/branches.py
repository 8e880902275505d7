"""Analysis of branches that fork and then rejoin at an actor that zips its inputs.

If each branch produces exactly one event for each input event, a missing event means that a tick failed. The
actor then pairs events by their root cause, so that the failure does not misalign later pairs. In other
branches, a missing event may be intentional.
"""

from typing import TYPE_CHECKING

from meshfold_actors.actor import NativeActor, function_of
from meshfold_actors.names import actor_of
from meshfold_core.model.failure_policy import Stop

if TYPE_CHECKING:
    from meshfold_actors.design.topology import Topology

__all__ = ("Branches",)


class Branches:
    """Finds the branches of a topology."""

    def __init__(self, topology: Topology) -> None:
        self._members = topology.members
        self._sources: dict[str, list[str]] = {}
        for source, sink in topology.connections:
            self._sources.setdefault(sink, []).append(source)
        exposed = (port for name, port in topology.aliases.items() if "." not in name)
        self._outside = {*exposed, *(port for port, _ in topology.initial)}
        self._durable = {sink for (_, sink), link in topology.connections.items() if link.durable}
        #: for each actor, the nearest output or actor whose every event gives one event on each of its inputs
        self._fork: dict[str, str] = {}
        for name in topology.in_order() if any(map(self._zips, self._members)) else ():
            inputs = self._leading_inputs(name)
            if len(inputs) == 1 and (only := self._only_source(inputs[0])) is not None:
                self._fork[name] = only
            elif self._zips(name):
                first, *others = (self._trail(self._only_source(port)) for port in inputs)
                shared = (point for point in first if all(point in trail for trail in others))
                if (fork := next(shared, None)) is not None:
                    self._fork[name] = fork

    def pairs_by_cause(self, name: str) -> bool:
        """Return whether the inputs of an actor get one event each for each event of a common source."""
        return name in self._fork and self._zips(name)

    def may_shift(self, name: str) -> bool:
        """Return whether a failure upstream could misalign the pairs that an actor zips from one source."""
        if not self._zips(name):
            return False
        upstream = [self._upstream(port) for port in self._inputs(name)]
        if self.pairs_by_cause(name):
            # The items of a list all have one cause.
            return any(self._members[other].spec.use == "each" for other in upstream[0])
        return bool(set[str].intersection(*upstream) - {name}) and any(
            not isinstance(self._members[other].policies[-1], Stop) for others in upstream for other in others
        )

    def _inputs(self, name: str) -> list[str]:
        return [f"{name}.{own}" for own in self._members[name].inputs]

    def _leading_inputs(self, name: str) -> list[str]:
        """Return the inputs whose events give results.

        The optional ones of a Python actor may only set something.
        """
        actor = self._members[name].actor
        has_settings = not isinstance(actor, NativeActor) and actor.wait == "any" and actor.always_emits()
        settings = [f"{name}.{own}" for own in actor.optional_inputs] if has_settings else []
        return [port for port in self._inputs(name) if port not in settings]

    def _zips(self, name: str) -> bool:
        member = self._members[name]
        return member.actor.wait == "zip" and len(member.inputs) > 1

    def _only_source(self, port: str) -> str | None:
        sources = self._sources.get(port, [])
        is_plain = port not in self._outside and port not in self._durable
        return sources[0] if len(sources) == 1 and is_plain else None

    def _trail(self, point: str | None) -> list[str]:
        """Return an output, and all outputs and actors before it whose events it follows one for one."""
        trail: list[str] = []
        while point is not None and point not in trail:
            trail.append(point)
            if point in self._members:
                point = self._fork.get(point)
            else:
                point = actor_of(point) if self._is_one_for_one(point) else None
        return trail

    def _is_one_for_one(self, output: str) -> bool:
        name = actor_of(output)
        member = self._members[name]
        if member.streams or (len(self._leading_inputs(name)) != 1 and name not in self._fork):
            return False
        own = output.rpartition(".")[2]
        return own in member.actor.always_emits() or (own == "out" and function_of(member.actor) is not None)

    def _upstream(self, port: str) -> set[str]:
        """Return the actors from which events can reach an input."""
        reached: set[str] = set()
        ports = [port]
        while ports:
            for name in map(actor_of, self._sources.get(ports.pop(), ())):
                if name not in reached:
                    reached.add(name)
                    ports += self._inputs(name)
        return reached

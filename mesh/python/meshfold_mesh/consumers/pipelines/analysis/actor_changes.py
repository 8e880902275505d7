"""Decides which actors a new version rebuilds, besides those whose saved state does not fit.

Invariant: no result of a window is computed partly by one version and partly by another. So a window is
rebuilt if it is new, or if anything upstream of it has changed. Other actors, such as alarms, keep their
state, and start empty if they are new.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from meshfold_core.kernel.initial_events import digest_of
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import is_stateless
from meshfold_native import OperatorInfo

__all__ = ("ActorChanges", "ActorDefinition", "actor_definitions", "digest")


class ActorDefinition(NamedTuple):
    """Digests of what the results of an actor depend on."""

    #: its template or class, and its settings
    own: bytes
    #: the actors, connections and initial events that lead to it
    upstream: bytes
    #: the settings that decide when its windows close. Empty if it is no window
    timing: bytes


def digest(value: object) -> bytes:
    """Return a digest of plain data, which is the same in every run."""
    return hashlib.blake2b(repr(value).encode(), digest_size=8).digest()


def _ends_with_window(operator: OperatorInfo) -> bool:
    stateful = [stage.traits for stage in operator.stages if not stage.traits.is_stateless]
    return bool(stateful) and stateful[-1].is_event_window


def actor_definitions(
    graph: Dependencies, initial: Mapping[Route[Any], list[bytes]]
) -> dict[str, ActorDefinition]:
    """Return the definition of each actor.

    :param initial: the initial events of each input
    """
    own = {name: digest(actor.definition) for name, actor in graph.actors.items()}

    def definition(name: str) -> ActorDefinition:
        operators, routes = graph.before([name])
        upstream = (
            sorted((other, own.get(other, b"")) for other in operators),
            sorted(
                (route.address, source.address) for route in routes for source in graph.sources.get(route, ())
            ),
            sorted((route.address, digest_of(initial[route])) for route in routes if route in initial),
        )
        timing = [
            sorted(item for item in stage.config.items() if item[0] != "aggregate")
            for stage in graph.operators[name].stages
            if stage.traits.is_event_window or stage.traits.keeps == "count"
        ]
        return ActorDefinition(own[name], digest(upstream), digest(timing) if timing else b"")

    return {name: definition(name) for name in own}


class ActorChanges:
    """The difference between the actors of two versions."""

    def __init__(
        self,
        graph: Dependencies,
        before: Mapping[str, ActorDefinition],
        after: Mapping[str, ActorDefinition],
    ) -> None:
        self._graph = graph
        self._changed = {name for name in after if before.get(name) != after[name]}
        windows = {name for name in self._changed if after[name].timing}
        self._retimed = {
            name for name in windows if name not in before or before[name].timing != after[name].timing
        }
        outdated = {
            name for name in windows if name not in before or before[name].upstream != after[name].upstream
        }
        #: The windows to rebuild. One that feeds another must continue where its replay ends.
        self.windows = outdated | (windows & graph.before(outdated).operators)

    def feeding_only(self, rebuilt: Collection[str], outputs: Sequence[Route[Any]]) -> set[str]:
        """Return the changed actors whose results go only to rebuilt ones.

        They continue with the state of the replay, which fits what those have received.
        """
        visible = self._graph.upstream(outputs, until=rebuilt).operators
        return (self._changed & self._graph.before(rebuilt).operators) - visible

    def retimed_outputs(self, rebuilt: Collection[str], outputs: Sequence[Route[Any]]) -> list[str]:
        """Return the addresses of the outputs of rebuilt windows that may now close at other times."""
        graph = self._graph
        kept = {name for name in graph.operators if name not in rebuilt and not is_stateless(graph, name)}
        retimed = self._retimed.intersection(rebuilt) | {
            name for name in rebuilt if name not in graph.actors and _ends_with_window(graph.operators[name])
        }
        return [route.address for route in outputs if retimed & graph.upstream([route], until=kept).operators]

"""`OperatorStates`: the states of operators that belong in a cut.

Most operators are installed before the first reader, and stay. A network of actors comes and goes while its node runs. Its states
stay in every cut while it is not installed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from meshfold.core import Graph
from meshfold.core.errors import StoreDamaged
from meshfold.core.formats import Format
from meshfold.core.operators.graph_state import (
    GraphState,
    capture_state,
    named_operators,
    restore_layers,
    restore_state,
)

if TYPE_CHECKING:
    from meshfold.core.actors.spec import Note

__all__ = ("OperatorStates",)


class OperatorStates:
    """Saves and restores the operators of one graph. Those of a network are named `network/actor`."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        #: the states of each network; None while it runs
        self._networks: dict[str, GraphState | None] = {}
        #: for each network that runs, its note, which is saved like an actor without a name
        self._notes: dict[str, Note] = {}
        #: the loaded states that no operator has got yet
        self._loaded: GraphState = {}
        self._restoring = threading.Lock()

    def _states(self, meanwhile: Callable[[], object] = int) -> GraphState:
        notes: GraphState = {}

        def at_once() -> None:
            notes.update({f"{network}/": note.save() for network, note in self._notes.items()})
            meanwhile()

        return capture_state(self._graph, at_once) | notes

    def dump(self, meanwhile: Callable[[], object] = int) -> bytes:
        """Return all states as of one moment. Takes and raises what `capture_state` does."""
        own: GraphState = {}
        networks = {network: dict(kept or {}) for network, kept in self._networks.items()}
        for name, states in self._states(meanwhile).items():
            network = name.partition("/")[0]
            if self._networks.get(network) is None:
                networks.get(network, own)[name] = states
        return msgspec.msgpack.encode((Format.OPERATOR_STATES.version, own, networks))

    def load(self, data: bytes) -> None:
        """Keep saved states for `restore` and `attach`.

        :raises StoreDamaged: if `dump` did not write the data
        """
        Format.OPERATOR_STATES.check_record(data, "durable.db")
        form = tuple[int, GraphState, dict[str, GraphState]]
        try:
            version, own, networks = msgspec.msgpack.decode(data, type=form)
        except msgspec.MsgspecError:
            version = 0
            own = {}
            networks = {}
        if version != Format.OPERATOR_STATES.version:
            raise StoreDamaged(
                "the saved states of the operators cannot be read", path="durable.db", offset=0
            )
        self._networks.update(networks)
        self._loaded = own

    def restore(self) -> bool:
        """Give the installed operators outside of networks their loaded states, each once. Return whether there were any.

        Any thread may call it.

        :raises WiringError: if a state does not fit its operator
        :raises SchemaMismatch, DecodeError: if its values cannot be converted to the present schemas
        """
        with self._restoring:
            installed = named_operators(self._graph)
            names = [name for name in self._loaded if name in installed]
            for name in names:
                restore_layers(self._graph, name, installed[name].id, self._loaded[name])
                del self._loaded[name]
            return bool(names)

    def drop_unused(self) -> list[str]:
        """Drop the loaded states that no operator has got. Return their names."""
        with self._restoring:
            names = list(self._loaded)
            self._loaded = {}
            return names

    def attach(self, network: str, note: Note, *, restore: bool) -> list[str]:
        """Save the installed actors of a network and its note from now on. Return the names of the states without an actor.

        Raises as `restore`.

        :param restore: first give them the states that were kept
        """
        kept = dict(self._networks.get(network) or {}) if restore else {}
        if (data := kept.pop(f"{network}/", None)) is not None:
            note.load(data)
        missing = restore_state(self._graph, kept)
        self._networks[network] = None
        self._notes[network] = note
        return missing

    def detach(self, network: str) -> None:
        """Keep the present states of a network, because its actors are about to be removed."""
        states = self._states().items()
        self._notes.pop(network, None)
        self._networks[network] = {name: state for name, state in states if name.startswith(f"{network}/")}

"""Operators: installed pipelines with their description, counters and state."""

import json
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.kernel.edge import Edge, EdgeNote, sum_counters
from meshfold_core.operators.layers import Piece
from meshfold_core.operators.stage import Fold, all_traits
from meshfold_native import (
    EdgeCounters,
    OperatorInfo,
    begin,
    edges,
    install_operator,
    load_operator,
    newest,
    notes,
    operators,
    save_operator,
    set_note,
)

if TYPE_CHECKING:
    from meshfold_core.kernel.queue_note import QueueNote
    from meshfold_core.model.failure_policy import Policy
    from meshfold_core.model.route import Route
    from meshfold_core.operators.actor_shape import ActorShape
    from meshfold_native import GraphBase

__all__ = (
    "Background",
    "Installed",
    "Operator",
    "fold_at",
    "folds_of",
    "install",
    "installed_actors",
    "restore_operator",
    "saved_routes_of",
)

#: For each stage of Python functions, the functions and how each is called.
Functions = Sequence[Sequence[tuple[str, Callable[..., Any]]]]


class Background(Closing):
    """The `reader` of an operator that may work after the turn of its events has ended: an actor.

    Checkpoints and consumers know an actor only through this interface.
    """

    __slots__ = ()

    name: str
    #: of its operator
    number: int

    @property
    @abstractmethod
    def network(self) -> str:
        """The name of its network."""

    @property
    @abstractmethod
    def input_routes(self) -> list[Route[Any]]:
        """The routes of its inputs, in the order of the ports."""

    @property
    @abstractmethod
    def output_routes(self) -> list[Route[Any]]:
        """The routes of its outputs, in the order of the ports."""

    @property
    @abstractmethod
    def port_routes(self) -> list[Route[Any]]:
        """The routes of all its ports."""

    @property
    @abstractmethod
    def joins_inputs(self) -> bool:
        """Whether a tick may have events of several inputs."""

    @property
    @abstractmethod
    def on_failure(self) -> Policy | None:
        """The failure policy that it was added with, if any."""

    @property
    @abstractmethod
    def is_template(self) -> bool:
        """Whether it is a native template that applies its policy by itself."""

    @property
    @abstractmethod
    def has_worker(self) -> bool:
        """Whether it has a queue, and so may do something between two turns."""

    @property
    @abstractmethod
    def is_native(self) -> bool:
        """Whether it consists of stages of the engine, and so has no side effects."""

    @property
    @abstractmethod
    def remembers(self) -> bool:
        """Whether a tick can affect later ticks."""

    @property
    @abstractmethod
    def definition(self) -> str:
        """A text that differs for another template or other settings. It may contain private settings."""

    @property
    @abstractmethod
    def has_streams(self) -> bool:
        """Whether it reads or writes byte streams."""

    @property
    @abstractmethod
    def is_in_tick(self) -> bool:
        """Whether its worker is running a tick."""

    @abstractmethod
    def halt_worker(self) -> None:
        """Prevent its worker, if it has one, from starting another tick. It does not wait."""

    @abstractmethod
    def state_shape(self, *, is_final: bool) -> ActorShape:
        """Describe the current state. Call it between two turns.

        :param is_final: no layers will be appended to the saved state, so one that is empty now stays empty
        """

    @abstractmethod
    def check_state(self, name: str, saved: ActorShape) -> None:
        """Raise `WiringError` unless it can continue with a state of this shape."""


@dataclass(frozen=True, slots=True)
class Installed(EdgeNote):
    """The description, routes and functions of an installed operator. Manifests are written from it.

    :param text: the description as JSON, which takes a tenth of the memory of `spec`
    :param reader: the reader of the results, if it must be closed with the graph
    :param queue: the queue in which the results wait for that reader
    """

    text: str
    routes: tuple[Route[Any], ...]
    functions: Functions
    observer: Callable[[Any], Any] | None
    reader: Closing | None = None
    queue: QueueNote | None = None

    @property
    def spec(self) -> dict[str, Any]:
        """The description."""
        return dict(json.loads(self.text))

    def close(self) -> None:
        """Close the reader."""
        if self.reader is not None:
            self.reader.close()


def install(graph: GraphBase, installed: Installed) -> int:
    """Install an operator from its description and return its number.

    :raises WiringError: if it would create a cycle, a stage has invalid settings, a function is async, or an
        expression does not match the type that it reads
    """
    for run in installed.functions:
        for _, function in run:
            reject_async(function)
    if installed.observer is not None:
        reject_async(installed.observer)
    spec = installed.text
    functions = installed.functions
    routes = list(installed.routes)
    # Without traits, the engine refuses a stage and says why. Some read a value even without an expression.
    traits = all_traits(json.loads(spec)["stages"])
    if traits and (
        any(word in spec for word in ('"field"', '"value"', '"aggregate"'))
        or any(own.reads and own.reads[0] in ("number", "whole") for own in traits)
    ):
        from meshfold_core.operators.value_flow import prepared

        spec, functions = prepared(spec, traits, routes, functions)
    number = install_operator(graph, spec, routes, functions, installed.observer)
    set_note(graph, number, installed)
    return number


class Operator(Edge):
    """An installed operator.

    It is a context manager. Closing it removes the operator and all its inputs. Closing is idempotent.

    >>> operator = graph.pipe(celsius).map(lambda value: value + 0.5).into(mirror, name="adjust")
    >>> event = graph.publish(celsius, 21.0)
    >>> operator.describe().name, operator.counters.delivered
    ('adjust', 1)
    >>> operator.close()
    """

    @property
    def id(self) -> int:
        """The number of the operator in its graph."""
        return self._edge

    def describe(self) -> OperatorInfo:
        """Return the stages, routes and counters of the operator.

        :raises WiringError: if the operator was closed
        """
        for info in operators(self._graph):
            if info.id == self._edge:
                return info
        raise WiringError("this operator was closed", fix="install it again", item="operator")

    @property
    def counters(self) -> EdgeCounters:
        """The sum of the counters of all its inputs. All zero after it is closed."""
        inputs = [row for row in edges(self._graph) if row.operator == self._edge]
        return sum_counters([row.counters for row in inputs])

    def _repr_html_(self) -> str:
        """Show the stages and the latest results in a notebook."""
        from meshfold_core.model.display import events_table, table

        try:
            info = self.describe()
        except WiringError:
            return "a closed operator"
        caption = (
            f"{info.name}: {info.emitted} emitted, {sum(info.dropped.values())} dropped, {info.failed} failed"
        )
        rows = [(stage.kind, stage.config, stage.gauges) for stage in info.stages]
        results = "" if info.sink is None else events_table(newest(self._graph, info.sink))
        return table(caption, ("stage", "settings", "now"), rows, len(rows)) + results

    def begin(self) -> None:
        """Emit the values that need no input event, such as those of `start_with`, now."""
        begin(self._graph)

    def checkpoint(self) -> list[bytes]:
        """Return the state of all stages. `restore` of an operator with the same stages accepts it.

        :raises WiringError: if the operator was closed, or its state contains values that cannot be saved
        """
        return [
            *save_operator(self._graph, self._edge),
            *(fold.save() for fold in folds_of(self._graph, self._edge)),
            saved_routes_of(self._graph, notes(self._graph).get(self._edge)),
        ]

    def restore(self, state: Sequence[bytes]) -> None:
        """Replace the state of all stages with a checkpoint.

        :raises WiringError: if the operator was closed, or the checkpoint does not match its stages; the
            state is unchanged
        :raises SchemaMismatch: if the schema of an input has changed in a way that needs a mapper;
            the state is unchanged
        """
        restore_operator(self._graph, self._edge, [[part] for part in state[:-1]], b"".join(state[-1:]))


def folds_of(graph: GraphBase, number: int) -> list[Fold]:
    """Return the stateful functions of an operator in order, or an empty list after it was closed."""
    installed = notes(graph).get(number)
    if not isinstance(installed, Installed):
        return []
    return [call for run in installed.functions for _, call in run if isinstance(call, Fold)]


def fold_at(graph: GraphBase, number: int, stage: int) -> Fold:
    """Return the stateful function of a stage of an installed operator."""
    installed = notes(graph)[number]
    assert isinstance(installed, Installed)
    functions = installed.functions[installed.spec["stages"][stage]["function"]]
    return next(call for _, call in functions if isinstance(call, Fold))


def saved_routes_of(graph: GraphBase, installed: object) -> bytes:
    """Return the last part of the state of the operator with this note: its routes and their schemas."""
    from meshfold_core.operators.saved_routes import save_routes

    return save_routes(graph, installed.routes if isinstance(installed, Installed) else ())


def restore_operator(
    graph: GraphBase, number: int, state: Sequence[Sequence[Piece]], saved_routes: bytes
) -> None:
    """Restore an operator from the layers of its stages and of its functions, and from `saved_routes_of`.

    Saved values are converted to the current schemas. After an error the state is unchanged.

    :raises WiringError: if the operator was closed, or the state does not fit its stages
    :raises SchemaMismatch, DecodeError: if the state cannot be converted
    """
    from meshfold_core.operators.saved_routes import successors

    installed = notes(graph).get(number)
    routes = {}
    if isinstance(installed, Installed) and (state or saved_routes):
        spec = installed.spec
        inputs = {row["route"] for row in spec["inputs"]}
        routes = successors(spec["name"], saved_routes, installed.routes, inputs)
    folds = folds_of(graph, number)
    own = max(len(state) - len(folds), 0)
    before = [fold.save() for fold in folds]
    try:
        for fold, pieces in zip(folds, state[own:], strict=False):
            fold.load(*pieces)
        load_operator(graph, number, list(state[:own]), routes)
    except MeshfoldError:
        for fold, data in zip(folds, before, strict=True):
            fold.load(data)
        raise


def installed_actors(graph: GraphBase) -> list[Background]:
    """Return the actors of all networks that run in a graph."""
    owners = (note.reader for note in notes(graph).values() if isinstance(note, Installed))
    return [owner for owner in owners if isinstance(owner, Background)]

"""The interface through which a node runs a finished pipeline and handles its inputs and outputs."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypedDict

if TYPE_CHECKING:
    from meshfold_core.durations import Duration, EventDuration
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.position import ParsedPosition, Position
    from meshfold_core.model.route import Route
    from meshfold_core.operators.expressions import Expr
    from meshfold_core.operators.operator import Operator
    from meshfold_native import GraphBase

__all__ = ("ConsumerArguments", "FinishedPipeline", "PipelineEnds")


class ConsumerArguments(TypedDict, total=False):
    """The options of a pipeline that is a consumer. `Node.pipeline` describes them."""

    retry: Retry | None
    since: Position | None
    failover: bool
    partitions: int | None
    key_by: (
        Expr
        | Callable[[Any], str | int]
        | Mapping[Route[Any], Expr | Callable[[Any], str | int] | None]
        | None
    )
    key_version: int
    lease: Duration
    state_bytes: int | None
    closed_after: EventDuration | None


@dataclass(frozen=True, slots=True)
class FinishedPipeline:
    """A pipeline with its terminal operation. It can be installed any number of times."""

    #: the name of its operator, and the name that the user has given
    label: str
    name: str | None
    inputs: tuple[Route[Any], ...]
    #: its sink first, if it has one, and then its side outputs
    outputs: tuple[Route[Any], ...]
    #: installs it with an empty state
    install: Callable[[GraphBase], Operator]


class PipelineEnds(Protocol):
    """Runs the pipelines that were started from it."""

    def publish(self, pipeline: FinishedPipeline, options: ConsumerArguments) -> Any:
        """Run a pipeline whose results go to routes. Return its handle."""
        ...

    def observe(self, pipeline: FinishedPipeline, start: ParsedPosition | None) -> Operator:
        """Run a pipeline whose results go to a stream with this start, or for None to a function."""
        ...

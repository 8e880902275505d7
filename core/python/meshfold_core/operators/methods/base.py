"""What all methods of `Pipeline` build on: its source, its stages, and how one is appended."""

from typing import TYPE_CHECKING, Any, cast

from meshfold_core.model.route import Route
from meshfold_core.operators.ends import PipelineEnds
from meshfold_core.operators.stage import Stage

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline
    from meshfold_native import GraphBase

__all__ = ("PipelineBase",)


class PipelineBase[T, End = Any]:
    """An immutable list of stages on a route. Every instance is a `Pipeline`."""

    def __init__(
        self,
        graph: GraphBase,
        source: Route[Any],
        stages: tuple[Stage, ...] = (),
        *,
        replay: bool = False,
        label: str = "pipe",
        ends: PipelineEnds | None = None,
    ) -> None:
        self._graph = graph
        self._source = source
        self._stages = stages
        self._replay = replay
        self._label = label
        self._ends = ends
        self._is_used = False

    def __del__(self) -> None:
        if self._stages and not self._is_used:
            try:
                from meshfold_core.logs import get_logger
            except ImportError:
                # The interpreter is shutting down.
                return
            get_logger("meshfold.core").warning(
                "a pipeline on %s has no end, so it never ran; add .into(route),"
                " .observe(function) or .stream()",
                self._source.text,
            )

    def stage(self, *stages: Stage, label: str | None = None) -> Pipeline[Any, End]:
        """Append stages. Use it for operators that have no method of their own.

        :param label: the label of the operator in listings and diagrams. None keeps the current label
        """
        self._is_used = True
        longer = type(self)(
            self._graph,
            self._source,
            (*self._stages, *stages),
            replay=self._replay,
            label=label or self._label,
            ends=self._ends,
        )
        return cast("Pipeline[Any, End]", longer)

    def _with_window(self, *stages: Stage) -> Pipeline[Any, End]:
        """All kinds of window have one label, because it is part of the name under which state is saved."""
        return self.stage(*stages, label="window" if self._label == "pipe" else None)

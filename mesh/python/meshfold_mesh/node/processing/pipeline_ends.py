"""`NodePipelineEnds`: decides how a finished pipeline of `Node.pipe` runs.

It may be used before the node is entered.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.position import ParsedPosition
from meshfold_core.operators.ends import ConsumerArguments, FinishedPipeline
from meshfold_core.operators.operator import Operator
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.node.processing.live_pipeline import LiveDefinition, reject_consumer_options
from meshfold_mesh.node.processing.pipeline_runner import PipelineRunner, is_private

__all__ = ("NodePipelineEnds",)


class NodePipelineEnds(NamedTuple):
    """Implements `PipelineEnds`."""

    graph: Graph
    #: Calls a function with the pipeline runner of this process, as soon as the node is entered.
    declare: Callable[[str, Callable[[PipelineRunner], Any]], Any]
    #: The same with the member's pipeline runner, which only one replica at a time has.
    declare_once: Callable[
        [str, Callable[[PipelineRunner], Consumer], Callable[[PipelineRunner], bool]], Consumer
    ]
    is_replica: bool

    def publish(self, pipeline: FinishedPipeline, options: ConsumerArguments) -> Consumer:
        """Run a pipeline that ends with `into`, `materialize` or `install`.

        It raises the errors that `Node.pipe` documents.
        """
        if any(route.has_history for route in pipeline.inputs):
            return self._consume(pipeline, options)
        live = _live_definition(pipeline)
        reject_consumer_options(live, options)
        part = live.install(self.graph)
        if self.is_replica:
            part.close()
        try:
            return self.declare_once(
                pipeline.label,
                lambda pipes: pipes.start_live(live, None if self.is_replica else part),
                lambda pipes: pipes.must_run_once(live),
            )
        except BaseException:
            part.close()
            raise

    def _consume(self, pipeline: FinishedPipeline, arguments: ConsumerArguments) -> Consumer:
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.pipelines.definitions import pipeline_tasks
        from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
        from meshfold_mesh.member.consumer_names import default_name

        if not pipeline.outputs or is_private(pipeline.outputs[0]):
            raise WiringError(
                f"{pipeline.label} has a durable input, but no output in the mesh,"
                " so a restart would lose its results",
                fix="end it with a route of the mesh, or put it into one `@node.pipeline` with the stages"
                " that follow",
                item=pipeline.label,
            )
        name = pipeline.name or default_name(pipeline.outputs[0].text)
        common: dict[str, Any] = dict(arguments)
        key_by = common.pop("key_by", None)
        options = ConsumerOptions.of(name, **common)
        wiring = OperatorWiring.of(name, pipeline.install, pipeline.outputs, inputs=pipeline.inputs)
        tasks = pipeline_tasks(options, wiring, key_by)
        return self.declare_once(
            f"the consumer {name}",
            lambda pipes: pipes.start_consumer(options, tasks),
            lambda _: options.partitions is None,
        )

    def observe(self, pipeline: FinishedPipeline, start: ParsedPosition | None) -> Operator:
        """Run a pipeline that ends with `observe` or `stream`. It raises the errors of `Node.pipe`."""
        stored = [route for route in pipeline.inputs if route.has_history]
        if not stored:
            with self.graph.part("pipeline") as part:
                operator = pipeline.install(self.graph)
            self.declare(pipeline.label, lambda pipes: pipes.start_live(_live_definition(pipeline), part))
            return operator
        if start is None:
            raise WiringError(
                f"{stored[0].text} is durable, but `observe` has no offset, no retries and no dead letters",
                fix="end the pipeline with .into(route) and handle that route with `node.on`,"
                " or use .stream()",
                item="observe",
            )
        if pipeline.outputs:
            raise WiringError(
                f"a stream reads {stored[0].text} without an offset,"
                f" so each run could publish on {pipeline.outputs[0].text} again",
                fix="end the pipeline with .into(route), and stream that route",
                item=pipeline.outputs[0].text,
            )
        from meshfold_mesh.durable.options import ReadOptions

        options = ReadOptions("at_least_once", start)
        graph = Graph(name=self.graph.name)
        operator = pipeline.install(graph)

        def is_closed() -> bool:
            return all(info.id != operator.id for info in graph.operators())

        try:
            self.declare(
                pipeline.label,
                lambda pipes: pipes.replay(pipeline.label, pipeline.inputs, graph, options, is_closed),
            )
        except BaseException:
            graph.close()
            raise
        return operator


def _live_definition(pipeline: FinishedPipeline) -> LiveDefinition:
    return LiveDefinition(pipeline.label, pipeline.inputs, pipeline.outputs, pipeline.install)

"""`OutputProgress`: the progress reports that a pipeline writes with its results.

With them, the readers of a route wait for the same origins as a later stage of the pipeline would.

Invariants:
- A report is an output of the checkpoint whose state it describes, so it never overtakes a result.
- Each run begins with a report of all origins, so what has not been reported needs no checkpoint.
- The first report may only repeat the checkpoint. The second follows as soon as the run has caught up, so
  that a series of short runs also passes progress on.
- The longer an output has had no results, the rarer its reports are. So an alarm that stays silent costs as
  little as a quiet producer.
- If a retired node could sign reports in the task's name, or this node was restored from an image, each run
  withdraws all earlier ones once.
- The report that the task stops with nothing left to send follows all others.
"""

import math
import zlib
from collections.abc import Callable, Iterable, KeysView, Mapping, Sequence
from typing import Any, Final

from meshfold_core.durations import to_seconds
from meshfold_core.graph import Graph
from meshfold_core.model.route import UNBOUNDED_NS, Route, max_age_ns
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, progress_batch, stop_seq
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.writing.progress_reporter import INTERVAL_S, QUIET_SHARE, SPARSE_S_MAX, fills_route
from meshfold_mesh.member.route_claims import parse_address
from meshfold_native import (
    OperatorInfo,
    Report,
    format_level_of,
    install_announcer,
    now_ns,
    progress_interval,
    set_rebuilt_since,
    take_progress,
)

__all__ = ("ANNOUNCER", "OutputProgress", "report_batch")

#: The label of the operator that collects the progress of an output. Its name begins with this, too.
ANNOUNCER: Final = "announcer"
#: Seconds from the start of a run until it withdraws the earlier reports. By then a retired node has stored
#: its last one, even if the clocks differ.
RESET_S: Final = 3
#: Seconds after which a partition without news reports again. Readers forget one that is silent for more than
#: eight days, and would then wait for it as if it had never started.
REPEAT_S: Final = 86_400


def report_batch(route: Route[Any], content: bytes) -> OutputBatch:
    """Return a progress report as an output."""
    return OutputBatch(route.address, progress_batch(content).first_seq, 0, content, b"", PROGRESS_SCHEMA)


def _stages_hash(route: Route[Any], operators: Sequence[OperatorInfo]) -> int:
    """Return a number that changes if the origins of an output may get other names."""
    routes = [route]
    stages: set[tuple[str, ...]] = set()
    for written in routes:
        for info in operators:
            if written in (info.sink, *(side.route for side in info.sides)):
                routes += [port.route for port in info.inputs if port.route not in routes]
                if kinds := [stage.kind for stage in info.stages if not stage.traits.is_stateless]:
                    stages.add((info.name, *kinds))
    return zlib.crc32(repr(sorted(stages)).encode())


class _Output:
    def __init__(self, graph: Graph, route: Route[Any], stages: int, seed: bytes, age_ns: int) -> None:
        self._age_ns = age_ns
        self.route = route
        self.announcer = install_announcer(graph, route, stages, zlib.crc32(seed, stages) % 0xFFFF + 1)
        self.linger_s = to_seconds(route.linger or 0, "linger")
        #: the steady time of its last report
        self.reported_ns = -math.inf
        #: that of its last result, or of the start of this run
        self.result_ns = now_ns(graph)
        #: that at which it withdraws the earlier reports
        self.reset_ns = math.inf
        #: the number of its reports in this run
        self.reports = 0
        #: whether its next report does not wait for an interval
        self.is_urgent = False
        #: whether its results have the devices of their inputs
        self.keeps_devices = False
        #: whether each further checkpoint ends with the report that the task stops
        self.is_stopping = False
        self._retention = ShareOptions.of(route).retention

    @property
    def pause_ns(self) -> float:
        """The minimum time from its last report to the next one that is not urgent."""
        quiet_s = max(0.0, self.reported_ns - self.result_ns - self._age_ns) / 1e9
        reports = min(quiet_s, self._retention.age_s or math.inf) / INTERVAL_S
        longest_s = SPARSE_S_MAX if fills_route(reports, self._retention) else INTERVAL_S
        return min(QUIET_SHARE * quiet_s, longest_s) * 1e9


class OutputProgress:
    """The reports of one run. Create it when all operators are installed, and before their state is restored.

    :param inputs: the durable ones
    :param siblings: the producers of the other partitions
    :param epoch_seed: if it changes, readers stop waiting for the origins that this run does not report
    """

    def __init__(
        self,
        graph: Graph,
        inputs: Iterable[Route[Any]],
        routes: Iterable[Route[Any]],
        siblings: Sequence[bytes],
        epoch_seed: bytes,
    ) -> None:
        self._graph = graph
        self._siblings = siblings
        operators = graph.operators()
        # The timers of readers begin to run only when a result has reached the maximum age of its input.
        ages = (max_age_ns(port.route.max_age) for info in operators for port in info.inputs)
        age_ns = max((age for age in ages if age and age != UNBOUNDED_NS), default=0)
        self._outputs = [
            _Output(graph, route, _stages_hash(route, operators), epoch_seed, age_ns) for route in routes
        ]
        self._has_caught_up = False
        self._patterns = [route.addr for route in inputs if route.placeholders]
        #: the addresses that were read, and by tag the devices of those that match `_patterns`
        self._addresses: set[str] = set()
        self._devices: dict[bytes, str] = {}
        if self._patterns:
            dependencies = Dependencies(graph)
            for output in self._outputs:
                operators_before = dependencies.upstream([output.route]).operators
                stages = (stage for name in operators_before for stage in dependencies.operators[name].stages)
                output.keeps_devices = all(stage.keeps_device for stage in stages)

    def record_inputs(self, addresses: KeysView[str]) -> None:
        """Record the routes that the task has read, so that the gaps of their writers can name devices."""
        for text in addresses - self._addresses if self._patterns else ():
            self._addresses.add(text)
            address = parse_address(text)
            devices = {pattern.device_of(address) for pattern in self._patterns if pattern.covers(address)}
            if len(devices) == 1 and (device := devices.pop()) is not None:
                self._devices[address.tag] = device

    def plan_stop(self, is_finished: Callable[[Route[Any]], bool]) -> bool:
        """Say on some outputs that the task stops with nothing left to send. Return whether any does."""
        for output in self._outputs:
            output.is_stopping = is_finished(output.route)
        return any(output.is_stopping for output in self._outputs)

    def caught_up(self) -> None:
        """Record that the task has read all input."""
        if not self._has_caught_up:
            self._has_caught_up = True
            for output in self._outputs:
                if output.reports == 1:
                    output.is_urgent = progress_interval(self._graph, output.announcer) is not None

    def plan_reset(self) -> None:
        """Withdraw what earlier reports have stated, unless it is a part of this run's state."""
        for output in self._outputs:
            output.reset_ns = now_ns(self._graph) + RESET_S * 10**9

    def set_rebuilt_since(self, since_ns: Mapping[str, int | None]) -> None:
        """Report the next gaps of a rebuilt state only for these outputs, by address, each from a time on."""
        for output in self._outputs:
            set_rebuilt_since(self._graph, output.announcer, since_ns.get(output.route.address))

    def _due_s(self, output: _Output) -> float:
        interval_ns = progress_interval(self._graph, output.announcer)
        if interval_ns is None:
            # Readers wait for a report of each partition, even an empty one.
            is_awaited = self._has_caught_up and self._siblings
            due_ns = output.reported_ns + REPEAT_S * 1e9 if is_awaited else math.inf
        elif output.is_urgent:
            due_ns = -math.inf
        else:
            due_ns = output.reported_ns + (interval_ns and max(interval_ns, output.pause_ns))
        return max(0.0, min(due_ns, output.reset_ns) - now_ns(self._graph)) / 1e9

    @property
    def checkpoint_s(self) -> float:
        """The seconds after which a checkpoint should release a report, or infinity."""
        return min((max(self._due_s(output), output.linger_s) for output in self._outputs), default=math.inf)

    def around(self, results: Sequence[OutputBatch], *, is_held: bool = False) -> list[OutputBatch]:
        """Return the results of a checkpoint with the reports that are due.

        :param is_held: whether no origin may advance or end yet
        """
        before: list[OutputBatch] = []
        after: list[OutputBatch] = []
        written = {batch.address for batch in results}
        for output in self._outputs:
            if output.route.address in written:
                output.result_ns = now_ns(self._graph)
            if is_held or self._due_s(output) <= 0:
                first, last = self._take(output, is_held=is_held)
                before += (report_batch(output.route, content) for content in first)
                after += (report_batch(output.route, content) for content in last)
            if output.is_stopping and not is_held:
                address = output.route.address
                seq = stop_seq(format_level_of(self._graph), of_task=True)
                after.append(OutputBatch(address, seq, 0, Report().encode(), b"", PROGRESS_SCHEMA))
        return [*before, *results, *after]

    def _take(self, output: _Output, *, is_held: bool) -> tuple[list[bytes], list[bytes]]:
        resets = False
        if not is_held:
            output.reported_ns = now_ns(self._graph)
            output.is_urgent = False
            output.reports += 1
            if resets := output.reset_ns <= output.reported_ns:
                output.reset_ns = math.inf
        devices = self._devices if output.keeps_devices else None
        return take_progress(self._graph, output.announcer, self._siblings, resets, devices, is_held)

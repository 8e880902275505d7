"""Renders the reports of nodes as Prometheus metrics.

All labels have a bounded number of values. Routes and members beyond `SERIES_MAX` are added up under `other`.
Ids and subjects are never labels.
"""

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.samples import Exemplar

from meshfold_core.model.registry import DROP_REASONS, REJECT_REASONS
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_mesh.protocol.report import HEALTH, MeshHealth, Report
from meshfold_mesh.protocol.route_rows import BridgeRow, Latencies, QueueRow

__all__ = ("METRIC_SECTIONS", "content_type", "render")

_Labels = tuple[str, ...]

#: The sections that a report needs for all metrics.
METRIC_SECTIONS: Final = ("bridges", "queues", "outboxes", HEALTH)
#: Maximum number of routes or members of a node with series of their own.
SERIES_MAX: Final = 500
#: Maximum number of tasks whose lag is exported. Those with the longest lag come first.
TASKS_MAX: Final = 10_000
OTHER: Final = "other"


def content_type(accept: str) -> str:
    """Return the type of what `render` returns for this Accept header."""
    return choose_encoder(accept)[1]


def render(reports: Iterable[Report], accept: str = "") -> bytes:
    """Render the metrics page.

    The format is OpenMetrics with exemplars if the Accept header requests it, and otherwise the Prometheus
    text format.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(list(reports)))
    return choose_encoder(accept)[0](registry)


class _Collector:
    def __init__(self, reports: list[Report]) -> None:
        self._reports = reports

    def collect(self) -> Iterator[Metric]:
        yield from _node_metrics(self._reports)
        yield _problem_metric(self._reports)
        yield from _route_metrics(self._reports)
        yield from _outbox_metrics(self._reports)
        yield from _consumer_metrics(self._reports)
        yield from _lag_metrics(self._reports)
        yield from _connector_metrics(self._reports)
        yield from _link_metrics(self._reports)
        yield from _mesh_metrics(self._reports)


@dataclass(frozen=True)
class _Table[R]:
    """Rows with their label values. Each metric exports one value per row.

    Rows with equal labels, such as those of `other`, are summed. A value of None is omitted. With `by`, the
    value is a mapping whose keys become the values of the additional label `by`.
    """

    labels: _Labels
    rows: list[tuple[_Labels, R]]

    def gauge(
        self, name: str, value_of: Callable[[R], Mapping[str, float] | float | None], text: str, by: str = ""
    ) -> Metric:
        return self._filled(GaugeMetricFamily(name, text, labels=self._labels(by)), value_of)

    def counter(
        self, name: str, value_of: Callable[[R], Mapping[str, float] | float | None], text: str, by: str = ""
    ) -> Metric:
        return self._filled(CounterMetricFamily(name, text, labels=self._labels(by)), value_of)

    def _labels(self, by: str) -> _Labels:
        return (*self.labels, by) if by else self.labels

    def _filled(
        self,
        family: GaugeMetricFamily | CounterMetricFamily,
        value_of: Callable[[R], Mapping[str, float] | float | None],
    ) -> Metric:
        sums: defaultdict[_Labels, float] = defaultdict(float)
        for key, row in self.rows:
            value = value_of(row)
            if isinstance(value, int | float):
                sums[key] += value
            elif value is not None:
                for label, part in value.items():
                    sums[*key, label] += part
        for key, total in sums.items():
            family.add_metric(key, total)
        return family


def _from_zero(reasons: Iterable[str], counts: Mapping[str, int]) -> dict[str, int]:
    """Add a zero for each reason that has not occurred yet.

    Prometheus does not count the first sample of a series as an increase.
    """
    return {**dict.fromkeys(reasons, 0), **counts}


def _drops(row: BridgeRow | QueueRow) -> dict[str, int]:
    return _from_zero(DROP_REASONS, row.dropped)


def _with_exemplars(family: Metric, reports: list[Report]) -> Metric:
    """Link the series of each route to the trace of one of its recent events."""
    traces = {(report.name, row.route): row.trace for report in reports for row in report.rows.bridges}
    for place, sample in enumerate(family.samples):
        if trace := traces.get((sample.labels["node"], sample.labels["route"])):
            family.samples[place] = sample._replace(exemplar=Exemplar({"trace_id": trace}, 1))
    return family


def _labels_of(names: Iterable[str]) -> dict[str, str]:
    """Return the label of each route or member: its name, or `other` beyond `SERIES_MAX`."""
    return {name: name if place < SERIES_MAX else OTHER for place, name in enumerate(sorted(set(names)))}


def _node_metrics(reports: list[Report]) -> Iterator[Metric]:
    info = _Table(
        ("node", "mesh", "id", "incarnation"),
        [((report.name, report.mesh, report.id, report.incarnation), report) for report in reports],
    )
    yield info.gauge(
        "meshfold_node_info",
        lambda node: 1,
        "Information about the node, in the labels. The value is always 1.",
    )
    each = _Table(("node",), [((report.name,), report) for report in reports])
    yield each.gauge(
        "meshfold_start_time_seconds",
        lambda node: node.started_ms / 1000,
        "Unix time at which the node started.",
    )
    yield each.gauge(
        "meshfold_broker_connected",
        lambda node: node.connected,
        "Whether the node is connected to the broker.",
    )
    yield each.gauge(
        "meshfold_progress_age_seconds",
        lambda node: node.echo_age_s,
        "Seconds since one of the node's own heartbeats came back through the broker.",
    )
    yield each.gauge(
        "meshfold_heartbeat_interval_seconds",
        lambda node: node.heartbeat_s,
        "The longest time between two heartbeats of the node, at its current reporting rate.",
    )
    yield each.counter(
        "meshfold_observer_failures",
        lambda node: node.failures,
        "Exceptions raised by observers and operators.",
    )
    yield each.counter(
        "meshfold_transport_events",
        lambda node: node.transport,
        "Counters of the connection to the broker, by type.",
        by="type",
    )
    yield each.counter(
        "meshfold_telemetry_spans", lambda node: node.spans, "Trace spans, by outcome.", by="result"
    )
    yield each.counter(
        "meshfold_rejected",
        lambda node: _from_zero(REJECT_REASONS, node.rejected),
        "Rejected frames, by reason. They are not counted as events.",
        by="reason",
    )
    yield each.gauge(
        "meshfold_grant_expiry_timestamp_seconds",
        lambda node: None if node.grants_expire_ms is None else node.grants_expire_ms / 1000,
        "Unix time at which the first of the node's grants expires.",
    )
    yield each.gauge(
        "meshfold_credential_expiry_timestamp_seconds",
        lambda node: {kind: at_ms / 1000 for kind, at_ms in node.expires_ms.items()},
        "Unix time at which the first credential of each kind expires.",
        by="kind",
    )
    yield each.counter(
        "meshfold_grant_denials",
        lambda node: node.denials,
        "Actions denied for lack of a grant, either to this node or by it.",
    )


def _health_in(reports: list[Report]) -> list[MeshHealth]:
    """Return the result of the leading voter, if it is among the reports."""
    return [report.voter.health for report in reports if report.voter and report.voter.health][:1]


def _problem_metric(reports: list[Report]) -> Metric:
    counts = Counter[_Labels]()
    for report in reports:
        # Export a series even for a node without problems.
        counts[report.name, "error", ProblemKind.NODE.value] += 0
        for problem in findings({report.name: report}):
            counts[problem.node or report.name, problem.severity, str(problem.kind)] += problem.count
    for health in _health_in(reports):
        labels = _labels_of(problem.node for problem in health.problems)
        of_mesh = Counter[_Labels]()
        for problem in health.problems:
            of_mesh[labels[problem.node], problem.severity, str(problem.kind)] += problem.count
        counts.update(of_mesh - counts)
    problems = _Table(("node", "severity", "kind"), list(counts.items()))
    return problems.gauge(
        "meshfold_problems",
        lambda count: count,
        "Open problems, as `meshfold status` reports them. The leading voter has those of the whole mesh.",
    )


def _route_metrics(reports: list[Report]) -> Iterator[Metric]:
    bridges = _Table[BridgeRow](("node", "route", "dir"), [])
    queues = _Table[QueueRow](("node", "route", "kind"), [])
    for report in reports:
        own_queues = [row for row in report.rows.queues if row.task is None]
        labels = _labels_of([*(row.route for row in report.rows.bridges), *(row.route for row in own_queues)])
        bridges.rows.extend(
            ((report.name, labels[row.route], row.direction), row) for row in report.rows.bridges
        )
        queues.rows.extend(((report.name, labels[row.route], row.kind), row) for row in own_queues)
    yield _with_exemplars(
        bridges.counter(
            "meshfold_route_messages", lambda row: row.events, "Events sent or received by the bridge."
        ),
        reports,
    )
    yield bridges.counter(
        "meshfold_route_frames", lambda row: row.frames, "Frames sent or received by the bridge."
    )
    yield bridges.gauge("meshfold_route_pending", lambda row: row.pending, "Events waiting at the bridge.")
    yield bridges.gauge(
        "meshfold_route_stalled_seconds",
        lambda row: row.stalled_s,
        "Seconds for which events have been waiting without any being sent.",
    )
    yield bridges.counter(
        "meshfold_route_keys_evicted",
        lambda row: row.keys_evicted,
        "Keys whose latest value was evicted, because the route has too many keys.",
    )
    yield bridges.counter(
        "meshfold_route_dropped", _drops, "Events lost at the bridge, by reason.", by="reason"
    )
    yield bridges.gauge(
        "meshfold_bridge_state", lambda row: {row.state: 1}, "State of the bridge.", by="state"
    )
    yield _latencies(bridges.rows)
    yield queues.gauge(
        "meshfold_queue_depth",
        lambda row: row.depth,
        "Events waiting for local observers, streams and pipelines.",
    )
    yield queues.counter(
        "meshfold_queue_dropped", _drops, "Events lost at local queues, by reason.", by="reason"
    )


def _outbox_metrics(reports: list[Report]) -> Iterator[Metric]:
    each = _Table(
        ("node", "route"),
        [((report.name, row.route), row) for report in reports for row in report.rows.outboxes],
    )
    yield each.gauge(
        "meshfold_outbox_bytes", lambda row: row.outbox_bytes, "Size of the outbox of a durable route."
    )
    yield each.gauge(
        "meshfold_outbox_limit_bytes", lambda row: row.outbox_limit_bytes, "Size at which the outbox is full."
    )
    yield each.gauge(
        "meshfold_outbox_unsent_batches",
        lambda row: row.unsent,
        "Batches in the outbox that the broker has not stored yet.",
    )
    yield each.gauge(
        "meshfold_outbox_unconfirmed_batches",
        lambda row: row.unconfirmed,
        "Batches in the outbox that the voters have not confirmed yet.",
    )
    yield each.counter(
        "meshfold_outbox_refilled_events",
        lambda row: row.refilled,
        "Events that were stored again because the broker had lost them.",
    )


def _consumer_metrics(reports: list[Report]) -> Iterator[Metric]:
    tasks = _Table(
        ("node", "kind", "consumer", "task"),
        [
            ((report.name, row.kind, row.consumer, row.task), row)
            for report in reports
            for row in report.tasks
        ],
    )
    yield tasks.counter(
        "meshfold_consumer_events",
        lambda row: row.counters,
        "Counters of the tasks that run on this node, accumulated across failovers.",
        by="type",
    )
    yield tasks.gauge(
        "meshfold_consumer_size",
        lambda row: row.gauges,
        (
            "Dead letters, waiting events, jobs and workers of the tasks that run on this node,"
            " and 1 if a dead-letter store is full, or has only events that were redriven too late."
            " `stale_since_s` is the event time of the earliest correction that was skipped by default."
            " `repairs_pending` counts the ranges of results that wait for their correction,"
            " and `repair_wait_seconds` is the age of the oldest."
        ),
        by="type",
    )
    stages = _Table[QueueRow](("node", "consumer", "task"), [])
    for report in reports:
        stages.rows.extend(
            ((report.name, *row.task.rsplit("/", 1)), row)
            for row in report.rows.queues
            if row.task is not None
        )
    yield stages.counter(
        "meshfold_consumer_dropped",
        _drops,
        "Events that the stages of a task have dropped since its last start or rewind, by reason.",
        by="reason",
    )


def _lag_metrics(reports: list[Report]) -> Iterator[Metric]:
    lags = (lag for health in _health_in(reports) for lag in health.lags)
    longest = heapq.nlargest(TASKS_MAX, lags, key=lambda lag: lag.seconds or 0)
    tasks = _Table(
        ("node", "kind", "consumer", "task"),
        [((lag.node, lag.kind, lag.consumer, lag.task), lag) for lag in longest],
    )
    yield tasks.gauge(
        "meshfold_consumer_lag_events",
        lambda lag: lag.events,
        "Stored events that a task has not processed, even if it is stopped. Only at the leading voter.",
    )
    yield tasks.gauge(
        "meshfold_consumer_lag_seconds",
        lambda lag: lag.seconds,
        "Seconds since the oldest event in the backlog of a task was stored. Only at the leading voter.",
    )
    yield tasks.gauge(
        "meshfold_consumer_running",
        lambda lag: lag.running,
        "Whether a node reports that it runs the task. Only at the leading voter.",
    )


def _connector_metrics(reports: list[Report]) -> Iterator[Metric]:
    each = _Table(
        ("node", "kind", "connector"),
        [((report.name, row.kind, row.name), row) for report in reports for row in report.connectors],
    )
    yield each.gauge(
        "meshfold_connector_state", lambda row: {row.state: 1}, "State of a source or a sink.", by="state"
    )
    yield each.counter(
        "meshfold_connector_events",
        lambda row: row.counters,
        "Counters of a source or a sink.",
        by="type",
    )
    yield each.gauge(
        "meshfold_connector_success_timestamp_seconds",
        lambda row: None if row.worked_ms is None else row.worked_ms / 1000,
        "Unix time at which a source or a sink last exchanged data with its external system.",
    )


def _link_metrics(reports: list[Report]) -> Iterator[Metric]:
    links = _Table(
        ("node", "site"), [((report.name, link.site), link) for report in reports for link in report.links]
    )
    # A stopped link has no counters. Exporting zeros would look like a counter reset, and the old values
    # would then count as new events.
    running = _Table(links.labels, [(key, link) for key, link in links.rows if link.state != "stopped"])
    ways = _Table(
        ("node", "site", "dir"),
        [
            ((*key, way), traffic)
            for key, link in running.rows
            for way, traffic in (("out", link.outgoing), ("in", link.incoming))
        ],
    )
    yield links.gauge(
        "meshfold_link_state", lambda link: {link.state: 1}, "State of the link to a site.", by="state"
    )
    yield links.gauge(
        "meshfold_link_silent_seconds",
        lambda link: link.silent_s,
        "Seconds since the last message from the site.",
    )
    yield links.gauge(
        "meshfold_link_overdue_seconds",
        lambda link: link.overdue_s,
        "Seconds by which the site's silence exceeds `offline_max`.",
    )
    yield running.counter(
        "meshfold_link_bytes",
        lambda link: {"out": link.sent_bytes, "in": link.received_bytes},
        "Bytes of all messages sent and received over the link.",
        by="dir",
    )
    yield links.gauge(
        "meshfold_link_budget_bytes",
        lambda link: link.budget_bytes,
        "Bytes that the link may send in the current budget period.",
    )
    yield running.gauge(
        "meshfold_link_spent_bytes",
        lambda link: link.spent_bytes,
        "Bytes that the link has sent in the current budget period.",
    )
    yield ways.counter(
        "meshfold_link_delivered_events", lambda way: way.delivered, "Events delivered over the link."
    )
    yield ways.counter(
        "meshfold_link_missed_events", lambda way: way.missed, "Events that the link has dropped."
    )
    yield ways.gauge(
        "meshfold_link_backlog_events", lambda way: way.backlog, "Events waiting to cross the link."
    )
    yield ways.gauge(
        "meshfold_link_lag_seconds",
        lambda way: way.lag_s,
        "Seconds for which the oldest event has been waiting to cross the link.",
    )


def _latencies(rows: list[tuple[_Labels, BridgeRow]]) -> Metric:
    family = HistogramMetricFamily(
        "meshfold_bridge_latency_seconds", "Latency from publish to delivery.", labels=("node", "route")
    )
    series: defaultdict[_Labels, list[Latencies]] = defaultdict(list)
    for key, row in rows:
        if row.latency is not None:
            series[key[:2]].append(row.latency)
    for key, parts in series.items():
        counts = map(sum, zip(*(part.counts for part in parts), strict=True))
        buckets = list(zip([*map(str, parts[0].bounds_s), "+Inf"], accumulate(counts), strict=True))
        family.add_metric(key, buckets, sum(part.sum_s for part in parts))
    return family


def _mesh_metrics(reports: list[Report]) -> Iterator[Metric]:
    nodes = _Table(("node",), [((report.name,), report) for report in reports])
    ages_s = _Table[float](("node", "member"), [])
    for report in reports:
        labels = _labels_of(member.name for member in report.members)
        named = (member for member in report.members if labels[member.name] != OTHER)
        ages_s.rows.extend(((report.name, member.name), member.age_s) for member in named)
    groups = _Table(
        ("node", "group"),
        [
            ((report.name, row.group), (row.term, row.leader == report.name))
            for report in reports
            for row in (report.voter.groups if report.voter is not None else ())
        ],
    )
    yield nodes.gauge("meshfold_members", _member_states, "Members known to the node, by state.", by="state")
    yield nodes.gauge(
        "meshfold_backup_age_seconds",
        _backup_age_s,
        "Seconds since the newest scheduled backup of a voter. Infinite if it has none.",
    )
    yield nodes.gauge(
        "meshfold_format_level",
        lambda node: {"written": node.format_level, "newest": node.newest_level},
        "The format level at which the node writes, and the newest one that it can read.",
        by="type",
    )
    yield ages_s.gauge(
        "meshfold_heartbeat_age_seconds", lambda age_s: age_s, "Seconds since the last heartbeat of a member."
    )
    yield groups.gauge(
        "meshfold_consensus_term", lambda group: group[0], "Current term of the control log or an election."
    )
    yield groups.gauge(
        "meshfold_consensus_is_leader",
        lambda group: group[1],
        "Whether the node leads the control log or an election.",
    )


def _backup_age_s(report: Report) -> float | None:
    if report.voter is None:
        return None
    return math.inf if report.voter.backup_ms is None else (report.now_ms - report.voter.backup_ms) / 1000


def _member_states(report: Report) -> dict[str, int]:
    alive = sum(member.alive for member in report.members)
    offline = sum(member.may_be_offline for member in report.members)
    return {"alive": alive, "silent": len(report.members) - alive - offline, "offline": offline}

"""Renders metrics snapshots as Prometheus metrics.

All labels have a bounded number of values. Routes and members beyond `SERIES_MAX` are added up under `other`. Ids and subjects are never
labels.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from meshfold.core.model.registry import DROP_REASONS, REJECT_REASONS
from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.samples import Exemplar

__all__ = ("content_type", "render")

#: Maximum number of routes or members of a node with series of their own.
SERIES_MAX: Final = 500
OTHER: Final = "other"

Row = tuple[Sequence[str], float]


def content_type(accept: str) -> str:
    """Return the type of what `render` returns for this Accept header."""
    return choose_encoder(accept)[1]


def render(vitals: Iterable[dict[str, Any]], accept: str = "") -> bytes:
    """Return the metrics page: OpenMetrics with exemplars if the Accept header asks for it, else the text format of Prometheus."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(list(vitals)))
    return choose_encoder(accept)[0](registry)


class _Collector:
    def __init__(self, nodes: list[dict[str, Any]]) -> None:
        self._nodes = nodes

    def collect(self) -> Iterator[Metric]:
        yield from _node_metrics(self._nodes)
        yield from _route_metrics(self._nodes)
        yield from _outbox_metrics(self._nodes)
        yield from _work_metrics(self._nodes)
        yield from _refusal_metrics(self._nodes)
        yield from _mesh_metrics(self._nodes)


def _counter(name: str, text: str, labels: Sequence[str], rows: Iterable[Row]) -> Metric:
    return _filled(CounterMetricFamily(name, text, labels=labels), rows)


def _gauge(name: str, text: str, labels: Sequence[str], rows: Iterable[Row]) -> Metric:
    return _filled(GaugeMetricFamily(name, text, labels=labels), rows)


def _filled(family: Any, rows: Iterable[Row]) -> Metric:
    """Add the rows to a metric family. Rows with equal labels are summed, such as those of `other`."""
    sums: dict[tuple[str, ...], float] = {}
    for labels, value in rows:
        key = tuple(labels)
        sums[key] = sums.get(key, 0) + value
    for key, value in sums.items():
        family.add_metric(key, value)
    found: Metric = family
    return found


def _from_zero(reasons: Iterable[str], counts: dict[str, int]) -> Iterable[tuple[str, int]]:
    """Add the reasons that never occurred. Prometheus sees no increase in the first sample of a series."""
    return (dict.fromkeys(reasons, 0) | counts).items()


def _with_exemplars(family: Metric, nodes: list[dict[str, Any]]) -> Metric:
    """Link the series of each route to the trace of one of its recent events."""
    traces = {node["node"]: node["traces"] for node in nodes}
    for place, sample in enumerate(family.samples):
        if trace := traces[sample.labels["node"]].get(sample.labels["route"]):
            family.samples[place] = sample._replace(exemplar=Exemplar({"trace_id": trace}, 1))
    return family


def _named(rows: Sequence[dict[str, Any]], key: str) -> dict[str, str]:
    """Return the label of each route or member: its name, or `other` beyond `SERIES_MAX`."""
    names = sorted({row[key] for row in rows})
    return {name: name if place < SERIES_MAX else OTHER for place, name in enumerate(names)}


def _node_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    info = ("node", "mesh", "id", "incarnation")
    yield _gauge("meshfold_node_info", "What runs.", info, (([n[key] for key in info], 1) for n in nodes))
    yield _gauge(
        "meshfold_start_time_seconds",
        "When the node started, Unix time.",
        ("node",),
        (((n["node"],), n["started_ms"] / 1000) for n in nodes),
    )
    yield _gauge(
        "meshfold_broker_connected",
        "Whether the broker is connected.",
        ("node",),
        (((n["node"],), float(n["connected"])) for n in nodes),
    )
    yield _gauge(
        "meshfold_progress_age_seconds",
        "How long ago a heartbeat of the node's own came back through the broker.",
        ("node",),
        (((n["node"],), n["echo_age_s"]) for n in nodes if n["echo_age_s"] is not None),
    )
    yield _counter(
        "meshfold_observer_failures",
        "Observers that raised.",
        ("node",),
        (((n["node"],), n["failures"]) for n in nodes),
    )
    yield _counter(
        "meshfold_transport_events",
        "What the connection to the broker counted.",
        ("node", "what"),
        (((n["node"], what), count) for n in nodes for what, count in n["transport"].items()),
    )
    yield _counter(
        "meshfold_telemetry_spans",
        "Spans by what became of them.",
        ("node", "result"),
        (((n["node"], result), count) for n in nodes for result, count in n["spans"].items()),
    )


def _route_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    rows: list[tuple[tuple[str, str, str], dict[str, Any]]] = []
    queues: list[tuple[tuple[str, str, str], dict[str, Any]]] = []
    for node in nodes:
        names = _named(node["bridges"] + node["queues"], "route")
        rows += (((node["node"], names[row["route"]], row["dir"]), row) for row in node["bridges"])
        queues += (((node["node"], names[row["route"]], row["kind"]), row) for row in node["queues"])
    labels = ("node", "route", "dir")
    moved = ((key, row["events"]) for key, row in rows)
    yield _with_exemplars(_counter("meshfold_route_messages", "Events moved.", labels, moved), nodes)
    yield _counter(
        "meshfold_route_frames", "Frames moved.", labels, ((key, row["frames"]) for key, row in rows)
    )
    yield _gauge(
        "meshfold_route_pending",
        "Events that wait at the bridge.",
        labels,
        ((key, row["pending"]) for key, row in rows),
    )
    yield _gauge(
        "meshfold_route_stalled_seconds",
        "How long events have been waiting without one leaving.",
        labels,
        ((key, row["stalled_s"]) for key, row in rows),
    )
    yield _counter(
        "meshfold_route_keys_evicted",
        "Keys whose newest value is not kept any more, because there were too many.",
        labels,
        ((key, row["keys_evicted"]) for key, row in rows),
    )
    yield _gauge(
        "meshfold_bridge_state",
        "State of the bridge.",
        (*labels, "state"),
        (((*key, row["state"]), 1) for key, row in rows),
    )
    yield _counter(
        "meshfold_route_dropped",
        "Events lost at the bridge, by reason.",
        (*labels, "reason"),
        (
            ((*key, reason), count)
            for key, row in rows
            for reason, count in _from_zero(DROP_REASONS, row["dropped"])
        ),
    )
    yield _latencies(rows)
    kinds = ("node", "route", "kind")
    yield _gauge(
        "meshfold_queue_depth",
        "Events that wait for local observers, streams and pipelines.",
        kinds,
        ((key, row["depth"]) for key, row in queues),
    )
    yield _counter(
        "meshfold_queue_dropped",
        "Events lost at local queues, by reason.",
        (*kinds, "reason"),
        (
            ((*key, reason), count)
            for key, row in queues
            for reason, count in _from_zero(DROP_REASONS, row["dropped"])
        ),
    )


def _outbox_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    rows = [((n["node"], row["route"]), row) for n in nodes for row in n.get("outboxes", ())]
    for make, name, field, text in (
        (_gauge, "meshfold_outbox_bytes", "outbox_bytes", "Size of the outbox of a durable route."),
        (_gauge, "meshfold_outbox_limit_bytes", "outbox_limit_bytes", "Size at which it is full."),
        (_gauge, "meshfold_outbox_unsent_batches", "unsent", "Batches that the broker does not have yet."),
        (_gauge, "meshfold_outbox_unconfirmed_batches", "unconfirmed", "Batches without a checkpoint."),
        (_counter, "meshfold_outbox_refilled_events", "refilled", "Events that the broker had lost."),
    ):
        yield make(name, text, ("node", "route"), [(key, row[field]) for key, row in rows])


def _work_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    tasks = [((n["node"], row["work"], row["task"]), row) for n in nodes for row in n.get("work", ())]
    yield _counter(
        "meshfold_work_events",
        "What the tasks that run here have counted, on any node.",
        ("node", "work", "task", "what"),
        (((*key, what), count) for key, row in tasks for what, count in row["counters"].items()),
    )
    yield _gauge(
        "meshfold_work_queue_size",
        "Jobs, dead letters and consumers of the work queues that run here.",
        ("node", "work", "what"),
        (((*key[:2], what), count) for key, row in tasks for what, count in row["gauges"].items()),
    )


def _latencies(rows: list[tuple[tuple[str, str, str], dict[str, Any]]]) -> Metric:
    family = HistogramMetricFamily(
        "meshfold_bridge_latency_seconds", "From publish to delivery.", labels=("node", "route")
    )
    sums: dict[tuple[str, str], tuple[list[float], list[int], float]] = {}
    for (node, route, _), row in rows:
        if row["latency"] is None:
            continue
        bounds, counts, total = (row["latency"][key] for key in ("bounds_s", "counts", "sum_s"))
        if (node, route) in sums:
            _, other_counts, other_total = sums[node, route]
            counts = [a + b for a, b in zip(other_counts, counts, strict=True)]
            total += other_total
        sums[node, route] = bounds, counts, total
    for key, (bounds, counts, total) in sums.items():
        below = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip([*(str(bound) for bound in bounds), "+Inf"], counts, strict=True):
            below += count
            buckets.append((bound, below))
        family.add_metric(key, buckets, total)
    found: Metric = family
    return found


def _refusal_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    yield _counter(
        "meshfold_rejected",
        "Frames refused, by reason; they are no events.",
        ("node", "reason"),
        (
            ((n["node"], reason), count)
            for n in nodes
            for reason, count in _from_zero(REJECT_REASONS, n["rejected"])
        ),
    )
    yield _gauge(
        "meshfold_grant_expiry_timestamp_seconds",
        "When the first of the node's grants expires, Unix time.",
        ("node",),
        (((n["node"],), n["grants_expire_ms"] / 1000) for n in nodes if n["grants_expire_ms"] is not None),
    )
    yield _gauge(
        "meshfold_credential_expiry_timestamp_seconds",
        "When the first credential of a kind expires, Unix time.",
        ("node", "kind"),
        (((n["node"], kind), at_ms / 1000) for n in nodes for kind, at_ms in n["expires_ms"].items()),
    )
    yield _counter(
        "meshfold_grant_denials",
        "Actions refused for lack of a grant, here or to others.",
        ("node",),
        (((n["node"],), n["denials"]) for n in nodes),
    )


def _mesh_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    members: list[Row] = []
    ages: list[Row] = []
    for node in nodes:
        names = _named(node["members"], "name")
        members += (((node["node"], state), 0) for state in ("alive", "silent"))
        for member in node["members"]:
            members.append(((node["node"], "alive" if member["alive"] else "silent"), 1))
            if names[member["name"]] != OTHER:
                ages.append(((node["node"], member["name"]), member["age_s"]))
    yield _gauge("meshfold_members", "Members heard of.", ("node", "state"), members)
    yield _gauge(
        "meshfold_heartbeat_age_seconds", "How long ago a member was heard.", ("node", "member"), ages
    )
    groups = [(node["node"], group) for node in nodes for group in node["groups"]]
    labels = ("node", "group")
    yield _gauge(
        "meshfold_consensus_term",
        "Term of a group.",
        labels,
        (((node, group["group"]), group["term"]) for node, group in groups),
    )
    yield _gauge(
        "meshfold_consensus_is_leader",
        "Whether the node leads the group.",
        labels,
        (((node, group["group"]), float(group["leader"] == node)) for node, group in groups),
    )

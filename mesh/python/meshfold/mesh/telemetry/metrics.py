"""Renders metrics snapshots as Prometheus metrics.

All labels have a bounded number of values. Routes and members beyond `SERIES_MAX` are added up under `other`. Ids and subjects are never
labels.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, cast

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.samples import Exemplar

from meshfold.core.model.registry import DROP_REASONS, REJECT_REASONS

__all__ = ("content_type", "render")

#: Maximum number of routes or members of a node with series of their own.
SERIES_MAX: Final = 500
OTHER: Final = "other"
#: Reasons have a series before they occur, because Prometheus sees no increase in the first sample of a series.
_FROM_ZERO: Final[dict[str, tuple[str, ...]]] = {"dropped": DROP_REASONS, "rejected": REJECT_REASONS}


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
        yield from _mesh_metrics(self._nodes)


@dataclass(frozen=True)
class _Table:
    """Rows of figures, each with the values of its labels. A metric shows one field of all rows.

    Rows with equal labels are summed, such as those of `other`. A figure that is None is left out. With `by`, the field is a
    dict of figures, and its keys are the values of the further label `by`. Fields in ms are shown in seconds.
    """

    labels: tuple[str, ...]
    rows: list[tuple[tuple[str, ...], dict[str, Any]]]

    def gauge(self, name: str, field: str, text: str, by: str = "") -> Metric:
        return self._metric(GaugeMetricFamily, name, field, text, by)

    def counter(self, name: str, field: str, text: str, by: str = "") -> Metric:
        return self._metric(CounterMetricFamily, name, field, text, by)

    def _metric(self, kind: Any, name: str, field: str, text: str, by: str) -> Metric:
        sums: defaultdict[tuple[str, ...], float] = defaultdict(float)
        for key, row in self.rows:
            if by:
                for label, value in (dict.fromkeys(_FROM_ZERO.get(field, ()), 0) | row[field]).items():
                    sums[*key, label] += value
            elif row[field] is not None:
                sums[key] += row[field]
        family = kind(name, text, labels=(*self.labels, by) if by else self.labels)
        for key, value in sums.items():
            family.add_metric(key, value / 1000 if field.endswith("_ms") else value)
        return cast("Metric", family)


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
    labels = ("node", "mesh", "id", "incarnation")
    info = _Table(labels, [(tuple(n[key] for key in labels), {"runs": 1}) for n in nodes])
    yield info.gauge("meshfold_node_info", "runs", "What runs.")
    each = _Table(("node",), [((n["node"],), n) for n in nodes])
    yield each.gauge("meshfold_start_time_seconds", "started_ms", "When the node started, Unix time.")
    yield each.gauge("meshfold_broker_connected", "connected", "Whether the broker is connected.")
    yield each.gauge(
        "meshfold_progress_age_seconds",
        "echo_age_s",
        "How long ago a heartbeat of the node's own came back through the broker.",
    )
    yield each.counter("meshfold_observer_failures", "failures", "Observers that raised.")
    yield each.counter(
        "meshfold_transport_events", "transport", "What the connection to the broker counted.", by="what"
    )
    yield each.counter("meshfold_telemetry_spans", "spans", "Spans by what became of them.", by="result")
    yield each.counter(
        "meshfold_rejected", "rejected", "Frames refused, by reason; they are no events.", by="reason"
    )
    yield each.gauge(
        "meshfold_grant_expiry_timestamp_seconds",
        "grants_expire_ms",
        "When the first of the node's grants expires, Unix time.",
    )
    yield each.gauge(
        "meshfold_credential_expiry_timestamp_seconds",
        "expires_ms",
        "When the first credential of a kind expires, Unix time.",
        by="kind",
    )
    yield each.counter(
        "meshfold_grant_denials", "denials", "Actions refused for lack of a grant, here or to others."
    )


def _route_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    bridges = _Table(("node", "route", "dir"), [])
    queues = _Table(("node", "route", "kind"), [])
    for node in nodes:
        names = _named(node["bridges"] + node["queues"], "route")
        bridges.rows.extend(((node["node"], names[row["route"]], row["dir"]), row) for row in node["bridges"])
        queues.rows.extend(((node["node"], names[row["route"]], row["kind"]), row) for row in node["queues"])
    yield _with_exemplars(bridges.counter("meshfold_route_messages", "events", "Events moved."), nodes)
    yield bridges.counter("meshfold_route_frames", "frames", "Frames moved.")
    yield bridges.gauge("meshfold_route_pending", "pending", "Events that wait at the bridge.")
    yield bridges.gauge(
        "meshfold_route_stalled_seconds",
        "stalled_s",
        "How long events have been waiting without one leaving.",
    )
    yield bridges.counter(
        "meshfold_route_keys_evicted",
        "keys_evicted",
        "Keys whose newest value is not kept any more, because there were too many.",
    )
    yield bridges.counter(
        "meshfold_route_dropped", "dropped", "Events lost at the bridge, by reason.", by="reason"
    )
    states = _Table(bridges.labels, [(key, {"state": {row["state"]: 1}}) for key, row in bridges.rows])
    yield states.gauge("meshfold_bridge_state", "state", "State of the bridge.", by="state")
    yield _latencies(bridges.rows)
    yield queues.gauge(
        "meshfold_queue_depth", "depth", "Events that wait for local observers, streams and pipelines."
    )
    yield queues.counter(
        "meshfold_queue_dropped", "dropped", "Events lost at local queues, by reason.", by="reason"
    )


def _outbox_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    rows = [((n["node"], row["route"]), row) for n in nodes for row in n.get("outboxes", ())]
    each = _Table(("node", "route"), [*rows])
    yield each.gauge("meshfold_outbox_bytes", "outbox_bytes", "Size of the outbox of a durable route.")
    yield each.gauge("meshfold_outbox_limit_bytes", "outbox_limit_bytes", "Size at which it is full.")
    yield each.gauge("meshfold_outbox_unsent_batches", "unsent", "Batches that the broker does not have yet.")
    yield each.gauge("meshfold_outbox_unconfirmed_batches", "unconfirmed", "Batches without a checkpoint.")
    yield each.counter("meshfold_outbox_refilled_events", "refilled", "Events that the broker had lost.")


def _work_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    rows = [((n["node"], row["work"], row["task"]), row) for n in nodes for row in n.get("work", ())]
    tasks = _Table(("node", "work", "task"), [*rows])
    works = _Table(("node", "work"), [(key[:2], row) for key, row in rows])
    yield tasks.counter(
        "meshfold_work_events",
        "counters",
        "What the tasks that run here have counted, on any node.",
        by="what",
    )
    yield works.gauge(
        "meshfold_work_queue_size",
        "gauges",
        "Jobs, dead letters and consumers of the work queues that run here.",
        by="what",
    )


def _latencies(rows: list[tuple[tuple[str, ...], dict[str, Any]]]) -> Metric:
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
        buckets = list(zip([*map(str, bounds), "+Inf"], accumulate(counts), strict=True))
        family.add_metric(key, buckets, total)
    return family


def _mesh_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    counts = _Table(("node",), [])
    members = _Table(("node", "member"), [])
    groups = _Table(("node", "group"), [])
    for node in nodes:
        name = node["node"]
        heard = node["members"]
        alive = sum(one["alive"] for one in heard)
        names = _named(heard, "name")
        counts.rows.append(((name,), {"members": {"alive": alive, "silent": len(heard) - alive}}))
        members.rows.extend(((name, one["name"]), one) for one in heard if names[one["name"]] != OTHER)
        for one in node["groups"]:
            groups.rows.append(((name, one["group"]), one | {"leads": one["leader"] == name}))
    yield counts.gauge("meshfold_members", "members", "Members heard of.", by="state")
    yield members.gauge("meshfold_heartbeat_age_seconds", "age_s", "How long ago a member was heard.")
    yield groups.gauge("meshfold_consensus_term", "term", "Term of a group.")
    yield groups.gauge("meshfold_consensus_is_leader", "leads", "Whether the node leads the group.")

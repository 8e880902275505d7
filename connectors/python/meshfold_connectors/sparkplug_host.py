"""The state of a Sparkplug B host application: messages in, readings and rebirth requests out.

It follows section 5 of the Sparkplug specification 3.0.0. It has no connection and no clock.

Invariant: an alias is resolved only by a birth that this connection has received.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from meshfold_connectors.decoder import MessageDecoder, mark_snapshots
from meshfold_connectors.sparkplug_payload import (
    TEMPLATE,
    parse_payload,
    rebirth_request,
    text_bytes,
    type_name,
    value_of,
)
from meshfold_core.errors import TooLarge
from meshfold_core.ports.connectors import Reading
from meshfold_core.ports.message_budget import MessageBudget

__all__ = ("SparkplugHost",)

NAMESPACE: Final = "spBv1.0"
#: The seconds between two rebirth requests to one edge node.
REBIRTH_S: Final = 5.0
#: The limits for all edge nodes together, and for one of them.
NODES_MAX: Final = 16_384
METRICS_MAX: Final = 1_000_000
NODE_METRICS_MAX: Final = 65_536
NAME_CHARS_MAX: Final = 255
#: Up to this size of an edge node, each gap is reported for each metric, even if that is still bad.
REPEATED_MAX: Final = 64
_KINDS: Final = ("BIRTH", "DATA", "DEATH")
_CONTROLS: Final = ("Node Control/", "Device Control/")
#: The value of the property `Quality` for a good metric.
_GOOD: Final = 192


@dataclass(slots=True)
class _Device:
    """What the birth of an edge node, or of one of its devices, has declared."""

    names: dict[int, str] = field(default_factory=dict[int, str])
    types: dict[str, int] = field(default_factory=dict[str, int])
    #: the key of the last reading of each metric
    keys: dict[str, str | None] = field(default_factory=dict[str, "str | None"])


@dataclass(slots=True)
class _Node:
    #: by name. The edge node itself is under ""
    devices: dict[str, _Device] = field(default_factory=dict[str, _Device])
    #: the number of the last message, and `bdSeq` of the last birth. None while they are unknown
    seq: int | None = None
    session: object = None
    #: what its devices count towards the limits
    size: int = 0
    #: by device: the metrics that have been good since its last gap. None if it has had none since its birth
    recovered: dict[str, _Device] | None = None
    needs_rebirth: bool = False
    requested_s: float = -math.inf


class SparkplugHost:
    """Decodes the messages of one connection.

    :param known: the edge nodes of earlier connections, as `GROUP/NODE`. Each is asked for a rebirth
    """

    def __init__(self, decoder: MessageDecoder, known: list[str]) -> None:
        self._decoder = decoder
        self._budget = decoder.budget
        self._nodes = {name: _Node(needs_rebirth=True) for name in known}
        self._asking = dict(self._nodes)
        self._size = 0

    @property
    def nodes(self) -> list[str]:
        """The edge nodes that are not known to be offline."""
        return list(self._nodes)

    def take_requests(self, now_s: float, wall_ns: int) -> list[tuple[str, bytes]]:
        """Return the topic and the payload of each rebirth request that is due."""
        due = [name for name, node in self._asking.items() if now_s - node.requested_s >= REBIRTH_S]
        nodes = {name: self._asking.pop(name) for name in due}
        for node in nodes.values():
            node.requested_s = now_s if node.needs_rebirth else node.requested_s
        names = (name.split("/") for name, node in nodes.items() if node.needs_rebirth)
        return [
            (f"{NAMESPACE}/{group}/NCMD/{node}", rebirth_request(wall_ns // 10**6)) for group, node in names
        ]

    def receive(self, topic: str, data: bytes) -> list[Reading]:
        """Return the readings of a message. Commands and the states of host applications have none."""
        levels = topic.split("/")
        if levels[:2] == [NAMESPACE, "STATE"] or levels[2:3] in (["NCMD"], ["DCMD"]):
            return []
        try:
            kind = levels[2] if levels[0] == NAMESPACE and len(levels) > 3 else ""
            if kind[1:] not in _KINDS or len(levels) != {"N": 4, "D": 5}.get(kind[0]) or not all(levels):
                raise ValueError("its topic is not one of Sparkplug B")
            return self._receive(kind, f"{levels[1]}/{levels[3]}", "".join(levels[4:]), topic, data)
        except (ValueError, TooLarge) as error:
            return [_refused(topic, error, data)]

    def _receive(self, kind: str, name: str, device: str, topic: str, data: bytes) -> list[Reading]:
        self._budget.begin(len(data))
        payload = parse_payload(data, self._budget)
        session = next(
            (value_of(metric, 8, self._budget) for metric in payload.metrics if metric.name == "bdSeq"), None
        )
        session = session if isinstance(session, int | float) else None
        if kind == "NDEATH":
            return self._bury(name, session)
        if name not in self._nodes and len(self._nodes) >= NODES_MAX:
            raise ValueError(f"there are more than {NODES_MAX} edge nodes")
        node = self._nodes.setdefault(name, _Node())
        readings: list[Reading] = []
        if kind == "NBIRTH":
            node.session = session
            node.recovered = None
            node.needs_rebirth = False
        elif "" not in node.devices:
            self._ask(name)
        elif payload.HasField("seq") and node.seq is not None and payload.seq % 256 != (node.seq + 1) % 256:
            readings += _lost(node, f"messages of the edge node {name} are missing")
            self._ask(name)
        node.seq = payload.seq if payload.HasField("seq") else None
        if kind == "DDEATH":
            return readings + _bad(self._remove(node, [device]), f"the device {name}/{device} is offline")
        earlier = []
        is_birth = kind.endswith("BIRTH")
        try:
            if is_birth:
                earlier = self._remove(node, [device] if device else list(node.devices))
                self._declare(node, device, payload.metrics)
            elif device not in node.devices:
                self._ask(name)
            new = list(self._readings(name, device, topic, payload, is_birth=is_birth))
        except (ValueError, TooLarge) as error:
            self._remove(node, [device] if is_birth else [])
            new = [_refused(topic, error, data)]
        # The metrics of devices become good again with the births that follow.
        renewed = {reading.key for reading in new}
        gone = (bad for bad in _bad(earlier, f"the edge node {name} has restarted") if bad.key not in renewed)
        return [*readings, *gone, *new]

    def _bury(self, name: str, session: object) -> list[Reading]:
        node = self._nodes.get(name)
        # The broker can publish the will of an earlier session after the next birth.
        if node is None or (None not in (session, node.session) and session != node.session):
            return []
        node.needs_rebirth = False
        self._asking.pop(name, None)
        del self._nodes[name]
        return _bad(self._remove(node, list(node.devices)), f"the edge node {name} is offline")

    def _ask(self, name: str) -> None:
        node = self._asking[name] = self._nodes[name]
        node.needs_rebirth = True

    def _remove(self, node: _Node, names: list[str]) -> list[_Device]:
        removed = [node.devices.pop(name) for name in names if name in node.devices]
        size = sum(1 + len(device.types) for device in removed)
        if node.recovered:
            for name in names:
                node.recovered.pop(name, None)
        node.size -= size
        self._size -= size
        return removed

    def _declare(self, node: _Node, name: str, metrics: Any) -> None:
        device = _Device()
        for metric_name, metric in _flattened(metrics, "", device, self._budget, with_templates=True):
            if metric_name is None or len(metric_name) > NAME_CHARS_MAX:
                continue
            if metric.HasField("alias") and device.names.setdefault(metric.alias, metric_name) != metric_name:
                # Some edge nodes send 0 for each metric without an alias.
                device.names[metric.alias] = ""
            device.types[metric_name] = metric.datatype
        size = 1 + len(device.types)
        if node.size + size > NODE_METRICS_MAX or self._size + size > METRICS_MAX:
            raise ValueError(
                f"its edge node has over {NODE_METRICS_MAX} metrics, or all have over {METRICS_MAX}"
            )
        node.devices[name] = device
        node.size += size
        self._size += size

    def _readings(
        self, name: str, device_name: str, topic: str, payload: Any, *, is_birth: bool
    ) -> Iterator[Reading]:
        node = self._nodes[name]
        device = node.devices.get(device_name) or _Device()
        node_keys = (node.devices.get("") or _Device()).keys if device_name else {}
        owner = f"{name}/{device_name}".removesuffix("/")
        for metric_name, metric in _flattened(
            payload.metrics, "", device, self._budget, with_templates=False
        ):
            if metric_name == "bdSeq" or (metric_name or "").startswith(_CONTROLS):
                continue
            key = owner if metric_name is None else f"{owner}/{metric_name}"
            if metric_name not in device.types:
                self._ask(name)
            try:
                readings = self._decode(metric_name, metric, device, topic, key, payload.timestamp)
                other = f"{device_name}/{metric_name}"
                if node_keys.get(other) == key and any(reading.key == key for reading in readings):
                    raise ValueError(
                        f"the metric {other} of its edge node has the same key; rename one, or set `key`"
                    )
            except ValueError as error:
                readings = [_refused(key, error, metric.SerializeToString())]
                self._budget.charge(text_bytes(key) + text_bytes(readings[0].reason))
            # This also raises if the decoder has exceeded the budget.
            self._budget.charge(len(owner), 1)
            _set_kinds(readings, is_birth=is_birth, is_historical=metric.is_historical)
            for reading in readings:
                if metric_name in device.types and reading.quality == "good":
                    device.keys[metric_name] = reading.key
                    if node.recovered is not None:
                        node.recovered.setdefault(device_name, _Device()).keys[metric_name] = reading.key
                reading.partition = name
                yield reading

    def _decode(
        self, name: str | None, metric: Any, device: _Device, topic: str, key: str, default_ms: int
    ) -> list[Reading]:
        if name is None:
            raise ValueError(f"no birth has declared the alias {metric.alias}; a rebirth is requested")
        datatype = metric.datatype or device.types.get(name, 0)
        message = {
            "name": name,
            "value": None if metric.is_null else value_of(metric, datatype, self._budget),
            "type": type_name(datatype),
            "is_historical": metric.is_historical,
        }
        time_ns = (metric.timestamp or default_ms) * 1_000_000
        if time_ns >= 1 << 63:
            raise ValueError("its timestamp is not in milliseconds")
        readings = self._decoder.decode(
            msgspec.json.encode(message), topic, key, time_ns or None, has_budget=True
        )
        properties = zip(metric.properties.keys, metric.properties.values, strict=False)
        quality = next(
            (value_of(value, 3, self._budget) for label, value in properties if label == "Quality"), None
        )
        if quality not in (None, _GOOD):
            reason = f"its quality is {quality!s:.40}"
            return [Reading(key=item.key, time=item.time, quality="bad", reason=reason) for item in readings]
        return readings


def _flattened(
    metrics: Any, prefix: str, device: _Device, budget: MessageBudget, *, with_templates: bool
) -> Iterator[tuple[str | None, Any]]:
    """Yield each metric with its name, or None for an unknown alias. A template stands for its members."""
    for metric in metrics:
        name = device.names.get(metric.alias) or None if metric.HasField("alias") else None
        if metric.name and isinstance(metric.name, str):
            name = prefix + metric.name
        budget.charge(text_bytes(name or ""))
        is_template = name is not None and (metric.HasField("template_value") or metric.datatype == TEMPLATE)
        if with_templates or not is_template:
            yield name, metric
        if is_template and not metric.template_value.is_definition:
            yield from _flattened(
                metric.template_value.metrics, f"{name}/", device, budget, with_templates=with_templates
            )


def _set_kinds(readings: list[Reading], *, is_birth: bool, is_historical: bool) -> None:
    if is_historical:
        for reading in readings:
            reading.kind = "history"
    elif is_birth:
        mark_snapshots(readings)


def _refused(key: str, error: Exception, raw: bytes) -> Reading:
    return Reading(key=key, quality="refused", reason=str(error), raw=raw)


def _lost(node: _Node, reason: str) -> list[Reading]:
    """Return the readings of a gap. A small message must not cost one for each metric again and again."""
    devices: Iterable[_Device] = node.devices.values()
    if node.recovered is not None and node.size > REPEATED_MAX:
        # The metrics that are still bad share one reading without a key, which is a gap of all keys.
        devices = [*node.recovered.values(), _Device(keys={"": None})]
    node.recovered = {}
    return _bad(devices, reason, follows_loss=True)


def _bad(devices: Iterable[_Device], reason: str, *, follows_loss: bool = False) -> list[Reading]:
    keys = dict.fromkeys(key for device in devices for key in device.keys.values())
    return [Reading(key=key, quality="bad", reason=reason, follows_loss=follows_loss) for key in keys]

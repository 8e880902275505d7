"""The origin of an event."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

__all__ = ("Lineage", "ParentRange")


class ParentRange(NamedTuple):
    """Consecutive events of one route and incarnation, from number `first` to `last` inclusive."""

    producer: bytes
    incarnation: bytes
    route_tag: bytes
    first: int
    last: int


@dataclass(frozen=True, slots=True)
class Lineage:
    """The origin of an event, as returned by `Graph.lineage`: its parents, trace, operator and taints."""

    event: str
    route: str
    parents: tuple[ParentRange, ...]
    trace: bytes
    causality: str
    correlation: str | None
    taints: tuple[str, ...]
    time: int
    operator: str | None

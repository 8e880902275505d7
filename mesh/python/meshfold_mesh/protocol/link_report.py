"""The state of one end of a link between sites. docs/operate/sites.md explains the fields."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import Counts, Int64, Measure, Name

__all__ = ("LaneRow", "LinkReport", "LinkState", "SiteBudget")

LinkState = Literal["waiting", "offline", "blocked", "lagging", "current", "stopped"]


class LaneRow(Record, frozen=True, kw_only=True):
    """The progress of one route in one direction. The figures count events."""

    route: Name
    #: whether only the metadata travels here, ahead of the events
    metadata: bool
    direction: Literal["in", "out"]
    #: the name of an incoming route in this mesh
    mirror: Name | None
    delivered: Int64
    backlog: Int64
    backlog_bytes: Int64
    lag_s: Measure
    missed: Int64
    skipped: Int64
    #: how long the receiving site keeps its events,
    #: if the space there allows less than the link's `retention`
    kept_s: Int64 | None = None
    #: why the receiving end does not take the route; empty if it does
    refused: str


class SiteBudget(Record, frozen=True):
    """Bytes that a site sends in each period."""

    size_bytes: int
    period_s: int


class LinkReport(Record, frozen=True, kw_only=True):
    """What `meshfold link show` shows. The figures are sums over all runs."""

    site: Name
    #: the table of the rules
    link: Name
    blind: bool
    state: LinkState
    fingerprint: Name
    own_fingerprint: Name
    budget_bytes: int | None
    sent_bytes: Int64
    frame_bytes: Int64
    repair_bytes: Int64
    received_bytes: Int64
    resets: Int64
    refills: Int64
    rejected: Counts
    period: Int64
    spent_bytes: Int64
    their_budget: SiteBudget | None
    heard_ms: Int64
    sender_lagging: bool
    #: by subject: those of this end, and those that the other one has told
    problems: dict[str, str]
    their_problems: dict[str, str] = {}
    routes: Annotated[list[LaneRow], msgspec.Meta(max_length=4096)]

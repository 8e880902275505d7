"""The state of one end of a link between sites. docs/reference/links.md explains the fields.

`LinkSummary` is the short form, for the report of the node that runs the link.
Its size does not depend on the number of routes.
"""

from typing import Annotated, Literal

import msgspec

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import Counts, Int64, Measure, Name, Text, clamp

__all__ = ("ChannelRow", "LinkReport", "LinkState", "LinkSummary", "LinkTraffic", "SiteBudget", "summary_of")

LinkState = Literal["waiting", "offline", "blocked", "lagging", "current", "stopped"]


class ChannelRow(Record, frozen=True, kw_only=True):
    """The progress of one route in one direction. Counts are in events."""

    route: Name
    #: whether this channel carries only the metadata, ahead of the events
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
    #: delivered events that the store of the receiving site has lost, or that were purged there
    lost: Int64 = 0
    #: why the receiving end rejects the route; empty if it accepts it
    refused: str


class SiteBudget(Record, frozen=True):
    """The bytes that a site may send in each period."""

    size_bytes: int
    period_s: int


class LinkReport(Record, frozen=True, kw_only=True):
    """The result of `meshfold link show`. The counters accumulate across restarts."""

    site: Name
    #: the name of the link's table in the rules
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
    #: by subject: the problems of this end, and those that the other end reported
    problems: dict[str, str]
    their_problems: dict[str, str] = {}
    routes: Annotated[list[ChannelRow], msgspec.Meta(max_length=4096)]


#: The maximum length of the reason why a link is blocked.
REASON_CHARS_MAX = 300


class LinkTraffic(Record, frozen=True):
    """The totals of all routes in one direction. All fields except `routes` and `lag_s` count events."""

    routes: Int64 = 0
    delivered: Int64 = 0
    backlog: Int64 = 0
    missed: Int64 = 0
    lag_s: Measure = 0.0


class LinkSummary(Record, frozen=True, kw_only=True):
    """The state of the link to one site. `LinkReport` has the details."""

    site: Name
    state: LinkState
    #: the time since the last message from the site, and the maximum that the rules allow
    silent_s: Measure = 0.0
    offline_max_s: Measure = 0.0
    #: the first reason why the link is blocked, if the requester may see it
    reason: Text = ""
    outgoing: LinkTraffic = LinkTraffic()
    incoming: LinkTraffic = LinkTraffic()
    sent_bytes: Int64 = 0
    received_bytes: Int64 = 0
    #: for the current budget period
    budget_bytes: Int64 | None = None
    spent_bytes: Int64 = 0

    @property
    def overdue_s(self) -> float:
        """How much longer the site has been offline than the rules allow."""
        return max(0.0, self.silent_s - self.offline_max_s) if self.state in ("waiting", "offline") else 0.0


def summary_of(link: LinkReport, silent_s: float, offline_max_s: float) -> LinkSummary:
    """Return the summary of a report."""
    reasons = [f"{subject}: {problem}" for subject, problem in link.problems.items()]
    reasons += (f"at {link.site}, {subject}: {problem}" for subject, problem in link.their_problems.items())
    reasons += (f"{channel.route}: {channel.refused}" for channel in link.routes if channel.refused)
    return LinkSummary(
        site=link.site,
        state=link.state,
        silent_s=round(max(0.0, silent_s), 1),
        offline_max_s=offline_max_s,
        reason=reasons[0][:REASON_CHARS_MAX] if reasons else "",
        outgoing=_traffic(link.routes, "out"),
        incoming=_traffic(link.routes, "in"),
        sent_bytes=link.sent_bytes,
        received_bytes=link.received_bytes,
        budget_bytes=None if link.budget_bytes is None else clamp(link.budget_bytes),
        spent_bytes=link.spent_bytes,
    )


def _traffic(channels: list[ChannelRow], direction: Literal["in", "out"]) -> LinkTraffic:
    rows = [channel for channel in channels if channel.direction == direction and not channel.metadata]
    return LinkTraffic(
        len(rows),
        clamp(sum(row.delivered for row in rows)),
        clamp(sum(row.backlog for row in rows)),
        clamp(sum(row.missed + row.skipped for row in rows)),
        max((row.lag_s for row in rows), default=0.0),
    )

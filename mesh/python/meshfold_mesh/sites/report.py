"""Reports and verifies the state of a link from its folder, whether the link is running or not."""

import contextlib
from typing import Final, Literal

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_mesh.durable.entry import unpack
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import clamp
from meshfold_mesh.protocol.link_report import ChannelRow, LinkReport, LinkState, SiteBudget
from meshfold_mesh.protocol.site_names import METADATA, address_of, mirror_of
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.sites.connection.liveness import SILENT_INTERVALS
from meshfold_mesh.sites.connection.peer_connection import VERSION
from meshfold_mesh.sites.endpoint import BUDGET
from meshfold_mesh.sites.messages import (
    STATEMENT,
    Bundle,
    ChannelOffset,
    ChannelReceipt,
    Offer,
    events_of,
)
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.folder import LinkFolder, LinkSettings
from meshfold_mesh.sites.state.journal import LinkJournal, LinkTotals, open_journal
from meshfold_security import Header
from meshfold_security.tunnel import check_statement, link_id

__all__ = ("STORE", "STORING", "ChannelVerdict", "LinkVerdict", "describe", "status", "verify")

#: The maximum ranges of differing events that are listed per route.
RANGES_MAX: Final = 100

#: The subject of a problem with the check of the store, and the first word of those with storing a route.
STORE: Final = "store"
STORING: Final = "storing"

Result = Literal["equal", "lagging", "lost", "gaps", "differs"]


class Digest(Record, frozen=True):
    """The number of events that an end holds for a route, and their hash in hex."""

    events: int
    digest: str


class SignedDigest(Digest, frozen=True):
    """The digest that the peer signed, and when it arrived. The time is 0 if none has arrived."""

    received_ms: int


class ReportedGap(Record, frozen=True):
    """Events that the sender discarded, with its signed statement in hex."""

    events: int
    statement: str


class EventRange(Record, frozen=True):
    """Consecutive events that are `damaged` here, or `unconfirmed` by the other end."""

    why: str
    producer: str
    incarnation: str
    first: int
    last: int


class ChannelVerdict(Record, frozen=True, kw_only=True):
    """How the two ends compare for one route."""

    route: str
    metadata: bool
    direction: Literal["in", "out"]
    result: Result
    #: the events that were published at the sending site
    published: int
    #: those that the store of the receiving site has; None if that cannot be checked now
    readable: int | None
    #: those that it has removed because of `retention`, and those that it has lost or that were purged
    expired: int
    lost: int
    #: that of the copy; None until the receiving site has declared it
    retention: Retention | None
    ours: Digest
    theirs: SignedDigest
    missed: int
    gaps: list[ReportedGap]
    events: list[EventRange]


class LinkVerdict(Record, frozen=True):
    """The result of `meshfold link verify` for one link.

    `equal` is true if the link has routes, all of them are equal, and `doubts` is empty.
    """

    site: str
    equal: bool
    routes: list[ChannelVerdict]
    #: why there may be events that the link does not know of
    doubts: list[str]


def status(folder: LinkFolder) -> LinkReport:
    """Return what `meshfold link ls` shows for one link.

    :raises ConfigError: if there is no such link
    :raises StoreUnavailable, StoreDamaged: if its journal cannot be read
    """
    settings = folder.read()
    with open_journal(folder.journal) as journal:
        report = describe(folder.site, settings, journal)
    return report if folder.is_running() else msgspec.structs.replace(report, state="stopped")


def describe(site: str, settings: LinkSettings, journal: LinkJournal) -> LinkReport:
    """Return the same as `status`, from an open journal."""
    totals = journal.totals
    routes = [_progress(site, journal, channel) for channel in journal.channels]
    budget = settings.rules.budget or totals.their_budget
    limit_s = SILENT_INTERVALS * settings.rules.interval_s
    state: LinkState
    if VERSION in totals.problems:
        state = "blocked"
    elif not totals.heard_ms:
        state = "waiting"
    elif totals.offline:
        state = "offline"
    elif totals.problems or totals.their_problems.keys() - {BUDGET} or any(row.refused for row in routes):
        state = "blocked"
    else:
        lags = totals.sender_lagging or any(row.lag_s > limit_s for row in routes)
        state = "lagging" if lags else "current"
    their_budget = totals.their_budget
    return LinkReport(
        site=site,
        link=settings.link,
        blind=settings.rules.blind,
        state=state,
        fingerprint=settings.theirs.fingerprint,
        own_fingerprint=settings.ours.fingerprint,
        budget_bytes=None if budget is None else budget.size_bytes,
        sent_bytes=totals.sent_bytes,
        frame_bytes=totals.frame_bytes,
        repair_bytes=totals.repair_bytes,
        received_bytes=totals.received_bytes,
        resets=totals.resets,
        refills=totals.refills,
        rejected=dict(totals.rejected),
        period=totals.period,
        spent_bytes=totals.spent_bytes,
        their_budget=None
        if their_budget is None
        else SiteBudget(their_budget.size_bytes, their_budget.period_s),
        heard_ms=totals.heard_ms,
        sender_lagging=totals.sender_lagging,
        problems=dict(totals.problems),
        their_problems=dict(totals.their_problems),
        routes=routes,
    )


def _missed(channel: Channel) -> int:
    discarded = max(0, channel.floor.events - channel.theirs.events) if channel.outgoing else 0
    return channel.missed + discarded


def _progress(site: str, journal: LinkJournal, channel: Channel) -> ChannelRow:
    if channel.outgoing:
        goal = channel.head
        reached = max(channel.theirs, channel.floor, key=lambda mark: mark.bundles)
    else:
        goal = channel.theirs
        reached = channel.head
    # Clamp these metrics, because they depend on what the remote site claims.
    return ChannelRow(
        route=Address.parse(address_of(channel.route)).short,
        metadata=channel.route.endswith(METADATA),
        direction="out" if channel.outgoing else "in",
        mirror=None if channel.outgoing else mirror_of(Address.parse(address_of(channel.route)), site).text,
        delivered=clamp(max(0, reached.events + channel.early.events - _missed(channel))),
        backlog=clamp(max(0, goal.events - reached.events - channel.early.events) + channel.unread),
        backlog_bytes=clamp(max(0, goal.size_bytes - reached.size_bytes)),
        lag_s=clamp(max(0, journal.lag_ms(channel))) / 1000,
        missed=clamp(_missed(channel)),
        skipped=clamp(channel.skipped),
        lost=clamp(channel.held.lost if channel.outgoing else channel.contents.lost),
        refused=channel.refused,
    )


def verify(folder: LinkFolder) -> LinkVerdict:
    """Compare what was published with what the store of the receiving site has.

    The journal's frames are hashed again, and compared with the last statements that the remote site signed.
    Raises the same errors as `status`.
    """
    settings = folder.read()
    with open_journal(folder.journal) as journal:
        runs = folder.is_running()
        routes = [_compare(settings, journal, channel, runs=runs) for channel in journal.channels]
        doubts = _doubts(journal.totals, runs=runs)
    return LinkVerdict(
        folder.site, {row.result for row in routes} == {"equal"} and not doubts, routes, doubts
    )


def _doubts(totals: LinkTotals, *, runs: bool) -> list[str]:
    if not runs:
        return ["this end is not running"]
    doubts = ["the other end is not responding"] if totals.offline else []
    doubts += ["the other end has a backlog"] if totals.sender_lagging else []
    doubts += [f"{subject}: {text}" for subject, text in totals.problems.items()]
    return doubts + [
        f"the other end says, {subject}: {text}" for subject, text in totals.their_problems.items()
    ]


def _is_store_checked(totals: LinkTotals, channel: Channel) -> bool:
    """Return whether a running end would learn that the receiving site no longer has an event."""
    if channel.outgoing and totals.offline:
        return False
    subjects = totals.their_problems if channel.outgoing else totals.problems
    return not any(subject.partition(" ")[0] in (STORE, STORING) for subject in subjects)


def _signed(settings: LinkSettings, statement: bytes) -> Offer | ChannelReceipt | None:
    with contextlib.suppress(FrameRejected):
        if statement:
            link = link_id(settings.ours, settings.theirs)
            return STATEMENT.decode_untrusted(check_statement(link, settings.theirs, statement))
    return None


def _compare(settings: LinkSettings, journal: LinkJournal, channel: Channel, *, runs: bool) -> ChannelVerdict:
    signed = _signed(settings, channel.statement.signed)
    theirs = signed.head if signed is not None and signed.channel == channel.id else ChannelOffset()
    differs = theirs != channel.theirs or journal.contradicts(channel, theirs)
    mark = channel.floor
    events = list[EventRange]()
    for number in range(channel.floor.bundles + 1, channel.head.bundles + 1):
        bundle = journal.bundle(channel, number)
        saved = journal.entry(channel, number)[0]
        if mark.after(bundle) != saved:
            differs = True
            _list_events(events, bundle, "damaged")
        elif number > theirs.bundles:
            _list_events(events, bundle, "unconfirmed")
        mark = saved
    missed = _missed(channel) + channel.skipped
    gaps = [
        ReportedGap(offer.floor.events - gap.after.events, gap.offer.hex())
        for gap in channel.gaps
        if isinstance(offer := _signed(settings, gap.offer), Offer)
    ]
    stored = journal.stored_totals(channel)
    sent = mark if channel.outgoing else max(theirs, mark, key=lambda head: head.bundles)
    has_all = theirs == mark and stored.bundles >= mark.bundles and not channel.unread
    return ChannelVerdict(
        route=Address.parse(address_of(channel.route)).short,
        metadata=channel.route.endswith(METADATA),
        direction="out" if channel.outgoing else "in",
        result=_result(differs=differs, gaps=missed > 0, lost=stored.lost > 0, lagging=not has_all),
        published=sent.events + channel.skipped + channel.unread,
        readable=stored.readable if runs and _is_store_checked(journal.totals, channel) else None,
        expired=max(0, stored.events - channel.missed - stored.readable - stored.lost),
        lost=stored.lost,
        retention=stored.retention and Retention(*msgspec.structs.astuple(stored.retention)),
        ours=Digest(mark.events, mark.digest.hex()),
        theirs=SignedDigest(theirs.events, theirs.digest.hex(), channel.statement.at_ms),
        missed=missed,
        gaps=gaps,
        events=events,
    )


def _result(*, differs: bool, gaps: bool, lost: bool, lagging: bool) -> Result:
    if differs:
        return "differs"
    if gaps:
        return "gaps"
    if lost:
        return "lost"
    return "lagging" if lagging else "equal"


def _list_events(ranges: list[EventRange], bundle: Bundle, why: str) -> None:
    with contextlib.suppress(FrameRejected):
        for header in filter(events_of, map(Header.parse, unpack(bundle.frames))):
            source = (why, header.sender_tag.hex(), header.incarnation.hex())
            last = header.first_seq + header.n_events - 1
            if ranges and ranges[-1] == EventRange(*source, ranges[-1].first, header.first_seq - 1):
                ranges[-1] = EventRange(*source, ranges[-1].first, last)
            elif len(ranges) < RANGES_MAX:
                ranges.append(EventRange(*source, header.first_seq, last))

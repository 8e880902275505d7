"""The state of a link, from its folder. The link may be running or not."""

from __future__ import annotations

import contextlib
import time
from typing import Any, Final

import msgspec

from meshfold.core import Address
from meshfold.core.errors import FrameRejected
from meshfold.mesh.protocol.site_names import METADATA, address_of, mirror_of
from meshfold.mesh.sites.endpoint import SILENT_INTERVALS
from meshfold.mesh.sites.folder import LinkFolder, Settings
from meshfold.mesh.sites.journal import Journal, Lane, open_journal
from meshfold.mesh.sites.messages import Mark, Offer, Parcel, Receipt, decode, events_of
from meshfold.mesh.store.entry import unpack
from meshfold.security import Header
from meshfold.security.tunnel import check_statement, link_id

__all__ = ("describe", "status", "verify")

#: Ranges of differing events that are listed for one route.
RANGES_MAX: Final = 100


def status(folder: LinkFolder) -> dict[str, Any]:
    """Return the document of `meshfold link ls` for one link. docs/guide/sites.md explains its fields.

    :raises ConfigError: if there is no such link
    :raises StoreUnavailable, StoreDamaged: if its journal cannot be read
    """
    settings = folder.read()
    with open_journal(folder.journal) as journal:
        found = describe(folder.site, settings, journal)
    return found if folder.is_running() else found | {"state": "stopped"}


def describe(site: str, settings: Settings, journal: Journal) -> dict[str, Any]:
    """Return the document of `status`, from an open journal."""
    totals = journal.totals
    now_ms = time.time_ns() // 1_000_000
    routes = [_progress(site, journal, lane, now_ms) for lane in journal.lanes]
    budget = settings.rules.budget or totals.their_budget
    limit_s = SILENT_INTERVALS * settings.rules.interval_s
    silent_s = (now_ms - totals.heard_ms) / 1000
    if not totals.heard_ms:
        state = "waiting"
    elif silent_s > limit_s:
        state = "away"
    elif totals.problems or any(row["refused"] for row in routes):
        state = "blocked"
    else:
        lags = totals.sender_behind or any(row["lag_s"] > limit_s for row in routes)
        state = "behind" if lags else "current"
    return {
        "site": site,
        "invitation": settings.invitation,
        "blind": settings.rules.blind,
        "state": state,
        "fingerprint": settings.theirs and settings.theirs.fingerprint,
        "own_fingerprint": settings.ours.fingerprint,
        "budget_bytes": budget and budget.size_bytes,
        **msgspec.to_builtins(totals),
        "routes": routes,
    }


def _name(lane: Lane) -> dict[str, Any]:
    return {
        "route": Address.parse(address_of(lane.route)).short,
        "metadata": lane.route.endswith(METADATA),
        "direction": "out" if lane.outgoing else "in",
    }


def _missed(lane: Lane) -> int:
    given_up = max(0, lane.floor.events - lane.theirs.events) if lane.outgoing else 0
    return lane.missed + given_up


def _progress(site: str, journal: Journal, lane: Lane, now_ms: int) -> dict[str, Any]:
    if lane.outgoing:
        goal = lane.head
        reached = max(lane.theirs, lane.floor, key=lambda mark: mark.parcels)
    else:
        goal = lane.theirs
        reached = lane.head
    return _name(lane) | {
        "mirror": None if lane.outgoing else mirror_of(Address.parse(address_of(lane.route)), site).text,
        "delivered": max(0, reached.events + lane.early_events - _missed(lane)),
        "backlog": max(0, goal.events - reached.events - lane.early_events),
        "backlog_bytes": max(0, goal.size_bytes - reached.size_bytes),
        "lag_s": journal.lag_ms(lane, now_ms) / 1000,
        "missed": _missed(lane),
        "skipped": lane.skipped,
        "refused": lane.refused,
    }


def verify(folder: LinkFolder) -> dict[str, Any]:
    """Hash the journal's frames again, and compare them with the last checkpoints that the other site signed. Raises as `status`.

    :returns: `routes`, each with a `result`: `equal`, `behind`, `gaps` or `differs`; and whether there are any and all are `equal`
    """
    settings = folder.read()
    with open_journal(folder.journal) as journal:
        routes = [_compare(settings, journal, lane) for lane in journal.lanes]
    return {"site": folder.site, "equal": {row["result"] for row in routes} == {"equal"}, "routes": routes}


def _signed(settings: Settings, statement: bytes) -> Offer | Receipt | None:
    with contextlib.suppress(FrameRejected):
        if settings.theirs is not None and statement:
            found = decode(check_statement(link_id(settings.secret), settings.theirs, statement))
            return found if isinstance(found, Offer | Receipt) else None
    return None


def _compare(settings: Settings, journal: Journal, lane: Lane) -> dict[str, Any]:
    signed = _signed(settings, lane.statement)
    theirs = signed.head if signed is not None and signed.lane == lane.id else Mark()
    differs = theirs != lane.theirs or journal.contradicts(lane, theirs)
    mark = lane.floor
    events = list[dict[str, Any]]()
    for number in range(lane.floor.parcels + 1, lane.head.parcels + 1):
        parcel = journal.parcel(lane, number)
        saved = journal.entry(lane, number)[0]
        if mark.after(parcel) != saved:
            differs = True
            _list_events(events, parcel, "damaged")
        elif number > theirs.parcels:
            _list_events(events, parcel, "unconfirmed")
        mark = saved
    missed = _missed(lane) + lane.skipped
    gaps = [
        {"events": offer.floor.events - gap.after.events, "statement": gap.offer.hex()}
        for gap in lane.gaps
        if isinstance(offer := _signed(settings, gap.offer), Offer)
    ]
    return _name(lane) | {
        "result": "differs" if differs else "gaps" if missed else "equal" if theirs == mark else "behind",
        "ours": {"events": mark.events, "digest": mark.digest.hex()},
        "theirs": {"events": theirs.events, "digest": theirs.digest.hex(), "received_ms": lane.stated_ms},
        "missed": missed,
        "gaps": gaps,
        "events": events,
    }


def _list_events(ranges: list[dict[str, Any]], parcel: Parcel, why: str) -> None:
    with contextlib.suppress(FrameRejected):
        for header in filter(events_of, map(Header.parse, unpack(parcel.frames))):
            source = {
                "why": why,
                "producer": header.sender_tag.hex(),
                "incarnation": header.incarnation.hex(),
            }
            last = header.first_seq + header.n_events - 1
            if ranges and source.items() <= ranges[-1].items() and ranges[-1]["last"] + 1 == header.first_seq:
                ranges[-1]["last"] = last
            elif len(ranges) < RANGES_MAX:
                ranges.append({**source, "first": header.first_seq, "last": last})

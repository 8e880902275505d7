"""Propagates the revocation of producers and voters across a link, in both directions.

Events that a producer stored while it was authorised must remain readable, so a revocation follows those
events. It is sent once the peer has confirmed them, and is passed to the remote voters once they are in the
mirror. Any later event from that producer is rejected. The same holds for the events that a removed voter has
vouched for. The time in a frame cannot decide that, because the former producer chooses it. Vouchers do not
expire, because a site that is offline for months would lose events.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.limits import SITE_REVOCATIONS
from meshfold_mesh.protocol.links import (
    LINK_NEXT_KEY,
    LINK_REVOCATIONS,
    LINK_REVOKED,
    LINK_VOTERS,
    LINK_VOTERS_CHANGED,
    ReportRevocations,
    ReportSiteKeys,
    SignedRevocations,
    SiteKeys,
    SiteQuery,
    UseNextKey,
)
from meshfold_mesh.protocol.site_names import address_of
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.parts import LinkParts
from meshfold_mesh.sites.receiving.receiver import BEHIND
from meshfold_mesh.sites.state.channel import Channel
from meshfold_security.revocations import Revocations
from meshfold_security.site_voters import SiteVoters

__all__ = ("CrossingRevocations",)

_REVOKED: Final = SiteCall("revoked", SignedRevocations, Empty)
_VOTERS: Final = SiteCall("voters", SiteKeys, Empty)
#: The polling intervals in seconds: for policy changes, and for channels that have not caught up yet.
LOOK_S: Final = 5.0
WAIT_S: Final = 0.5
#: The timeout in seconds for the remote site to store the earlier events and notify its voters. The request
#: is then retried.
TELL_S: Final = 300.0


class CrossingRevocations:
    """Serves all links of a node."""

    def __init__(self, parts: LinkParts) -> None:
        self._parts = parts
        self._reports = parts.me.budgets.create(SITE_REVOCATIONS)

    def serve(self, link: SiteLink) -> None:
        """Send and receive the revocations of a link while it runs."""
        link.exchange.serve(_REVOKED, partial(self._take, link))
        link.exchange.serve(_VOTERS, partial(self._take_voters, link))
        link.scope.spawn("reporting the voters", self._report_voters(link))
        if link.settings.rules.routes:
            link.scope.spawn("telling revocations", self._report_forever(link))

    async def _report_forever(self, link: SiteLink) -> None:
        # Send again in each new conversation, because the remote site may have been restored from a backup.
        checked = (-1, -1)
        told: object = None
        while True:
            await asyncio.sleep(LOOK_S)
            state = self._parts.trust.policy_epoch, link.end.conversations
            if state == checked or not link.end.present:
                continue
            try:
                signed = await self._parts.voter_client.ask(LINK_REVOCATIONS, SiteQuery(link.name))
                former = Revocations.check(signed.statement).former if signed.statement else []
                if former and (former, state[1]) != told:
                    await self._wait_for_earlier_events(link, {producer.route for producer in former})
                    await link.exchange.ask(_REVOKED, signed, TELL_S)
                    told = former, state[1]
                checked = state
                link.set_problem("revocations")
            except MeshfoldError as error:
                link.set_problem("revocations", "" if error.retryable else str(error))

    async def _report_voters(self, link: SiteLink) -> None:
        trust = self._parts.trust
        voter_client = self._parts.voter_client
        reported = None
        while True:
            number = trust.known_voters.number
            mesh = trust.directory.trust
            state = number, mesh.roots, link.end.conversations
            # Meanwhile the exporters append what they have collected with the vouchers of earlier voters.
            await asyncio.sleep(LOOK_S)
            if state == reported or not (number or mesh.roots) or not link.end.present:
                continue
            try:
                keys = await voter_client.ask(LINK_VOTERS, SiteQuery(link.name))
                if keys.voters and SiteVoters.check(keys.voters, mesh).voters.number != number:
                    continue
                if keys.voters and keys.next_card is None:
                    await _wait_until_sent(link)
                if keys.voters or keys.roots:
                    await link.exchange.ask(_VOTERS, keys, TELL_S)
                if keys.next_card is not None:
                    await voter_client.ask(LINK_NEXT_KEY, UseNextKey(link.name))
                reported = state
                link.set_problem("voters")
            except MeshfoldError as error:
                link.set_problem("voters", "" if error.retryable else str(error))

    async def _take_voters(self, link: SiteLink, keys: SiteKeys, left_s: float) -> Empty:
        self._reports.charge(link.party)
        if keys.voters:
            await _wait_until_stored(
                channel for name, channel in link.journal.incoming.items() if not link.refusal(name)
            )
        report = ReportSiteKeys(link.name, keys.roots, keys.voters, keys.next_card)
        await self._parts.voter_client.ask(LINK_VOTERS_CHANGED, report)
        return NOTHING

    async def _wait_for_earlier_events(self, link: SiteLink, routes: set[str]) -> None:
        began_s = asyncio.get_running_loop().time()
        for route in sorted(routes):
            await _until(partial(_has_collected, link, route, began_s))
            if (channel := link.journal.outgoing.get(route)) is not None:
                await _until(partial(_has_sent, channel, channel.head.bundles))

    async def _take(self, link: SiteLink, signed: SignedRevocations, left_s: float) -> Empty:
        self._reports.charge(link.party)
        routes = {producer.route for producer in Revocations.check(signed.statement).former}
        await _wait_until_stored(
            channel for name, channel in link.journal.incoming.items() if address_of(name) in routes
        )
        await self._parts.voter_client.ask(LINK_REVOKED, ReportRevocations(link.name, signed.statement))
        return NOTHING


async def _wait_until_stored(channels: Iterable[Channel]) -> None:
    """Wait until the bundles that have arrived so far are in the mirrors."""
    marks = [(channel, channel.head.bundles) for channel in channels]
    await _until(lambda: all(channel.done >= min(last, channel.head.bundles) for channel, last in marks))


async def _wait_until_sent(link: SiteLink) -> None:
    """Wait until the peer has the bundles in the journal, except those that either site's rules hold back."""
    marks = [
        (channel, channel.head.bundles)
        for name, channel in link.journal.outgoing.items()
        if link.sends(address_of(name))
    ]
    await _until(
        lambda: all(
            _has_sent(channel, last) or channel.refused not in ("", BEHIND) for channel, last in marks
        )
    )


def _has_sent(channel: Channel, bundles: int) -> bool:
    return max(channel.theirs.bundles, channel.floor.bundles) >= bundles


def _has_collected(link: SiteLink, route: str, since_s: float) -> bool:
    """Return whether a route's channel contains everything that was stored at `since_s`."""
    exporter = link.exporters.get(route)
    return exporter is not None and exporter.caught_up_s > since_s


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - it is rare, and channels have no events
        await asyncio.sleep(WAIT_S)

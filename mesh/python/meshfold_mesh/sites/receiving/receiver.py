"""Writes incoming bundles to the journal, in order and exactly once, and responds to offers."""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec import structs

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected
from meshfold_mesh.protocol.site_names import origin_of
from meshfold_mesh.sites.messages import (
    FRAGMENT_BYTES_MIN,
    FRAMES_BYTES_MAX,
    IN_FLIGHT_BYTES_MAX,
    RANGES_MAX,
    STATED_MAX,
    VOUCHER_BYTES_MAX,
    VOUCHERS_MAX,
    Bundle,
    BundleFragment,
    BundleTrailer,
    ChannelOffset,
    ChannelReceipt,
    CompleteUntil,
    Offer,
    StoredReport,
    StoredTotals,
    short_voucher,
)
from meshfold_mesh.sites.rules import LinkRules
from meshfold_mesh.sites.state.channel import Channel, Gap, Statement
from meshfold_mesh.sites.state.journal import CHANNELS_MAX, LinkJournal, StatedProgress

__all__ = ("BEHIND", "ChannelReceiver")

#: The bytes of early bundles that a full channel still accepts, because they may already be in flight.
SPARE_BYTES: Final = 2 * IN_FLIGHT_BYTES_MAX
#: The maximum signed gap records that a channel retains.
GAPS_MAX: Final = 64
#: No honest sender has totals above this, and much higher ones would overflow the journal.
SUM_MAX: Final = 2**60
#: The intervals after which the sender gets a `StoredReport`, even if storing has not caught up with an
#: offer.
STORED_REPORT_INTERVALS: Final = 30
#: The fractions of the quota at which senders are told to send in order, and at which early bundles are
#: rejected.
IN_ORDER_SHARE: Final = 0.5
EARLY_SHARE: Final = 0.75
BEHIND: Final = "the receiving mesh has not stored the earlier events yet"


class ChannelReceiver:
    """Receives all incoming channels, until either end restarts.

    :param refusal: returns why a route is rejected, or an empty string if it is accepted
    :param quota_bytes: the bytes that may wait in all channels together; the journal retains twice as much.
        Beyond the quota, each channel still accepts one bundle at a time, so that no channel blocks the
        others. With None, only the per-channel limits apply
    """

    def __init__(
        self, journal: LinkJournal, rules: LinkRules, refusal: Callable[[str], str], quota_bytes: int | None
    ) -> None:
        self._journal = journal
        self._rules = rules
        self._refusal = refusal
        #: by offered route: the totals that were last reported to the sender, and when
        self._told: dict[str, tuple[StoredTotals | None, int]] = {}
        self._vouchers: dict[str, BoundedDict[bytes, bytes]] = {}
        self._quota_bytes = quota_bytes
        #: the last result of `LinkJournal.waiting_bytes` plus what has arrived since. It is cached because it
        #: costs one query per channel
        self._waiting_bytes = journal.waiting_bytes()
        #: the routes for which the quota caused an early bundle to be dropped. A rejection makes their sender
        #: start again in order
        self._overflowed: set[str] = set()

    def _exceeds(self, share: float) -> bool:
        """Return whether the waiting bytes exceed `share` of the quota."""
        if self._quota_bytes is None or self._waiting_bytes <= share * self._quota_bytes:
            return False
        self._waiting_bytes = self._journal.waiting_bytes()
        return self._waiting_bytes > share * self._quota_bytes

    def _refuses(self, route: str) -> str:
        channel = self._journal.incoming.get(route)
        if refusal := self._refusal(route):
            return refusal
        if channel is None:
            return (
                f"a link carries at most {CHANNELS_MAX} routes"
                if len(self._journal.incoming) >= CHANNELS_MAX
                else ""
            )
        unstored_bytes = channel.head.size_bytes - self._journal.stored_offset(channel).size_bytes
        is_full = unstored_bytes > self._rules.retention_bytes or (unstored_bytes > 0 and self._exceeds(1))
        return BEHIND if is_full or route in self._overflowed else ""

    def answer(self, offer: Offer, statement: bytes, wall_ms: int) -> ChannelReceipt:
        """Return the receipt for an offer. Commit before sending it.

        :raises FrameRejected: with reason `limit` for impossible numbers
        """
        journal = self._journal
        route = offer.route
        floor = offer.floor
        if max(floor.bundles, floor.events, floor.size_bytes) > SUM_MAX:
            raise FrameRejected("limit", "an offer with impossible numbers")
        refused = self._refuses(route)
        self._overflowed.discard(route)
        channel = journal.incoming.get(route)
        if channel is None and refused:
            return ChannelReceipt(offer.channel, offer.serial, ChannelOffset(), refused=refused)
        channel = channel or journal.add_channel(route, offer.channel, outgoing=False, latest=offer.latest)
        self._told.setdefault(route, (None, 0))
        jumps = channel.id != offer.channel or channel.head.bundles < floor.bundles
        channel.refused = refused or (BEHIND if jumps and channel.done < channel.head.bundles else "")
        if jumps and not channel.refused:
            self._jump(channel, offer, statement)
            journal.close_up(channel)
            self._told[route] = None, 0
        if channel.id == offer.channel:
            channel.statement = Statement(statement, offer.head, wall_ms, journal.now_ms - offer.lag_ms)
            channel.skipped = offer.skipped
            channel.unread = offer.unread
            channel.latest = offer.latest
            channel.has_history = offer.has_history
            channel.retention = offer.retention
            channel.replaced = offer.replaced
        if channel.refused:
            return ChannelReceipt(offer.channel, offer.serial, ChannelOffset(), refused=channel.refused)
        rules = self._rules
        is_full = channel.early.size_bytes > rules.retention_bytes or self._exceeds(IN_ORDER_SHARE)
        early = tuple(channel.early.numbers.ranges), channel.early.events, is_full
        return ChannelReceipt(
            channel.id,
            offer.serial,
            channel.head,
            channel.missed,
            *early,
            rules.rank(route),
            rules.budget,
            channel.early.begun,
        )

    def _untold(self) -> Iterator[Channel]:
        for route, (told, _) in self._told.items():
            channel = self._journal.incoming[route]
            contents = channel.contents
            if told is None or (told.bundles, told.readable, told.lost, told.retention) != (
                max(channel.done, channel.floor.bundles),
                contents.readable,
                contents.lost,
                contents.retention,
            ):
                yield channel

    @property
    def is_settled(self) -> bool:
        """Whether the sender has been told about everything that is stored."""
        return next(self._untold(), None) is None

    def next_stored_report(self, mono_ms: int) -> StoredReport | None:
        """Return the next `StoredReport` that is due, if any."""
        for channel in self._untold():
            told, told_ms = self._told[channel.route]
            has_caught_up = (told.bundles if told else -1) < channel.theirs.bundles <= channel.done
            has_fewer = told is not None and channel.contents.readable < told.readable
            is_overdue = mono_ms - told_ms >= STORED_REPORT_INTERVALS * self._rules.interval_ms
            if has_caught_up or has_fewer or is_overdue:
                held = self._journal.stored_totals(channel)
                self._told[channel.route] = held, mono_ms
                return StoredReport(channel.id, held)
        return None

    def _jump(self, channel: Channel, offer: Offer, statement: bytes) -> None:
        """Skip to the sender's floor, and retain its signed offer as the record of the gap."""
        head = channel.head
        self._journal.totals.resets += channel.id != offer.channel
        arrived = head.events + self._journal.restart(channel, offer.channel, offer.floor)
        if head.bundles < offer.floor.bundles:
            channel.missed = min(SUM_MAX, channel.missed + max(0, offer.floor.events - arrived))
            channel.gaps = [*channel.gaps, Gap(head, statement)][-GAPS_MAX:]

    def take_statement(self, message: CompleteUntil) -> None:
        """Record how far the sender's routes are complete.

        :raises FrameRejected: with reason `limit` if it names more routes than a link can have
        """
        progress = self._journal.totals.progress
        known = StatedProgress() if message.is_first else progress.get(message.origin, StatedProgress())
        routes = {name: bundles for name, bundles in (known.routes | message.routes).items() if bundles != 0}
        others = sum(1 + len(other.routes) for origin, other in progress.items() if origin != message.origin)
        if others + len(routes) >= STATED_MAX or any(origin_of(name) != message.origin for name in routes):
            progress.pop(message.origin, None)
            raise FrameRejected("limit", "a statement about too many routes, or those of another origin")
        progress[message.origin] = StatedProgress(message.until or known.until, routes)

    def take(self, fragment: BundleFragment) -> None:
        """Accept a fragment.

        A bundle that does not fit now is ignored. No receipt lists it, so the sender sends it again.

        :raises FrameRejected: with reason `limit` for a bundle of an impossible size
        """
        journal = self._journal
        channel = next((known for known in journal.incoming.values() if known.id == fragment.channel), None)
        if channel is None or not fragment.number or self._refuses(channel.route):
            return
        if not fragment.offset:
            journal.take_fragments(channel)
        elif (fragment.number, fragment.offset) != channel.early.begun[:2]:
            return
        if fragment.offset + len(fragment.data) > FRAMES_BYTES_MAX + VOUCHER_BYTES_MAX:
            raise FrameRejected("limit", "a bundle that is too large")
        if fragment.closing is not None:
            self._take_bundle(
                channel, fragment.number, journal.take_fragments(channel) + fragment.data, fragment.closing
            )
        elif len(fragment.data) < FRAGMENT_BYTES_MIN:
            raise FrameRejected("limit", "a fragment that is too small")
        else:
            journal.add_fragment(channel, fragment.number, fragment.data)

    def _take_bundle(self, channel: Channel, number: int, data: bytes, closing: BundleTrailer) -> None:
        journal = self._journal
        voucher_at = len(data) - closing.voucher_bytes
        entries_at = voucher_at - closing.entries_bytes
        if entries_at <= 0 or voucher_at > FRAMES_BYTES_MAX:
            raise FrameRejected("limit", "a bundle without frames, or with too many")
        parts = data[voucher_at:], data[:entries_at], data[entries_at:voucher_at]
        bundle = self._complete(channel, Bundle(closing.events, *parts))
        if bundle is None or not self._fits(channel, number):
            return
        if number > channel.head.bundles + 1 and self._exceeds(EARLY_SHARE):
            self._overflowed.add(channel.route)
            return
        journal.hold(channel, number, bundle)
        journal.keep_route_statement(channel, number, bundle)
        journal.close_up(channel)
        if closing.overtakes is not None:
            journal.overtake(channel, *closing.overtakes)
        self._waiting_bytes += bundle.size_bytes
        if self._quota_bytes is not None:
            # Free more than has arrived, so that the journal shrinks after the quota was lowered.
            journal.make_room(2 * self._quota_bytes, 2 * bundle.size_bytes)

    def _fits(self, channel: Channel, number: int) -> bool:
        early = channel.early.numbers
        if number <= channel.head.bundles + 1:
            return number > channel.head.bundles
        if (
            early.leading(number, number)
            or channel.early.size_bytes > self._rules.retention_bytes + SPARE_BYTES
        ):
            return False
        return len(early.ranges) < RANGES_MAX or any(
            early.leading(beside, beside) for beside in (number - 1, number + 1)
        )

    def _complete(self, channel: Channel, bundle: Bundle) -> Bundle | None:
        """Return the bundle with its full voucher, or None if the voucher's hash is unknown."""
        known = self._vouchers.setdefault(channel.route, BoundedDict(2 * VOUCHERS_MAX))
        short = short_voucher(bundle.voucher)
        if len(bundle.voucher) == len(short):
            voucher = known.get(bundle.voucher)
            return None if voucher is None else structs.replace(bundle, voucher=voucher)
        known[short] = known.pop(short, bundle.voucher)
        return bundle

"""The members of the mesh as this node knows them: verified identities, and the last heartbeat of each.

An identity is added only after the signature of a pinned issuer was verified, or from the control log. The
table is bounded. A member is alive while its last heartbeat is younger than its timeout and did not
announce a shutdown.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Protocol

import msgspec
from msgspec import structs

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected
from meshfold_mesh.base.address_index import AddressIndex
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.pattern_uses import PatternUses
from meshfold_mesh.member.reporting_rate import LOW_RATE_TIMEOUT_S
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.protocol.records import Heartbeat, HeartbeatDelta
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_security import Identity, IssuerCertificate, Trust, WrapRecord
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.identity import SKEW_MS

__all__ = ("Directory", "Member")

#: The maximum producers of other sites whose names are remembered.
FOREIGN_MAX = 4096
#: The seconds between heartbeats. A member that misses five of them counts as offline.
HEARTBEAT_S = 0.5
MEMBER_TIMEOUT_S = 2.5
#: The same for an idle member, which has no live routes and no recent changes.
IDLE_HEARTBEAT_S = 4.0
IDLE_TIMEOUT_S = 9.5
MEMBERS_MAX = MESH_MEMBERS_MAX
#: A node that gets no response repeats its request within this time.
REPEAT_MS_MAX = 300_000


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the mesh, as this node currently sees it."""

    #: the name in its signed identity
    name: str
    #: the node's 8-byte tag, in hex
    id: str
    #: the id of its most recent run, in hex
    incarnation: str
    alive: bool
    #: whether it stopped cleanly, in which case its absence is not a problem
    left: bool
    age_ms: int


class _Seen(msgspec.Struct):
    heartbeat: Heartbeat
    incarnation: bytes
    at_mono_ns: int
    closed: bool
    #: when it last sent a heartbeat with its routes
    routes_mono_ns: int

    @property
    def timeout_s(self) -> float:
        if self.heartbeat.low_rate:
            return LOW_RATE_TIMEOUT_S
        return IDLE_TIMEOUT_S if self.heartbeat.idle else MEMBER_TIMEOUT_S

    def is_alive(self, now_ns: int) -> bool:
        return not self.closed and now_ns - self.at_mono_ns < self.timeout_s * 1e9


class MemberRecords(Protocol):
    """The control log's records of the members."""

    def by_tag(self, tag: bytes) -> Identity | None:
        """The newest identity of a member."""
        ...

    def is_retired(self, node_pub: bytes) -> bool:
        """Whether a key was ever retired."""
        ...


class Directory:
    """Identities by tag, and the last heartbeat of each.

    :param trust: the roots and issuers whose identities are accepted; replaced as certificates arrive
    """

    def __init__(self, trust: Trust, clock: HybridClock) -> None:
        self._foreign: BoundedDict[bytes, str] = BoundedDict(FOREIGN_MAX)
        self.trust = trust
        #: when each issuer expires, as Unix time in milliseconds, by each of its two keys. `KnownVoters` sets
        #: it
        self.terms: Mapping[bytes, int] = {}
        self._clock = clock
        self._identities: dict[bytes, Identity] = {}
        self._pinned: set[bytes] = set()
        #: the identities from before the root keys were replaced. Only their names are still used
        self._outdated: set[bytes] = set()
        self._revoked = frozenset[bytes]()
        #: the members in the control log; None unless this node is a voter
        self.recorded: MemberRecords | None = None
        self._seen: dict[bytes, _Seen] = {}
        #: the same tags, in the order of their last heartbeats
        self._heard_order: dict[bytes, None] = {}
        #: an ordered set of those whose last heartbeat names a use
        self._using: dict[bytes, None] = {}
        #: when each node of format level 3 has last sent a request, by the monotonic clock
        self._not_upgraded_ms: dict[bytes, int] = {}
        self._wraps: dict[bytes, WrapRecord] = {}
        #: the nodes whose last heartbeat names a route, each with the time in ms since which it does: owners
        #: by address, and users by `FORM ADDRESS`
        self._naming: dict[str, dict[bytes, int]] = {}
        #: the addresses among them; created on first use, because only voters need it
        self._shared: AddressIndex | None = None
        self.pattern_uses = PatternUses()
        #: increases when a node appears, returns, stops, or changes its routes
        self.revision = 0

    def pin(self, raw: bytes) -> Identity:
        """Add an identity from this node's own folder: its own, or a voter's.

        It does not expire, so that a node whose clock is far ahead can still communicate with its voters.

        :raises FrameRejected: if it is malformed
        """
        identity = Identity.parse(raw)
        self._pinned.add(identity.tag)
        known = self.lookup(identity.tag)
        if known is None or (known.not_before_ms < identity.not_before_ms and known.tag not in self._wraps):
            self._add(identity)
        return self._identities[identity.tag]

    def _add(self, identity: Identity) -> Identity:
        if (wrap := self._wraps.get(identity.tag)) is not None:
            identity = replace(identity, wrap_pub=wrap.wrap_pub, channel_pub=wrap.channel_pub)
        self._identities[identity.tag] = identity
        self._outdated.discard(identity.tag)
        return identity

    def replace_root(self, trust: Trust) -> None:
        """Trust new root keys, and none of the identities so far."""
        self.trust = trust
        self._pinned.clear()
        self._outdated = set(self._identities)
        for tag in self.tags():
            self.forget(tag)

    def add_certificates(self, raws: Iterable[bytes]) -> None:
        """Trust additional issuers. Invalid and revoked certificates are ignored."""
        for raw in sorted(set(raws).difference(self.trust.certificates)):
            with contextlib.suppress(FrameRejected):
                if IssuerCertificate.parse(raw).identity_pub not in self._revoked:
                    self.trust = self.trust.with_certificates((raw,))

    def revoke_issuers(self, revoked: frozenset[bytes]) -> None:
        """Stop trusting the issuers whose keys are among the revoked ones."""
        self._revoked = revoked
        known = map(IssuerCertificate.parse, self.trust.certificates)
        self.trust = replace(
            self.trust,
            certificates=tuple(identity.raw for identity in known if identity.identity_pub not in revoked),
        )

    def _issuers_for(self, identity: Identity, now_ms: int) -> frozenset[bytes]:
        """The keys that may have signed an identity. Only the certificate that it names is verified."""
        if now_ms > self.terms.get(identity.issuer_pub, 0) + SKEW_MS:
            return frozenset({self.trust.identity_root})
        named = tuple(raw for raw in self.trust.certificates if identity.issuer_pub in raw)
        return replace(self.trust, certificates=named).issuers()

    def admit(self, raw: bytes) -> Identity:
        """Verify and add an identity record (ID1). Return the newest identity of that node.

        A voter recognises a member by its key. If the record or its issuer has expired, the identity in the
        control log is used instead.

        :raises FrameRejected: if the record is malformed, belongs to another mesh, is not signed by a pinned
            issuer, has expired, or has the tag of another key; with reason `limit` if the table is full
        """
        identity = Identity.parse(raw)
        known = self.lookup(identity.tag)
        if known is not None and known.raw == raw:
            return known
        now_ms = self._clock.now_ms()
        try:
            identity.verify(
                cluster=self.trust.cluster, issuers=self._issuers_for(identity, now_ms), now_ms=now_ms
            )
        except FrameRejected as error:
            # An issuer can expire too, in which case the reason is `root`.
            stand_in = self._stand_in(identity) if error.reason in ("time", "root") else None
            if stand_in is None:
                raise
            identity = stand_in
        if known is not None and known.node_pub != identity.node_pub:
            raise FrameRejected("member", "two keys with one tag")
        if known is not None and identity.not_before_ms < known.not_before_ms:
            # An older record of the same node, sent again.
            return known
        if known is None and len(self._identities) >= MEMBERS_MAX:
            raise FrameRejected("limit", f"a mesh can have at most {MEMBERS_MAX} members")
        return self._add(identity)

    def _stand_in(self, ended: Identity) -> Identity | None:
        """Return the identity that replaces an expired one: a pinned one, or the one in the control log."""
        if ended.tag in self._pinned:
            other: Identity | None = self._identities[ended.tag]
        else:
            other = self.recorded.by_tag(ended.tag) if self.recorded is not None else None
        return other if other is not None and other.node_pub == ended.node_pub else None

    def take_wrap(self, tag: bytes, raw: bytes) -> None:
        """Use a node's newer wrapping key from now on. An older record is ignored.

        :raises FrameRejected: if the record does not verify
        """
        identity = self._identities[tag]
        known = self._wraps.get(tag)
        if known is not None and known.raw == raw:
            return
        record = WrapRecord.parse(raw, cluster=self.trust.cluster, node_pub=identity.node_pub)
        if known is None or record.counter > known.counter:
            self._wraps[tag] = record
            self._identities[tag] = replace(
                identity, wrap_pub=record.wrap_pub, channel_pub=record.channel_pub
            )

    def lookup(self, tag: bytes) -> Identity | None:
        """Return the identity with this tag, if it is known."""
        return None if tag in self._outdated else self._identities.get(tag)

    def record_foreign(self, producer: Identity, site: str) -> None:
        """Remember the name of a producer of another site. It does not become a member."""
        self._foreign[producer.tag] = f"{producer.name}@{site}"

    def name_of(self, tag: bytes) -> str:
        """Return the name of a node, or the hex of its tag if it is not known."""
        identity = self._identities.get(tag)
        return identity.name if identity is not None else self._foreign.get(tag, tag.hex())

    def by_name(self, name: str, revoked: frozenset[bytes]) -> Identity | None:
        """Return the member with this name whose key is not among the revoked ones.

        The voters let one member at a time have a name.
        """
        named = [
            identity
            for identity in self._identities.values()
            if identity.name == name
            and identity.node_pub not in revoked
            and identity.tag not in self._outdated
        ]
        return max(named, key=lambda identity: identity.not_before_ms, default=None)

    def heard(
        self, tag: bytes, incarnation: bytes, heartbeat: Heartbeat, difference: HeartbeatDelta | None = None
    ) -> bool:
        """Store a heartbeat, and return whether its incarnation is new.

        An older heartbeat of the same incarnation is ignored.
        """
        last = self._seen.get(tag)
        fresh = last is None or last.incarnation != incarnation
        if last is not None and not fresh and heartbeat.counter < last.heartbeat.counter:
            return False
        now_ns = routes_ns = self._clock.mono_ns()
        if heartbeat.brief and last is not None and not fresh:
            routes_ns = last.routes_mono_ns
            if now_ns - routes_ns < last.timeout_s * 1e9:
                # The routes from the last full heartbeat still apply.
                heartbeat = structs.replace(
                    heartbeat, routes=last.heartbeat.routes, reads=last.heartbeat.reads
                )
        ended = heartbeat.closing or bool(heartbeat.failure)
        if last is None or fresh or ended or now_ns - last.at_mono_ns > last.timeout_s * 1e9:
            self.revision += 1
        before = None if last is None else last.heartbeat
        if difference is not None and not heartbeat.brief and _same_lists(before, difference.before):
            self._index(tag, difference.gone, [*difference.shared, *difference.reads])
        elif not _same_lists(before, heartbeat):
            named_before = _named(before)
            named_now = _named(heartbeat)
            self._index(tag, named_before - named_now, named_now - named_before)
        self._seen[tag] = _Seen(heartbeat, incarnation, now_ns, ended, routes_ns)
        self._heard_order.pop(tag, None)
        self._heard_order[tag] = None
        if heartbeat.reads:
            self._using[tag] = None
        else:
            self._using.pop(tag, None)
        return fresh

    def heard_since(self, mono_ns: int) -> list[bytes]:
        """Return the tags of the nodes whose last heartbeat is not older than a time, the oldest first.

        The other nodes cost nothing.
        """
        newest_first = reversed(self._heard_order)
        return list(takewhile(lambda tag: self._seen[tag].at_mono_ns >= mono_ns, newest_first))[::-1]

    def heard_level_3(self, tag: bytes) -> None:
        """Record that a member has sent a request of format level 3, which gets no response."""
        self._not_upgraded_ms[tag] = self._clock.mono_ms()

    def not_upgraded(self) -> list[Identity]:
        """Return the members that have lately sent such a request, and no heartbeat since then."""
        since_ms = self._clock.mono_ms() - REPEAT_MS_MAX
        return [
            self._identities[tag]
            for tag, at_ms in self._not_upgraded_ms.items()
            if at_ms >= since_ms and (tag not in self._seen or self._seen[tag].at_mono_ns < at_ms * 10**6)
        ]

    def expect_low_rate(self, tags: Iterable[bytes]) -> None:
        """Record that the next heartbeats of some live nodes arrive at the low rate."""
        for tag in filter(self.alive, tags):
            self._seen[tag].heartbeat = structs.replace(self._seen[tag].heartbeat, low_rate=True)

    def _index(self, tag: bytes, gone: Collection[str], new: Collection[str]) -> None:
        self.revision += bool(gone or new)
        if gone or new:
            self.pattern_uses.change(tag, gone, new, self._clock.now_ms())
        for name in gone:
            tags = self._naming.get(name, {})
            if tags.pop(tag, None) is not None and not tags:
                del self._naming[name]
                if self._shared is not None:
                    self._shared.discard(name)
        for name in new:
            self._naming.setdefault(name, {})[tag] = self._clock.now_ms()
            if self._shared is not None and " " not in name:
                self._shared.add(name)

    def owners(self, address: str, within_s: float = MEMBER_TIMEOUT_S) -> list[bytes]:
        """Return the tags of a route's owners that were seen within `within_s` and have not closed."""
        return [tag for tag in self._naming.get(address, ()) if not self.gone(tag, within_s)]

    def users(self, form: str, address: str, within_s: float = MEMBER_TIMEOUT_S) -> list[bytes]:
        """Return the tags of a route's users in `form`, seen within `within_s` and not closed."""
        tags = self.pattern_uses.users(form, address) | self._naming.get(f"{form} {address}", {})
        return [tag for tag in tags if not self.gone(tag, within_s)]

    def uses_since_ms(self, tag: bytes, use: str) -> int | None:
        """Return the wall-clock time since which a node's heartbeats name a use, or None if they do not."""
        return self._naming.get(use, {}).get(tag) or self.pattern_uses.users(*RouteUse.parse(use)).get(tag)

    def shared_addresses(self, pattern: str) -> set[str]:
        """Return the routes that match a pattern, and that a node has shared in its last heartbeat."""
        if self._shared is None:
            self._shared = AddressIndex()
            for name in self._naming:
                if " " not in name:
                    self._shared.add(name)
        return self._shared.matching(pattern)

    def forget(self, tag: bytes) -> None:
        """Discard a node's heartbeat, but keep its identity."""
        self._index(tag, _named(self.last(tag)), set())
        self._seen.pop(tag, None)
        self._using.pop(tag, None)
        self._heard_order.pop(tag, None)

    def last(self, tag: bytes) -> Heartbeat | None:
        """The last heartbeat of a node."""
        seen = self._seen.get(tag)
        return seen.heartbeat if seen else None

    def healthy(self, tag: bytes) -> NodeSummary | None:
        """Return the summary of a node if its last heartbeat says that it is healthy."""
        summary = self._seen[tag].heartbeat.summary if tag in self._seen else None
        return summary if summary is not None and summary.is_healthy else None

    def incarnation(self, tag: bytes) -> bytes | None:
        """The incarnation of a node that was heard last."""
        seen = self._seen.get(tag)
        return seen.incarnation if seen else None

    def alive(self, tag: bytes) -> bool:
        """Return whether the node's last heartbeat is recent and did not announce a shutdown."""
        seen = self._seen.get(tag)
        return seen is not None and seen.is_alive(self._clock.mono_ns())

    def present(self) -> Iterator[Identity]:
        """Yield every node that is alive. The directory must not change meanwhile."""
        now_ns = self._clock.mono_ns()
        return (self._identities[tag] for tag, seen in self._seen.items() if seen.is_alive(now_ns))

    def absent(self) -> Iterator[Identity]:
        """The same for the nodes that were seen, and are not alive."""
        now_ns = self._clock.mono_ns()
        return (self._identities[tag] for tag, seen in self._seen.items() if not seen.is_alive(now_ns))

    def users_of_any(self) -> list[bytes]:
        """Return the tags of the nodes whose last heartbeat names a use."""
        return list(self._using)

    def silent(self, tag: bytes) -> bool:
        """Return whether the node was seen before but is not alive now."""
        return tag in self._seen and not self.alive(tag)

    def silent_s(self, tag: bytes) -> float | None:
        """Return the seconds since a node's last heartbeat, or None if it was never seen."""
        return self._age_s(self._seen[tag]) if tag in self._seen else None

    def failure(self, tag: bytes) -> str:
        """Return the failure with which a node stopped, as a single line.

        The string is empty unless the node reported a failure in its last heartbeat.
        """
        failure = self._seen[tag].heartbeat.failure if tag in self._seen else ""
        return "".join(char if char.isprintable() else " " for char in failure)

    def gone(self, tag: bytes, after_s: float) -> bool:
        """Return whether a known node has closed, or has been silent for `after_s` and its timeout."""
        seen = self._seen[tag]
        return seen.closed or self._age_s(seen) > max(after_s, seen.timeout_s)

    def heard_incarnations(self, tags: Iterable[bytes]) -> dict[str, bytes]:
        """Return the most recently seen incarnation of each of these nodes, by hex tag."""
        return {tag.hex(): self._seen[tag].incarnation for tag in tags if tag in self._seen}

    def tags(self) -> list[bytes]:
        """Return the tags of all nodes that were ever seen, alive or not."""
        return list(self._seen)

    def members(self) -> list[Member]:
        """Return every node that was seen, ordered by name."""
        members = [
            Member(
                self._identities[tag].name,
                tag.hex(),
                seen.incarnation.hex(),
                self.alive(tag),
                seen.heartbeat.closing,
                int(self._age_s(seen) * 1000),
            )
            for tag, seen in self._seen.items()
        ]
        return sorted(members, key=lambda member: (member.name, member.id))

    def _age_s(self, seen: _Seen) -> float:
        return (self._clock.mono_ns() - seen.at_mono_ns) / 1e9


def _same_lists(known: Heartbeat | None, other: Heartbeat) -> bool:
    """Return whether two heartbeats share the identical list objects for routes and uses."""
    return known is not None and known.routes is other.routes and known.reads is other.reads


def _named(heartbeat: Heartbeat | None) -> set[str]:
    return set() if heartbeat is None else {*heartbeat.reads, *(tally.address for tally in heartbeat.routes)}

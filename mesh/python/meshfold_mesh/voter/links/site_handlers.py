"""Exchanges keys between sites.

The leader issues vouchers for the remote site's voters, and decrypts their vouchers for authorised readers.
"""

import asyncio
import hashlib
from typing import Final

from msgspec import structs

from meshfold_core.errors import FrameRejected, GrantDenied, NoQuorum, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.limits import SITE_VOTER_CHANGES
from meshfold_mesh.protocol.links import (
    LinkedSite,
    ReportRevocations,
    ReportSiteKeys,
    SignedRevocations,
    SiteKeys,
    SiteQuery,
    UseNextKey,
)
from meshfold_mesh.protocol.producer_groups import group_id
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.site_names import LINK_PREFIX, is_mirror, mirror_of
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.vouchers import OpenVoucher, VoucherKeys, VouchRequest, VouchResponse
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.links.link_handlers import card_of
from meshfold_mesh.voter.policy.policy_rules import topmost
from meshfold_mesh.voter.policy.policy_store import NEXT_KEY, VOTERS_KEY
from meshfold_mesh.voter.state.credential_renewal import is_revoked
from meshfold_mesh.voter.state.link_registry import LinkRegistry, RemoteVoters
from meshfold_mesh.voter.store.declarations.schemas import description_of
from meshfold_security import GrantStore, Identity, Trust
from meshfold_security.capability import matches
from meshfold_security.endorsement import check_endorsement, endorse
from meshfold_security.epochs import unpack_vector
from meshfold_security.key_tree import path_of
from meshfold_security.revocations import FORMER_MAX, FormerProducer, Revocations
from meshfold_security.site_voters import SiteVoters
from meshfold_security.tunnel import Card
from meshfold_security.voter_list import VoterList
from meshfold_security.voucher import Voucher

__all__ = ("SiteHandlers",)

#: How far the broker's clock, which dates the entries of a mirror, may be ahead of this voter's.
BROKER_AHEAD_MS: Final = 30_000
#: The maximum former producers that are remembered per site. The oldest are evicted.
REVOKED_MAX: Final = 2 * FORMER_MAX
#: The maximum voter lists that are remembered per site. The newest one excludes all former voters.
VOTER_LISTS_MAX: Final = 8


class SiteHandlers:
    """Serves the queries about vouchers on the leading voter."""

    def __init__(
        self,
        clock: HybridClock,
        book: GrantStore,
        audit: AuditLog,
        control: Control,
        budgets: Budgets,
        known_voters: KnownVoters,
    ) -> None:
        self._known_voters = known_voters
        self._voter_changes = budgets.create(SITE_VOTER_CHANGES)
        self._changing = asyncio.Lock()
        self._clock = clock
        self._registry = LinkRegistry(control.log)
        self._book = book
        self._audit = audit
        self._control = control
        self._catalog = control.catalog

    async def vouch(self, sender: Identity, query: VouchRequest) -> VouchResponse:
        """Handle `site_vouch`. See `Vouchers.write`."""
        address = Address.parse(query.route)
        recipient = self._recipient(sender, address, query.recipient.decode(errors="replace"))
        try:
            if is_mirror(address.text):
                voucher_keys = self._control.enrol_keys.voucher_keys()
                voucher = self.checked(query.voucher, address).forward(
                    voucher_keys, address, self._registry.voters_pub(recipient)
                )
            else:
                voucher = self._write(address, query, recipient)
        except FrameRejected as error:
            return VouchResponse(refused=error.reason)
        self._audit.record(sender.name, "export", address.short, True, f"to {recipient.name}")
        return VouchResponse(voucher)

    def _leaving(self, site: LinkedSite | None) -> tuple[str, ...]:
        """Return the patterns of the routes that the rules send to a site."""
        if site is None or site.removed_at:
            return ()
        return self._control.rules.current.sent_to(site.name, site.link)

    def _recipient(self, sender: Identity, address: Address, name: str) -> LinkedSite:
        """Return a site to which the rules send a route."""
        site = self._registry.site(name)
        if site is not None and selects(self._leaving(site), address.text):
            return site
        raise GrantDenied(
            f"{sender.name} may not carry {address.short} to that site",
            fix="add it to `sends` of the link in rules.toml",
            principal=sender.name,
            action="REPLAY_READ",
            route=address.short,
        )

    def _write(self, address: Address, query: VouchRequest, recipient: LinkedSite) -> bytes:
        store = self._control.policy_store
        if store.record.epochs.outside(address.tokens):
            raise WiringError(
                "it is shreddable, and a key that has left the site could not be erased", item=address.short
            )
        # The key of a later epoch would outlast the revocation of the link.
        if unpack_vector(query.key_epochs) > store.record.epochs.timeline(address.tokens)[-1][1]:
            raise FrameRejected("epoch", "that key epoch has not been announced")
        route = self._catalog.route(address.text)
        is_voter = (VOTERS_GROUP, True) in query.groups
        writer = (
            self._catalog.voter(query.producer)
            if is_voter
            else self._catalog.writer(address.text, query.producer)
        )
        if route is None or writer is None:
            raise FrameRejected("role", "that node never owned the route")
        record = self._catalog.groups(address.text, query.producer)
        fingerprint = self._control.authority.issuer.trust.fingerprint
        names = (membership.group for membership in (record.memberships if record else ()))
        joined = {group_id(fingerprint, name): name for name in names}
        groups = {joined[group]: is_member for group, is_member in query.groups if group in joined}
        if is_voter:
            # The other groups name a route statement, which a former voter could have signed just now.
            groups = (
                dict(query.groups) if query.producer in self._known_voters.by_tag else {VOTERS_GROUP: True}
            )
        return Voucher.write(
            self._control.authority.issuer,
            None if is_voter else store.tree,
            address,
            writer.identity,
            query.key_epochs,
            token=route.token if has_snapshots(route.delivery) else None,
            voters_pub=self._registry.voters_pub(recipient),
            mirror=mirror_of(address, recipient.our_name).addr,
            description=description_of(query.schema_id, route.schemas),
            groups=groups,
            membership=writer.membership,
        )

    async def open(self, sender: Identity, query: OpenVoucher) -> VoucherKeys:
        """Handle `site_open`. See `Vouchers.open`."""
        mirror = Address.parse(query.mirror)
        wanted = {"m": Action.META_READ}
        if query.payloads:
            wanted["d"] = Action.PAYLOAD_OPEN
        if sender.name.startswith(LINK_PREFIX):
            what = f"{sender.name} is the end of a link, and gets no keys of other sites"
            raise GrantDenied(
                what,
                fix="read as another node",
                principal=sender.name,
                action="META_READ",
                route=mirror.short,
            )
        try:
            voucher = self.checked(query.voucher, mirror)
            keys = voucher.open(self._control.enrol_keys.voucher_keys(), mirror)
            removed_ns = self._registry.removed_ns(voucher.mesh, voucher.issuer)
        except FrameRejected as error:
            return VoucherKeys(refused=error.reason)
        revoked = self._registry.revoked(mirror.variant).get(
            _key(voucher.address.text, voucher.producer.tag, voucher.mesh), ()
        )
        times_ns = [at_ns for epochs, at_ns in revoked if voucher.vector < epochs]
        revoked_ns = min(filter(None, (*times_ns, removed_ns)), default=None)
        return VoucherKeys(
            {key_class: keys[key_class] for key_class in wanted},
            cut_off=None if revoked_ns is None else CutOff.after_time(revoked_ns),
            offline_max_ns=self._offline_max_ns(mirror.variant),
        )

    def _offline_max_ns(self, name: str) -> int:
        rules = self._control.rules.current
        site = self._registry.site(name)
        tables = [
            site and rules.link_to(name, site.link),
            *(table for table in rules.links if name in table.origins),
        ]
        return int(max((table.offline_max_s for table in tables if table), default=0) * 10**9)

    def _fingerprints(self, name: str) -> set[str]:
        """Return the fingerprints of the meshes that have, or once had, this site name."""
        tables = self._control.rules.current.links
        pinned = {table.origins[name] for table in tables if name in table.origins}
        site = self._registry.site(name)
        return pinned if site is None else {*pinned, site.card.fingerprint, *site.earlier_fingerprints}

    def checked(self, raw: bytes, mirror: Address) -> Voucher:
        """Parse a voucher, and check that the mirror's site has signed it.

        This prevents a link from passing one site off as another, and a site from claiming another's node.
        """
        voucher = Voucher.check(raw)
        if voucher.fingerprint not in self._fingerprints(mirror.variant):
            raise FrameRejected("cluster", "the voucher is from another mesh")
        # Readers accept no events with the voucher of a voter.
        if VOTERS_GROUP not in voucher.groups:
            voucher.check_membership()
        return voucher

    async def revocations(self, sender: Identity, query: SiteQuery) -> SignedRevocations:
        """Handle `link_revocations`: the former producers of the routes that a site gets."""
        leaving = self._leaving(self._registry.site(query.site))
        epochs = self._control.policy_store.record.epochs
        former: list[FormerProducer] = []
        for text in sorted(self._catalog.addresses("")):
            if selects(leaving, text) and not is_mirror(text):
                address = Address.parse(text)
                writers = (Identity.parse(writer.identity) for writer in self._catalog.writers(text).values())
                former += (
                    FormerProducer(text, writer.tag, epochs.timeline(address.tokens)[-1][1])
                    for writer in writers
                    if not self._still_owns(writer, address)
                )
        issuer = self._control.authority.issuer
        return SignedRevocations(Revocations.write(issuer, former[:FORMER_MAX]) if former else b"")

    def _still_owns(self, writer: Identity, address: Address) -> bool:
        """A grant that has merely expired still counts, because it may be renewed."""
        if self._book.probe(writer.tag, Action.OWN, address).allowed:
            return True
        revoked = self._control.policy_store.record.revoked
        return not self._control.members.is_retired(writer.node_pub) and any(
            capability.actions & Action.OWN and matches(capability.pattern, address)
            for grant in self._catalog.grants_of(writer)
            if not is_revoked(grant, revoked)
            for capability in grant.capabilities
        )

    async def revoked(self, sender: Identity, query: ReportRevocations) -> Empty:
        """Handle `link_revoked`.

        :raises FrameRejected: if that site has not signed the statement
        """
        said = Revocations.check(query.statement)
        site = self._registry.site(query.site)
        if site is None or said.mesh.fingerprint != site.card.fingerprint:
            raise FrameRejected("cluster", "the revocations are from another mesh")
        if self._registry.removed_ns(said.mesh, said.issuer) is not None:
            raise FrameRejected("revoked", "a removed voter has signed the revocations")
        before = self._registry.revoked(site.name)
        revoked = dict(before)
        at_ns = (self._clock.now_ms() + BROKER_AHEAD_MS) * 10**6
        for route, tag, epochs in said.former:
            key = _key(route, tag, said.mesh)
            known = revoked.get(key, [])
            if not known:
                because = f"{tag.hex()} of {route!r} there"
                self._audit.record(f"@{site.name}", "revoke", site.name, True, because)
            if not known or known[-1][0] < epochs:
                revoked[key] = [*known[:1], (epochs, at_ns)]
        if revoked != before:
            await self._registry.put_revoked(site.name, dict(list(revoked.items())[-REVOKED_MAX:]))
        return NOTHING

    async def voters(self, sender: Identity, query: SiteQuery) -> SiteKeys:
        """Handle `link_voters`.

        :raises NoQuorum: during a change, because the enrol key may not have been replaced yet
        """
        values = self._control.log.state.values
        if NEXT_KEY in values:
            raise NoQuorum("the voters are changing", fix="try again shortly", group=GROUP)
        keys = self._control.enrol_keys
        roots = self._known_voters.state().roots
        if VOTERS_KEY not in values:
            return SiteKeys(roots, b"")
        voters = SiteVoters.write(keys.issuer(keys.current_id), VoterList.parse(values[VOTERS_KEY].value))
        site = self._registry.site(query.site)
        if site is None or (key_id := self._registry.next_key_id(site)) is None:
            return SiteKeys(roots, voters)
        issuer = keys.issuer(key_id)
        card = card_of(issuer, site.link)
        return SiteKeys(roots, voters, (card, endorse(issuer, card)))

    async def use_next_key(self, sender: Identity, request: UseNextKey) -> Empty:
        """Handle `link_next_key`."""
        site = self._registry.site(request.site)
        if site is not None and (key_id := self._registry.next_key_id(site)) is not None:
            await self._registry.put_site(structs.replace(site, key_id=key_id), site)
        return NOTHING

    async def voters_changed(self, sender: Identity, query: ReportSiteKeys) -> Empty:
        """Handle `link_voters_changed`. An earlier list is ignored.

        :raises FrameRejected: if that site has not signed the statement with its newest root keys
        :raises WouldBlock: if its voters change too often
        """
        async with self._changing:
            site = self._registry.site(query.site)
            if site is None:
                raise FrameRejected("cluster", "the voter list is from another mesh")
            known_roots = self._registry.roots(site.card.fingerprint)
            mesh = site.card.mesh.with_roots(known_roots).with_roots(query.roots)
            voters = SiteVoters.check(query.voters, mesh) if query.voters else None
            if mesh.chain.rotations and voters is None:
                raise FrameRejected("sig", "new root keys without their voters")
            if mesh.roots != known_roots:
                await self._registry.put_roots(mesh)
            if voters is not None:
                await self._follow_voters(site, voters, mesh.chain.rotations)
            if query.next_card is not None and mesh.chain.rotations:
                await self._follow_card(site, *query.next_card, mesh)
        return NOTHING

    async def _follow_voters(self, site: LinkedSite, said: SiteVoters, rotations: int) -> None:
        voters, voucher_pub = said
        known = self._registry.voters(site.card.fingerprint)
        if not known or (known[-1].rotations, known[-1].number) < (rotations, voters.number):
            self._voter_changes.charge(f"@{site.name}")
            issuers = tuple(voter.certificate.identity_pub for voter in voters.voters)
            since_ns = (self._clock.now_ms() + BROKER_AHEAD_MS) * 10**6
            must_rotate = voucher_pub != self._registry.voters_pub(site) or any(
                earlier.must_rotate for earlier in known[-1:]
            )
            known.append(
                RemoteVoters(
                    voters.number, voters.issued_ms, issuers, voucher_pub, since_ns, must_rotate, rotations
                )
            )
            del known[:-VOTER_LISTS_MAX]
            await self._registry.put_voters(site.card.fingerprint, known)
            self._audit.record(f"@{site.name}", "voters", site.name, True, f"voter list {voters.number}")
        if known[-1].must_rotate:
            if paths := topmost(map(path_of, self._leaving(site))):
                await self._control.policy_store.revoke_and_rotate(set(), paths, members=False)
            known[-1] = structs.replace(known[-1], must_rotate=False)
            await self._registry.put_voters(site.card.fingerprint, known)

    async def _follow_card(self, site: LinkedSite, card: Card, endorsement: bytes, mesh: Trust) -> None:
        """Use another key for the remote end, if it belongs to the newest key of that site's voters."""
        is_same_mesh = card.fingerprint == mesh.fingerprint
        voters_pub = check_endorsement(endorsement, card, mesh.roots) if is_same_mesh else b""
        if voters_pub == self._registry.voters_pub(site) != site.voters_pub:
            await self._registry.put_site(structs.replace(site, card=card, voters_pub=voters_pub), site)


def _key(route: str, producer: bytes, mesh: Trust) -> str:
    """Return a short name for a producer of a route.

    It differs for each root key, so that a thief's revocation does not outlast a rotation.
    """
    name = hashlib.sha256(producer + route.encode()).hexdigest()[:24]
    return f"{name}/{mesh.chain.rotations}" if mesh.chain.rotations else name

"""Passes keys between sites: the leader writes vouchers for the other site's voters, and opens theirs for entitled readers."""

from __future__ import annotations

from typing import Final

from meshfold.core import Address
from meshfold.core.errors import FrameRejected, GrantDenied, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.audit_log import AuditLog
from meshfold.mesh.member.enrolment.link_grants import carries
from meshfold.mesh.protocol.site_names import LINK_PREFIX, is_mirror, mirror_of
from meshfold.mesh.protocol.vouchers import Keys, OpenVoucher, Vouch, Vouched
from meshfold.mesh.voter.control import Control
from meshfold.mesh.voter.store.catalog import StoreCatalog
from meshfold.mesh.voter.store.schemas import description_of
from meshfold.security import GrantBook, Identity
from meshfold.security.epochs import unpack_vector
from meshfold.security.recipient import Recipient
from meshfold.security.voucher import Voucher

__all__ = ("SiteHandlers",)

#: Prefix of the log keys that have the recipient of a link, before its invitation.
RECIPIENTS: Final = "link-recipient/"


class SiteHandlers:
    """Answers the queries about vouchers at the voter that leads."""

    def __init__(self, book: GrantBook, audit: AuditLog, control: Control) -> None:
        self._book = book
        self._audit = audit
        self._control = control
        self._catalog = StoreCatalog(control.log, control.rules)

    async def vouch(self, sender: Identity, query: Vouch) -> Vouched:
        """Answer `site_vouch`. See `Vouchers.write`."""
        address = Address.parse(query.route)
        issuer = self._control.authority.issuer
        recipient = await self._recipient(sender, address, query.recipient)
        try:
            if is_mirror(address.text):
                voucher = Voucher.check(query.voucher).forward(issuer, address, recipient.voters_pub)
            else:
                voucher = self._write(address, query, recipient)
        except FrameRejected as error:
            return Vouched(refused=error.reason)
        self._audit.note(sender.name, "export", address.short, True, f"invitation {recipient.invitation}")
        return Vouched(voucher)

    async def _recipient(self, sender: Identity, address: Address, raw: bytes) -> Recipient:
        """Return the voters that the sender may carry a route to. A link keeps its first ones, so a used token is worthless."""
        recipient = Recipient.check(raw)
        log = self._control.log
        key = RECIPIENTS + recipient.invitation
        grants = self._book.grants_of(sender.tag)
        is_ours = recipient.voters_pub == self._control.authority.issuer.certificate.enrol_pub
        if not is_ours and carries(grants, address.text, recipient.invitation):
            if key not in log.state.values:
                await log.compare_and_set(key, raw, 0)
            if log.state.values[key].value == raw:
                return recipient
        raise GrantDenied(
            f"{sender.name} may not carry {address.short} to that site",
            fix="`meshfold link ls` shows the grants that are missing",
            principal=sender.name,
            action="REPLAY_READ",
            route=address.short,
        )

    def _write(self, address: Address, query: Vouch, recipient: Recipient) -> bytes:
        store = self._control.policy_store
        if store.record.epochs.outside(address.tokens):
            raise WiringError(
                "it is shreddable, and a key that has left the site could not be erased", item=address.short
            )
        # The key of a later epoch would outlast the revocation of the link.
        if unpack_vector(query.key_epochs) > store.record.epochs.timeline(address.tokens)[-1][1]:
            raise FrameRejected("epoch", "that key epoch has not been announced")
        route = self._catalog.route(address.text)
        writer = self._catalog.writer(address.text, query.producer)
        if route is None or writer is None:
            raise FrameRejected("role", "that node never owned the route")
        return Voucher.write(
            self._control.authority.issuer,
            store.tree,
            address,
            writer.identity,
            query.key_epochs,
            token=route.token if route.contract == "latest" else None,
            voters_pub=recipient.voters_pub,
            mirror=mirror_of(address, recipient.name).addr,
            description=description_of(query.schema_id, route.schemas),
        )

    async def open(self, sender: Identity, query: OpenVoucher) -> Keys:
        """Answer `site_open`. See `Vouchers.open`."""
        mirror = Address.parse(query.mirror)
        wanted = {"m": Action.META_READ}
        if query.payloads:
            wanted["d"] = Action.PAYLOAD_OPEN
        for action in wanted.values():
            self._book.require(sender.tag, action, mirror)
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
            keys = Voucher.check(query.voucher).open(self._control.authority.issuer, mirror)
        except FrameRejected as error:
            return Keys(refused=error.reason)
        return Keys({key_class: keys[key_class] for key_class in wanted})

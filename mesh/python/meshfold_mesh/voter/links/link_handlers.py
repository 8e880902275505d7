"""Admits and removes other sites, and tells the link node what to run. The leading voter does this."""

import asyncio
import hashlib
import os
from contextlib import AbstractAsyncContextManager
from typing import Final

from msgspec import structs

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.model.address import check_site
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.link_table import LinkTable, for_site
from meshfold_mesh.protocol.link_token import SiteIntroduction, SiteToken
from meshfold_mesh.protocol.links import (
    SITES_MAX,
    AdmitSite,
    InviteSites,
    JoinSite,
    LinkedSite,
    LinkPlan,
    LinkPlanQuery,
    LinkToken,
    PlannedLink,
    RemoveSite,
    SiteList,
    SiteRow,
    WithdrawnTokens,
    WithdrawTokens,
)
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.enrol_keys import FIRST_ID
from meshfold_mesh.voter.policy.policy_rules import topmost
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_mesh.voter.state.link_registry import IssuedToken, LinkRegistry
from meshfold_mesh.voter.store.ledger.retirements import GRACE_MS
from meshfold_security import Identity, Issuer
from meshfold_security.endorsement import check_endorsement, endorse
from meshfold_security.key_tree import path_of
from meshfold_security.tunnel import Card, LinkKey, read_application, write_application

__all__ = ("LinkHandlers", "card_of")

#: The maximum valid tokens, and the maximum earlier meshes that are remembered for one name.
TOKENS_MAX: Final = 1024
EARLIER_MAX: Final = 8
#: The maximum sites that a warning names. The others follow when these have new keys.
LISTED_MAX: Final = 12
#: Another mesh takes the name of a removed site only after this time, in which the voters end the origins of
#: that site. Otherwise windows would wait for them.
SUCCESSOR_MS: Final = GRACE_MS + 3000


def _row(site: LinkedSite) -> SiteRow:
    return SiteRow(site.name, site.link, site.card.fingerprint)


def card_of(issuer: Issuer, link: str) -> Card:
    """Return the card of this site's end of a link, for the enrol key of an issuer."""
    key = LinkKey(issuer.enrol_key.link_seed(link))
    trust = issuer.trust
    return Card(key.sign_pub, trust.cluster, *trust.first_roots, key.tunnel_pub)


def _voters_pub(name: str, card: Card, endorsement: bytes, registry: LinkRegistry) -> bytes:
    """Return the key of a site's voters, after checking that the card's fingerprint belongs to that site."""
    try:
        return check_endorsement(endorsement, card, registry.roots(card.fingerprint))
    except FrameRejected:
        what = f"the mesh with the fingerprint {card.fingerprint} has not signed the keys of {name}"
        raise ConfigError(
            what, fix="do not trust it: somebody is impersonating that mesh", item=name
        ) from None


class LinkHandlers:
    """Serves the calls about links and their sites. All handlers raise the control log's errors."""

    def __init__(self, clock: HybridClock, audit: AuditLog, control: Control) -> None:
        self._clock = clock
        self._audit = audit
        self._control = control
        self._enrol_keys = control.enrol_keys
        self._registry = LinkRegistry(control.log)
        self._changing = asyncio.Lock()

    def _table(self, name: str) -> LinkTable:
        table = self._control.rules.current.link(name)
        if table is None:
            raise ConfigError(
                f"the rules have no link {name}",
                fix=f"add [links.{name}] to rules.toml, and run `meshfold rules apply`",
                item=name,
            )
        return table

    def _linked(self) -> list[LinkedSite]:
        return [site for site in self._registry.sites() if not site.removed_at]

    def _is_in_rules(self, site: LinkedSite) -> bool:
        return self._control.rules.current.link_to(site.name, site.link) is not None

    async def invite(self, sender: Identity, request: InviteSites) -> LinkToken:
        """Handle `link_invite`.

        :raises ConfigError: if the rules have no such link or name no relay for it, or there are too many
            tokens
        """
        table = self._table(request.link)
        if not table.relay:
            fix = f'add relay = "nats://HOST:PORT" to [links.{table.name}]'
            raise ConfigError("the other sites would not know where to connect", fix=fix, item="relay")
        now_ms = self._clock.now_ms()
        for token_id, token in self._registry.tokens().items():
            if token.until_ms < now_ms:
                await self._registry.remove_token(token_id)
        if len(self._registry.tokens()) >= TOKENS_MAX:
            raise ConfigError(
                f"{TOKENS_MAX} tokens are valid", fix="use --uses, or `link withdraw`", item="link"
            )
        until_ms = now_ms + int(1000 * request.valid_s)
        key_id = self._enrol_keys.current_id
        issued = IssuedToken(
            table.name, check_site(request.name), until_ms, request.uses, self._registry.index, key_id
        )
        new_id = os.urandom(16)
        async with self._control.authorship.recording(sender, CreationId("link_token", new_id.hex())):
            await self._registry.put_token(new_id.hex(), issued)
        issuer = self._enrol_keys.issuer(key_id)
        secret = issuer.enrol_key.token_secret(new_id)
        card = card_of(issuer, table.name)
        ours = (card, endorse(issuer, card))
        return LinkToken(
            SiteToken(new_id, secret, request.name, table.relay, *ours, until_ms).encode(), until_ms
        )

    async def withdraw(self, sender: Identity, request: WithdrawTokens) -> WithdrawnTokens:
        """Handle `link_withdraw`."""
        async with self._changing:
            tokens = {
                key: token for key, token in self._registry.tokens().items() if token.link == request.link
            }
            for token_id in tokens:
                await self._registry.remove_token(token_id)
        return WithdrawnTokens(sum(token.until_ms >= self._clock.now_ms() for token in tokens.values()))

    async def join(self, sender: Identity, request: JoinSite) -> SiteRow:
        """Handle `link_join`.

        The other site decides whether the token has expired, because this site's clock may be wrong.

        :raises ConfigError: if the token is invalid or was issued by this mesh, the rules have no link for
            its site, or that name is taken
        """
        token = SiteToken.parse(request.token.strip())
        key_id = self._enrol_keys.current_id
        issuer = self._enrol_keys.issuer(key_id)
        if token.card.cluster == issuer.trust.cluster:
            raise ConfigError("this mesh issued the token", fix="join at the other site", item="token")
        tables = (table for table in self._control.rules.current.links if table.has(token.site))
        table = next(tables, None) or self._table(token.site)
        card = card_of(issuer, table.name)
        introduction = SiteIntroduction(token.id, check_site(request.name), endorse(issuer, card))
        site = LinkedSite(
            name=token.site,
            link=table.name,
            card=token.card,
            voters_pub=_voters_pub(token.site, token.card, token.endorsement, self._registry),
            our_name=request.name,
            key_id=key_id,
            application=write_application(token.secret, card, introduction.encode()),
            relay=token.relay,
        )
        recording = self._control.authorship.recording(sender, CreationId("link", site.name))
        async with self._changing:
            return await self._record(sender, table, site, recording)

    async def admit(self, sender: Identity, request: AdmitSite) -> SiteRow:
        """Handle `link_admit`. The link's node only carries the message: the voters check the token.

        :raises FrameRejected: if the message is not an application
        :raises ConfigError: if its token or its name does not admit it
        """
        table = self._table(request.link)
        issuer = self._enrol_keys.issuer(request.key_id)
        application = read_application(LinkKey(issuer.enrol_key.link_seed(table.name)), request.message)
        said = SiteIntroduction.parse(application.introduction)
        name = check_site(said.name)
        async with self._changing:
            known = self._registry.site(name)
            if known is not None and known.card == application.card and not known.removed_at:
                if known.key_id != request.key_id:
                    what = (
                        f"{name} is linked with another key of this site;"
                        f" run `meshfold link rm {name}` there to remove that link"
                    )
                    raise ConfigError(what, fix="then invite it again", item=name)
                self._check_name(table, known)
                return _row(known)
            token = self._registry.token(said.token_id.hex())
            is_valid = application.has_token(issuer.enrol_key.token_secret(said.token_id))
            if (
                not is_valid
                or token is None
                or (token.link, token.key_id) != (table.name, request.key_id)
                or token.until_ms < self._clock.now_ms()
            ):
                raise ConfigError(
                    f"the token of {name} has expired or is unknown", fix="invite it again", item=name
                )
            self._check_use(token, name, application.card)
            site = LinkedSite(
                name=name,
                link=table.name,
                card=application.card,
                voters_pub=_voters_pub(name, application.card, said.endorsement, self._registry),
                our_name=token.our_name,
                key_id=token.key_id,
            )
            self._check_name(table, site)
            used = structs.replace(token, sites=tuple(dict.fromkeys((*token.sites, name))))
            await self._registry.put_token(said.token_id.hex(), used)
            recording = self._control.authorship.admitting(
                CreationId("link", name), CreationId("link_token", said.token_id.hex())
            )
            return await self._record(sender, table, site, recording)

    def _check_use(self, token: IssuedToken, name: str, card: Card) -> None:
        if name not in token.sites and len(token.sites) >= token.uses:
            raise ConfigError(f"the token of {name} is used up", fix="invite it again", item=name)
        for site in self._registry.sites():
            is_same = site.name == name or site.card.tunnel_pub == card.tunnel_pub
            if is_same and site.removed_at > token.written_at:
                raise ConfigError(f"{site.name} was removed", fix="invite it again", item=name)
            if site.card.tunnel_pub == card.tunnel_pub and site.name != name and not site.removed_at:
                raise ConfigError(f"{name} has the keys of {site.name}", fix="recreate its mesh", item=name)

    def _check_name(self, table: LinkTable, site: LinkedSite) -> None:
        known = self._registry.site(check_site(site.name))
        if not table.has(site.name):
            fix = f"add it to `sites` of [links.{table.name}], or let it join with another --as"
            raise ConfigError(f"the link {table.name} has no site {site.name}", fix=fix, item=site.name)
        if known is not None and not known.removed_at and known.card != site.card:
            fix = (
                f"if it was recreated or has new keys, run `meshfold link rm {site.name}` and invite it again"
            )
            raise ConfigError(f"another site has the name {site.name}", fix=fix, item=site.name)
        for link in self._control.rules.current.links:
            if link.origins.get(site.name, site.card.fingerprint) != site.card.fingerprint:
                fix = f"if it was recreated, change `origins` of [links.{link.name}]"
                raise ConfigError(f"another site has the name {site.name}", fix=fix, item=site.name)
        if (known is None or known.removed_at) and len(self._linked()) >= SITES_MAX:
            raise ConfigError(f"a mesh has at most {SITES_MAX} other sites", item=site.name)

    async def _record(
        self,
        sender: Identity,
        table: LinkTable,
        site: LinkedSite,
        recording: AbstractAsyncContextManager[None],
    ) -> SiteRow:
        self._check_name(table, site)
        known = self._registry.site(site.name)
        if known is not None and known.card.fingerprint != site.card.fingerprint:
            left_ms = known.removed_ms + SUCCESSOR_MS - self._clock.now_ms()
            await asyncio.sleep(min(max(0, left_ms), SUCCESSOR_MS) / 1000)
        earlier = () if known is None else (*known.earlier_fingerprints, known.card.fingerprint)
        others = [
            fingerprint for fingerprint in dict.fromkeys(earlier) if fingerprint != site.card.fingerprint
        ]
        async with recording:
            await self._registry.put_site(
                structs.replace(site, earlier_fingerprints=tuple(others[-EARLIER_MAX:])), known
            )
        self._audit.record(sender.name, "link", site.name, True, f"fingerprint {site.card.fingerprint}")
        return _row(site)

    async def remove(self, sender: Identity, request: RemoveSite) -> SiteRow:
        """Handle `link_remove`.

        On return, the routes that the site received have new keys, and its token is invalid.

        :raises ConfigError: if there is no such site
        """
        async with self._changing:
            site = self._registry.site(request.site)
            if site is None:
                raise ConfigError(
                    f"there is no site {request.site}", fix="see `meshfold link ls`", item="SITE"
                )
            # Otherwise it could come back with another name and new keys.
            for token_id, token in self._registry.tokens().items():
                if site.name in token.sites:
                    await self._registry.remove_token(token_id)
            if not site.removed_at:
                await self._registry.put_site(
                    structs.replace(
                        site, removed_at=self._registry.index + 1, removed_ms=self._clock.now_ms()
                    ),
                    site,
                )
        table = self._control.rules.current.link(site.link)
        if table is not None and table.sends:
            paths = topmost(map(path_of, for_site(table.sends, site.name)))
            await self._control.policy_store.revoke_and_rotate(set(), paths, members=False)
        return _row(site)

    async def sites(self, sender: Identity, request: Empty) -> SiteList:
        """Handle `link_sites`."""
        fingerprint = self._control.authority.issuer.trust.fingerprint
        return SiteList(list(map(_row, self._linked())), fingerprint, await self.runner())

    async def runner(self) -> str | None:
        """Return the name of the node that runs the links."""
        groups = await self._control.elections() or ()
        return next((group.leader for group in groups if group.group == LINKS_ELECTION), None)

    async def problem(self) -> str:
        """Return why the links are not running, or an empty string if they are."""
        sites = self._linked()
        if lost := [site.name for site in sites if not self._is_in_rules(site)]:
            return f"the rules have no link for {_some(lost)}; put it back, or run `meshfold link rm`"
        if lost := [site.name for site in sites if not self._enrol_keys.has(site.key_id)]:
            return (
                f"the key of the link to {_some(lost)} was lost in a rebuild;"
                " run `meshfold link rm` at both sites, and link them again"
            )
        if sites and await self.runner() is None:
            return (
                f"no node runs the links to {_some([site.name for site in sites])}; start `meshfold link run`"
            )
        return ""

    def key_warning(self) -> str:
        """Return which links and tokens have keys that a removed voter knows, or an empty string."""
        key_id = self._enrol_keys.current_id
        now_ms = self._clock.now_ms()
        # The other site announces a new key for its voters only after it has removed one of them.
        sites = [
            site.name
            for site in self._linked()
            if site.key_id != key_id or self._registry.voters_pub(site) != site.voters_pub
        ]
        links = {
            token.link
            for token in self._registry.tokens().values()
            if token.key_id != key_id and token.until_ms >= now_ms and len(token.sites) < token.uses
        }
        warnings = []
        if sites:
            warnings.append(
                f"a removed voter knows the keys of the links to {_some(sites, LISTED_MAX)}; run"
                " `meshfold link rm` at both sites, and link them again with a new token"
            )
        if links:
            warnings.append(
                f"a removed voter knows unused tokens of {_some(sorted(links), LISTED_MAX)}; run"
                " `meshfold link withdraw`"
            )
        return ". ".join(warnings)

    async def plan(self, sender: Identity, request: LinkPlanQuery) -> LinkPlan:
        """Handle `link_plan`."""
        control = self._control
        now_ms = self._clock.now_ms()
        keys = self._enrol_keys
        tokens = {name: token for name, token in self._registry.tokens().items() if token.until_ms >= now_ms}
        unspent = {
            name: (token.link, token.key_id)
            for name, token in tokens.items()
            if len(token.sites) < token.uses
        }
        inviting = sorted({(token.link, token.key_id) for token in tokens.values() if keys.has(token.key_id)})
        state = control.rules.revision.revision, self._registry.sites_version, inviting, unspent
        version = hashlib.sha256(repr(state).encode()).hexdigest()[:32]
        nodes = [
            member
            for member in await control.members.all()
            if member.name.startswith(LINK_PREFIX) and not control.members.is_retired(member.node_pub)
        ]
        if version == request.version:
            return LinkPlan(version, len(nodes) > 1)
        sites = [site for site in self._linked() if self._is_in_rules(site) and keys.has(site.key_id)]
        used = sorted({*inviting, *((site.link, site.key_id) for site in sites)})
        links: list[PlannedLink] = []
        for table in control.rules.current.links:
            # The link's node gets no seed of a later key before a token or a site uses it.
            for key_id in [key_id for link, key_id in used if link == table.name] or [FIRST_ID]:
                issuer = keys.issuer(key_id)
                ours = issuer.enrol_key.link_seed(table.name), card_of(issuer, table.name)
                ids = tuple(name for name, end in unspent.items() if end == (table.name, key_id))
                links.append(PlannedLink(table, key_id, *ours, (table.name, key_id) in inviting, ids))
        return LinkPlan(version, len(nodes) > 1, links, sites)


def _some(names: list[str], most: int = 3) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")

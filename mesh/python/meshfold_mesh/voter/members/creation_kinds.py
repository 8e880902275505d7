"""Each kind of creation in the control log: whether one exists, how it is described, and how it ends."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.creations import CreationKind
from meshfold_mesh.rules.verbs import spell
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.grants.token_handlers import PREFIX as BEARER_TOKENS
from meshfold_mesh.voter.grants.token_handlers import bearer_token
from meshfold_mesh.voter.policy.invite_log import INVITES
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_mesh.voter.state.credential_renewal import is_revoked, logged_grants
from meshfold_mesh.voter.state.link_registry import SITES, TOKENS, LinkRegistry
from meshfold_mesh.voter.state.member_registry import PREFIX as MEMBERS
from meshfold_security import Grant

__all__ = ("CreationKinds", "Description")

#: The prefix of the log keys of each kind that has one key for each id.
_PREFIXES: Final[dict[CreationKind, str]] = {
    "bearer_token": BEARER_TOKENS,
    "join_token": INVITES,
    "link": SITES,
    "link_token": TOKENS,
    "member": MEMBERS,
}
_APPLY: Final = "meshfold rules apply rules.toml"


class Description(NamedTuple):
    """What a creation is, and the command that ends it."""

    text: str
    undo: str


class CreationKinds:
    """Looks up creations, as far as this voter has applied the log."""

    def __init__(self, clock: HybridClock, control: Control, grants: GrantHandlers) -> None:
        self._clock = clock
        self._control = control
        self._log = control.log
        self._grant_handlers = grants
        self._links = LinkRegistry(control.log)
        self._describers: dict[CreationKind, Callable[[str], Description | None]] = {
            "administrator": self._administrator,
            "bearer_token": self._bearer_token,
            "grant": self._grant,
            "join_token": self._join_token,
            "link": self._link,
            "link_token": self._link_token,
            "member": self._member,
            "rules": self._rules,
        }

    def unrecorded(self) -> Iterator[CreationId]:
        """Yield the tokens, links and members from before the voters recorded authors."""
        for kind, prefix in _PREFIXES.items():
            ids = (CreationId(kind, key.removeprefix(prefix)) for key in self._log.state.snapshot(prefix))
            yield from (creation for creation in ids if creation not in self._control.authorship.records)

    def exists(self, creation: CreationId) -> bool:
        """Return whether the log has a creation, even an expired one. This does not depend on the clock."""
        if creation.kind == "grant":
            return bool(self._grants(creation.id))
        if creation.kind == "administrator":
            names = creation.id.rpartition("/")[0]
            return any(role.admin and names in role.nodes for role in self._control.rules.current.roles)
        if creation.kind == "rules":
            return self._rules(creation.id) is not None
        return _PREFIXES[creation.kind] + creation.id in self._log.state.values

    def describe(self, creation: CreationId) -> Description | None:
        """Describe a creation. Return None if it gives no access any more."""
        return self._describers[creation.kind](creation.id)

    async def end(self, creations: Sequence[CreationId]) -> None:
        """End the tokens and grants among some creations. Raises the control log's errors."""
        for kind, name in creations:
            if kind in ("bearer_token", "link_token"):
                await self._log.delete(_PREFIXES[kind] + name)
            elif kind == "join_token" and (invite := self._control.invites.find(bytes.fromhex(name))):
                await self._control.invites.withdraw(invite)
        grants = [grant for kind, name in creations if kind == "grant" for grant in self._valid_grants(name)]
        if grants:
            await self._grant_handlers.revoke_all(grants)

    def _has_expired(self, until_ms: int) -> bool:
        return until_ms < self._clock.now_ms()

    def _administrator(self, name: str) -> Description | None:
        names = name.rpartition("/")[0]
        for role in self._control.rules.current.roles:
            if role.admin and names in role.nodes and role.holds_at(self._clock.now_ms()):
                return Description(f"the administrator's role {role.name} of {names}", _APPLY)
        return None

    def _bearer_token(self, digest: str) -> Description | None:
        token = bearer_token(self._log, digest)
        if token is None or self._has_expired(token.expires_ms):
            return None
        return Description(f"the bearer token {token.name}", f"meshfold token revoke {token.name}")

    def _grants(self, name: str) -> list[Grant]:
        held = logged_grants(self._log, bytes.fromhex(name.partition("/")[0]))
        return [grant for grant in held if CreationId.of_grant(grant).id == name]

    def _valid_grants(self, name: str) -> list[Grant]:
        revoked = self._control.policy_store.record.revoked
        return [
            grant
            for grant in self._grants(name)
            if not is_revoked(grant, revoked) and not self._has_expired(grant.not_after_ms)
        ]

    def _grant(self, name: str) -> Description | None:
        if not (grants := self._valid_grants(name)):
            return None
        grant = grants[-1]
        holder = self._control.members.by_tag(grant.tag)
        routes = ", ".join(dict.fromkeys(spell(capability.pattern) for capability in grant.capabilities))
        return Description(
            f"the temporary grant of {holder.name if holder else grant.tag.hex()} on {routes:.200}",
            f"meshfold grant revoke {grant.hash.hex()[:16]}",
        )

    def _join_token(self, token_id: str) -> Description | None:
        invite = self._control.invites.find(bytes.fromhex(token_id))
        if invite is None or invite.spent or self._has_expired(invite.token.expires_ms):
            return None
        return Description(
            f"the join token for {invite.token.name}", f"meshfold node invite --withdraw {token_id[:16]}"
        )

    def _link(self, name: str) -> Description | None:
        site = self._links.site(name)
        if site is None or site.removed_at:
            return None
        return Description(f"the link to {name}", f"meshfold link rm {name} --yes")

    def _link_token(self, token_id: str) -> Description | None:
        token = self._links.token(token_id)
        if token is None or len(token.sites) >= token.uses or self._has_expired(token.until_ms):
            return None
        return Description(f"a token of the link {token.link}", f"meshfold link withdraw {token.link}")

    def _member(self, tag: str) -> Description | None:
        member = self._control.members.by_tag(bytes.fromhex(tag))
        if member is None or self._control.members.is_retired(member.node_pub):
            return None
        return Description(f"the member {member.name}", f"meshfold node retire {tag} --stolen")

    def _rules(self, number: str) -> Description | None:
        if int(number) != self._control.rules.revision.revision:
            return None
        return Description(f"revision {number} of the rules", _APPLY)

"""Records the format levels that members and linked sites announce, and raises the level of the mesh.

The announcements are in the control log, so they also count while a member is offline. The mesh's level is
part of the policy record, which a majority of the voters signs and every node saves.
"""

from dataclasses import replace
from typing import Final

from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_core.record_codec import FIRST_LEVEL, NEWEST_LEVEL, RUNNING_LEVEL_MIN, Codec
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.links import LinkedSite
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.upgrades import (
    BEHIND_MAX,
    UPGRADE_FINISH,
    UPGRADE_SITE,
    UPGRADE_STATUS,
    AnnouncedLevel,
    FinishUpgrade,
    ReportSiteLevel,
    UpgradeQuery,
    UpgradeStatus,
)
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.members.heard_members import HeardMembers
from meshfold_mesh.voter.policy.shreddable_upgrade import list_shreddable_routes
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_mesh.voter.state.member_registry import LEVELS
from meshfold_security import Identity

__all__ = ("UpgradeHandlers",)

#: The maximum names in an error message.
NAMES_MAX: Final = 5
_LEVEL: Final = Codec("control.announced_level", int)


class UpgradeHandlers:
    """Serves the calls about upgrades on one voter. All methods raise the control log's errors."""

    def __init__(self, me: ThisNode, trust: MeshTrust, handlers: Handlers, control: Control) -> None:
        self._me = me
        self._trust = trust
        self._control = control
        self._links = LinkRegistry(control.log)
        self._heard = HeardMembers(me.clock, trust.directory, control)
        handlers.serve(UPGRADE_STATUS, self._show)
        handlers.serve(UPGRADE_FINISH, self._finish)
        handlers.serve(UPGRADE_SITE, self._record_site)

    async def record(self) -> None:
        """Log the announcements that have changed, if this voter leads. A rollback lowers a level."""
        if not self._control.leads:
            return
        if self._control.policy_store.record.format_level < RUNNING_LEVEL_MIN:
            await self._complete_offline_upgrade()
        directory = self._trust.directory
        await self._save(self._me.identity.tag.hex(), NEWEST_LEVEL)
        async for tag in self._heard.due():
            if directory.alive(tag) and (heartbeat := directory.last(tag)) is not None:
                await self._save(tag.hex(), heartbeat.newest_level)

    async def _complete_offline_upgrade(self) -> None:
        """Convert what only a majority can change. The level comes last, so a new leader repeats the rest."""
        epochs = self._control.policy_store.record.epochs
        await list_shreddable_routes(self._control.rules, epochs, self._me.name, self._me.clock.now_ms())
        await self._raise_level(RUNNING_LEVEL_MIN)

    async def _raise_level(self, level: int) -> None:
        store = self._control.policy_store
        await store.change(lambda record: replace(record, format_level=level))
        await store.publish()

    def _saved(self, key: str) -> int:
        saved = self._control.log.state.values.get(LEVELS + key)
        return FIRST_LEVEL if saved is None else _LEVEL.decode(saved.value)

    async def _save(self, key: str, level: int) -> None:
        if level != self._saved(key):
            await self._control.log.put(LEVELS + key, _LEVEL.encode(level))

    def _announced(self, member: Identity) -> AnnouncedLevel:
        if self._me.is_ours(member):
            return AnnouncedLevel(member.name, "voter", NEWEST_LEVEL, online=True)
        directory = self._trust.directory
        heartbeat = directory.last(member.tag) if directory.alive(member.tag) else None
        return AnnouncedLevel(
            member.name,
            "voter" if member.tag in self._trust.voters_by_tag else "member",
            self._saved(member.tag.hex()) if heartbeat is None else heartbeat.newest_level,
            online=heartbeat is not None,
        )

    async def _members(self) -> list[AnnouncedLevel]:
        """Return the members that count, voters first.

        Operators run only commands, and a member with replicas may never run itself. Both count only while
        they are online.
        """
        registry = self._control.members
        known = (*await registry.all(), *self._trust.voters, *self._trust.directory.present())
        members = {member.tag: member for member in known if not registry.is_retired(member.node_pub)}
        rows = sorted(map(self._announced, members.values()), key=lambda row: (row.kind != "voter", row.name))
        replicated = {member_of(row.name) for row in rows if member_of(row.name) != row.name}
        return [
            row
            for row in rows
            if row.online
            or row.kind == "voter"
            or not (row.name.startswith(OPERATOR) or row.name in replicated)
        ]

    async def _status(self, newest: int) -> UpgradeStatus:
        members = await self._members()
        rows = members + [
            AnnouncedLevel(site.name, "site", self._saved(_key_of(site)))
            for site in self._links.sites()
            if not site.removed_at
        ]
        # Other members do not count, or one of them could announce a level that no release has.
        target = max(newest, *(row.level for row in members if row.kind == "voter"))
        behind = [row for row in rows if row.level < target]
        return UpgradeStatus(
            level=self._control.policy_store.record.format_level,
            target=target,
            readable=min(row.level for row in members),
            total=len(rows),
            ready=len(rows) - len(behind),
            behind=behind[:BEHIND_MAX],
        )

    async def _show(self, sender: Identity, query: UpgradeQuery) -> UpgradeStatus:
        return await self._status(query.newest)

    async def _finish(self, sender: Identity, request: FinishUpgrade) -> SignedChange[UpgradeStatus]:
        store = self._control.policy_store
        status = await self._status(request.newest)
        if status.level < status.target:
            self._require_ready(status, force=request.force)
            await self._raise_level(status.target)
        return SignedChange(structs.replace(status, level=store.record.format_level), store.record.encode())

    def _require_ready(self, status: UpgradeStatus, *, force: bool) -> None:
        voters = [row.name for row in status.behind if row.kind == "voter"]
        if self._me.name in voters or 2 * len(voters) >= len(self._trust.voters):
            fix = "upgrade them first. Even --force needs the leader and a majority of the voters"
        elif status.behind and not force:
            fix = "upgrade or retire them (see `meshfold upgrade status`), or pass --force to stop them"
        else:
            return
        names = ", ".join(f"{row.kind} {row.name}" for row in status.behind[:NAMES_MAX])
        more = status.total - status.ready - NAMES_MAX
        what = f"format level {status.target} has not been announced by {names}"
        raise ConfigError(what + (f" and {more} more" if more > 0 else ""), fix=fix, item="upgrade")

    async def _record_site(self, sender: Identity, report: ReportSiteLevel) -> Empty:
        if (site := self._links.site(report.site)) is not None:
            await self._save(_key_of(site), report.level)
        return NOTHING


def _key_of(site: LinkedSite) -> str:
    """Another mesh can take the name of a removed site, and must not inherit its announcement."""
    return f"site/{site.card.fingerprint}"

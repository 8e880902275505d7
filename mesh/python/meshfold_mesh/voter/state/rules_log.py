"""The current rules, which are one entry of the control log, and their earlier revisions."""

import math
from typing import Final, NamedTuple

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import VersionConflict
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.consumer_names import allow_running
from meshfold_mesh.protocol.gateways import GatewayFiles
from meshfold_mesh.protocol.rules import EARLIER_MAX, Revision
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rules import NO_RULES, GrantedPermissions, MeshRules, parse_rules
from meshfold_mesh.rules.gateway_schemas import GatewaySchemas
from meshfold_mesh.rules.gateways import files_by_role, is_for
from meshfold_mesh.voter.state.renewal_policy import RenewalPolicy
from meshfold_security import Grant
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.secrecy_rules import ANY_SECRECY, SecrecyRule

__all__ = ("RULES_KEY", "RulesLog")

RULES_KEY: Final = "rules"
#: The prefix of the `EARLIER_MAX` keys that hold earlier revisions as a ring.
EARLIER: Final = "rules-earlier/"
#: Nodes whose share of the store is remembered.
NAMES_MAX: Final = MESH_MEMBERS_MAX
#: A node without a role may use this fraction of the store.
SMALL_SHARE_PARTS: Final = 64
_REVISION: Final = Codec("control.rules", Revision, "json")


class _Share(NamedTuple):
    """What the roles of a node say about the store."""

    #: if not, it gets only the small share
    is_trusted: bool
    size_bytes: int | None
    #: when the first of its roles expires
    until_ms: float


def _earlier_key(number: int) -> str:
    return f"{EARLIER}{number % EARLIER_MAX}"


class RulesLog:
    """The rules, as far as this voter has applied the log.

    :param is_open: whether the mesh is open unless the rules close it
    """

    def __init__(self, log: RaftLog, clock: HybridClock, *, is_open: bool) -> None:
        self._log = log
        self._clock = clock
        self._was_open = is_open
        self._version = 0
        self._revision = Revision()
        self._rules = NO_RULES
        self._gateways: dict[str, GatewayFiles] = {}
        #: by node
        self._shares: dict[str, _Share] = {}
        self._schemas: tuple[Revision, GatewaySchemas] | None = None
        #: counts the grants that were written while the rules changed, which triggers another reconciliation
        self.late_grants = 0

    def _read(self) -> None:
        saved = self._log.state.values.get(RULES_KEY)
        if saved is not None and saved.version != self._version:
            revision = _REVISION.decode(saved.value)
            self._rules = parse_rules(revision.text, f"revision {revision.revision} of the rules")
            self._gateways = files_by_role(self._rules, revision.files, revision.revision)
            self._revision = revision
            self._version = saved.version
            self._shares.clear()

    @property
    def revision(self) -> Revision:
        """The newest revision."""
        self._read()
        return self._revision

    @property
    def current(self) -> MeshRules:
        """Its rules."""
        self._read()
        return self._rules

    @property
    def gateways(self) -> dict[str, GatewayFiles]:
        """Its gateway files, by role."""
        self._read()
        return self._gateways

    def gateway_of(self, node: str) -> GatewayFiles | None:
        """Return the gateway files that are assigned to a node."""
        return next((files for files in self.gateways.values() if is_for(files, node)), None)

    @property
    def gateway_schemas(self) -> GatewaySchemas:
        """The schemas in its gateway files."""
        revision = self.revision
        if self._schemas is None or self._schemas[0] is not revision:
            self._schemas = revision, GatewaySchemas(self._rules, revision.files)
        return self._schemas[1]

    @property
    def is_open(self) -> bool:
        """Whether the mesh is open, so that a node needs no role to read, to lead and to store."""
        return self._was_open and not self.revision.closed

    @property
    def secrecy(self) -> tuple[SecrecyRule, ...]:
        """The rules for secrecy that are in force. In an open mesh, the writer of a route chooses it."""
        return ANY_SECRECY if self.is_open else self.current.secrecy

    def find(self, number: int) -> Revision | None:
        """Return a revision, if it is kept."""
        if number == self.revision.revision:
            return self.revision
        saved = self._log.state.values.get(_earlier_key(number))
        earlier = Revision() if saved is None else _REVISION.decode(saved.value)
        return earlier if earlier.revision == number else None

    async def write(self, revision: Revision) -> None:
        """Write the revision after the newest one. Raises the control log's errors.

        :raises VersionConflict: if another one was written meanwhile
        """
        before = self.revision
        version = self._version
        follows = before.revision + 1 == revision.revision
        if follows and before.revision:
            # Save the old revision first, so that a failure between the two writes cannot lose it.
            await self._log.put(_earlier_key(before.revision), _REVISION.encode(before))
        value = _REVISION.encode(revision)
        if not follows or await self._log.compare_and_set(RULES_KEY, value, version) is None:
            raise VersionConflict(
                "other rules were applied at the same time", fix="run `meshfold rules plan` again"
            )

    def gives(self, node: str, grant: Grant, renewal_policy: RenewalPolicy, now_ms: int) -> bool:
        """Whether a node has to hold a grant with these capabilities and renewal policy."""
        return GrantedPermissions(grant.capabilities, renewal_policy.until_ms) in self.current.grants_of(
            node, now_ms
        )

    def lets_run(self, node: str, consumer: str) -> bool:
        """Whether the rules let a node run a consumer with failover."""
        permissions = () if self.is_open else self.current.grants_of(node, self._clock.now_ms())
        return self.is_open or any(allow_running(given.capabilities, consumer) for given in permissions)

    def _site_bytes(self, site: str) -> int | None:
        """Return the `store` of the first link that names a site."""
        tables = (table for table in self.current.links if table.has(site) or site in table.origins)
        return next((table.store_bytes for table in tables), None)

    def store_limit_bytes(self, node: str, pool_bytes: int) -> tuple[int, bool]:
        """Return how much of the store the rules let a node or `@SITE` use, and whether a role says so.

        Called for each stored message.
        """
        if node.startswith("@"):
            size_bytes = self._site_bytes(node.removeprefix("@"))
            return (pool_bytes, False) if size_bytes is None else (size_bytes, True)
        share = self._share(node)
        if share.size_bytes is not None:
            return share.size_bytes, True
        return (pool_bytes if share.is_trusted else pool_bytes // SMALL_SHARE_PARTS), False

    def is_trusted(self, node: str) -> bool:
        """Return whether a node or `@SITE` gets more than the small quotas of a member without a role."""
        return node.startswith("@") or self._share(node).is_trusted

    def _share(self, node: str) -> _Share:
        rules = self.current
        now_ms = self._clock.now_ms()
        share = self._shares.get(node)
        if share is None or now_ms >= share.until_ms:
            if len(self._shares) >= NAMES_MAX:
                self._shares.clear()
            roles = rules.roles_at(node, now_ms)
            share = self._shares[node] = _Share(
                is_trusted=self.is_open or node.startswith(LINK_PREFIX) or bool(roles),
                size_bytes=rules.store_bytes(node, now_ms),
                until_ms=min((role.until_ms or math.inf for role in roles), default=math.inf),
            )
        return share

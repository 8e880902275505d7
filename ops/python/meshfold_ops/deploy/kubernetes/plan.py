"""The desired state of a release, and pure functions that compute the changes needed to reach it."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from meshfold_mesh.protocol.members import InviteRow, RecordedMember

__all__ = ("TOKEN_DAYS", "Plan", "gone_members", "is_due", "voter_changes")

TOKEN_DAYS: Final = 30


class PlannedJoin(msgspec.Struct, frozen=True, rename="camel"):
    """An item of the value `links.join`."""

    existing_secret: str
    token_key: str = "token"
    own_name: str = msgspec.field(default="", name="as")


class PlannedInvite(msgspec.Struct, frozen=True, rename="camel"):
    """An item of the value `links.invite`."""

    uses: int = 1
    valid_for: str = "1d"
    own_name: str = msgspec.field(default="", name="as")


class PlannedLinks(msgspec.Struct, frozen=True):
    """The value `links`: the sites to join by name, and the tokens to create by the name of their link."""

    join: dict[str, PlannedJoin] = {}
    invite: dict[str, PlannedInvite] = {}


class Plan(msgspec.Struct, frozen=True):
    """The values of a release that concern the controller.

    The chart renders them into a Secret of its own.
    """

    mesh: str
    #: where pods reach the NATS servers
    url: str
    voters: int
    #: the names of the kinds of workers
    workers: list[str]
    #: the label selector of the release's objects
    selector: str
    #: the Secret with the passphrase of the root key, its entry, and whether it is a copy, which is deleted
    #: when no voter has to be changed
    root_secret: str
    root_entry: str
    delete_root_secret: bool
    #: the text of the rules; empty if the release has none
    rules: str = ""
    #: the texts of the files that the rules name, by path
    gateway_files: dict[str, str] = {}
    links: PlannedLinks = PlannedLinks()
    #: whether the mesh is being restored from backups
    restore: bool = False
    #: the hash of the recovery key for a new mesh, in hex
    recovery_hash: str = ""

    def selector_of(self, kind: str) -> str:
        """Return the label selector of the pods of a kind of workers."""
        return f"{self.selector},app.kubernetes.io/component={kind}"

    def tokens(self, present: Collection[str]) -> list[str]:
        """Return the entries of the join tokens that pods need, each as `token.NAME`.

        :param present: the entries that exist
        """
        voters = (f"voter-{ordinal}" for ordinal in range(self.voters))
        # New workers would process an incomplete store. Those that have joined mount their token to restart.
        workers = (name for name in self.workers if not self.restore or f"token.{name}" in present)
        return [f"token.{name}" for name in (*voters, *workers)]


def voter_changes(wanted: Sequence[str | None], responds: Mapping[str, bool]) -> list[tuple[str, str]]:
    """Return the steps (the command of `meshfold voter`, name) from the present voters to the wanted ones.

    :param wanted: the node of each pod; None if the pod has not reported it.
        Then no voter is removed, because it may be that node.
    :param responds: whether each present voter responds
    """
    added = [("add", name) for name in wanted if name is not None and name not in responds]
    extra = [] if None in wanted else [name for name in responds if name not in wanted]
    return added + [("rm", name) for name in sorted(extra, key=responds.__getitem__)]


def gone_members(
    members: Collection[RecordedMember], pods: Collection[str], claims: Collection[str]
) -> set[str]:
    """Return the ids of the members of one kind of worker whose state directories no longer exist.

    There is no record of which member owns which directory. The result is therefore empty while an offline
    member could be a disconnected pod, or could return with a volume that is currently unused.

    :param pods: the names of the pending and running pods
    :param claims: the names of the volume claims
    """
    silent = {member.id for member in members if not member.alive}
    has_unused_claim = not set(claims) <= {f"state-{pod}" for pod in pods}
    return set() if has_unused_claim or len(members) - len(silent) < len(pods) else silent


def is_due(invite: InviteRow, now_ms: int) -> bool:
    """Return whether a token has used up half of its lifetime or half of its uses."""
    left_days = (invite.expires_ms - now_ms) / 86_400_000
    return left_days < TOKEN_DAYS / 2 or invite.used * 2 >= invite.uses

"""Reconciles the mesh with its Helm release.

Only the pod of the leader makes changes.
"""

import math
import re
import time
from typing import Final, NamedTuple

from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.members import RecordedMember, RecordedMembers
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.voters import VoterListing
from meshfold_ops.deploy.kubernetes import api
from meshfold_ops.deploy.kubernetes.membership import publish_voter_list, wanted_voters
from meshfold_ops.deploy.kubernetes.plan import gone_members, voter_changes
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_ops.deploy.kubernetes.prepare import authority_of, publish_mesh
from meshfold_ops.deploy.kubernetes.probes import leads
from meshfold_ops.deploy.kubernetes.release_links import apply_links, read_link_tokens
from meshfold_ops.deploy.kubernetes.release_rules import apply_rules
from meshfold_ops.deploy.kubernetes.tokens import renew_tokens
from meshfold_security.join import of_fleet

__all__ = ("Controller",)

#: How often the mesh is checked while the release, its pods and their volume claims do not change.
CHECK_S: Final = 300.0
#: A member is retired when it has had no folder for this long.
GONE_S: Final = 20.0


class _WorkerObjects(NamedTuple):
    """The active pods and the volume claims of a kind of workers: the id of each, by name."""

    pods: dict[str, str]
    claims: dict[str, str]


class Controller:
    """The controller of one pod. Every step is idempotent, so another pod can take over at any time.

    :param port: the health port of the pod's node
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._checked: object = None
        self._next_check = -math.inf
        #: id of a member without a folder -> when this was first seen
        self._gone: dict[str, float] = {}

    def step(self, pod: VoterPod) -> None:
        """Run one reconciliation.

        :raises ConfigError: if a command or the Kubernetes API fails; the next step tries again
        """
        if (context := pod.context()) is None:
            return
        publish_mesh(pod)
        known = KnownVoters.saved_in(context)
        authority = authority_of(pod)
        if authority is None or not leads(self._port):
            self._checked = None
            self._gone = {}
            _require_majority(pod, len(known.voters))
            return
        # A NATS server that starts must know the revoked logins.
        pod.publish({"accounts.conf": authority.accounts.config()})
        publish_voter_list(pod, known)
        workers = _worker_objects(pod)
        link_tokens = read_link_tokens(pod)
        voter_pods = api.active_pods(pod.plan.selector_of("voters"))
        inputs = pod.plan, workers, voter_pods, link_tokens
        has_passphrase = pod.has_passphrase()
        if self._checked == (inputs, pod.entries, has_passphrase) and time.monotonic() < self._next_check:
            return
        # During an outage, the step ends here. The list of tokens would be that of this volume only.
        members = pod.read(RecordedMembers, "node", "ls").nodes
        # Apply the rules first, so that a new kind of worker has its permissions before it gets its token.
        has_rules = apply_rules(pod)
        renew_tokens(pod)
        has_links = apply_links(pod, link_tokens)
        wanted = wanted_voters(pod, self._port, members)
        has_settled_voters = _change_voters(pod, wanted, has_passphrase)
        if has_settled_voters and has_passphrase and pod.plan.delete_root_secret:
            api.delete_secret(pod.plan.root_secret)
            has_passphrase = False
            log.info("deleted the Secret %s, because no voter has to be changed", pod.plan.root_secret)
        has_settled_members = not _may_retire(pod, voter_pods) or self._retire_members(
            pod, workers, members, wanted
        )
        checked = inputs, pod.entries, has_passphrase
        settled = (
            has_settled_voters
            and has_settled_members
            and has_rules
            and has_links
            and self._checked == checked
        )
        self._checked = checked
        self._next_check = time.monotonic() + (CHECK_S if settled else GONE_S)

    def _retire_members(
        self,
        pod: VoterPod,
        workers: dict[str, _WorkerObjects],
        recorded: list[RecordedMember],
        wanted: list[str | None],
    ) -> bool:
        """Retire the members whose state directories are gone.

        Return True if there are no such members and every pod has a live member.
        """
        # A member with replicas, such as a web server, may run only as those.
        alive = {member_of(row.name) for row in recorded if row.alive}
        members = [structs.replace(row, alive=row.name in alive) for row in recorded if not row.voter]
        now = time.monotonic()
        all_alive = True
        gone = _former_voters(wanted, members)
        for kind, (pods, claims) in workers.items():
            ours = [row for row in members if of_fleet(kind, row.name)]
            if not ours and kind not in pod.plan.workers:
                pod.delete(f"kind.{kind}")
            # There are fewer live members than pods while a pod is starting or disconnected, and more while a
            # member that has just stopped still counts as alive.
            all_alive &= sum(row.alive for row in ours) == len(pods)
            gone |= gone_members(ours, pods, claims)
        self._gone = {member: self._gone.get(member, now) for member in gone}
        for row in members:
            if row.id in gone and now - self._gone[row.id] >= GONE_S:
                _remove(pod, row)
        return all_alive and not gone


def _remove(pod: VoterPod, member: RecordedMember) -> None:
    """Retire and remove a member whose folder is gone.

    What it has created is kept. If an operator has retired it, it may be stolen, so the operator decides.
    """
    if not member.retired:
        # Its pod may have been killed, in which case the gap is real.
        pod.run("node", "retire", member.id, "--nothing-unsent", "--if-stopped")
        pod.run("node", "accept", member.id)
    try:
        pod.run("node", "rm", member.id)
    except ConfigError as error:
        log.warning("%s is retired, but not removed: %s", member.name, error)
    else:
        log.info("retired %s, because its folder is gone", member.name)


def _worker_objects(pod: VoterPod) -> dict[str, _WorkerObjects]:
    """Return the objects of each kind that may have members,
    including the kinds that were removed from the release.
    """
    kinds = {*pod.plan.workers, *(name for key, name in pod.entries.items() if key.startswith("kind."))}
    return {
        kind: _WorkerObjects(
            api.active_pods(pod.plan.selector_of(kind)), api.volume_claims(pod.stateful_set_of(kind))
        )
        for kind in kinds
    }


def _may_retire(pod: VoterPod, voter_pods: dict[str, str]) -> bool:
    """Return whether a missing pod and claim mean that a member is gone. If not, log the reason."""
    if pod.plan.restore:
        log.warning(
            "mesh.restore is set, so new kinds of workers do not start, and no member is retired. This"
            " release has a mesh, which no backup replaces: remove the value once the store is complete,"
            " or restore into an empty namespace"
        )
        return False
    if pod.name not in voter_pods:
        log.error(
            "no member is retired, because this pod lacks the labels %s: set nameOverride and the name of"
            " the release back",
            pod.plan.selector,
        )
        return False
    return True


def _require_majority(pod: VoterPod, present: int) -> None:
    if 2 * pod.plan.voters <= present:
        raise ConfigError(
            f"voters.replicas is {pod.plan.voters}, which is no majority of the {present} voters",
            fix=f"set it back to {present}. Reduce the voters by two at a time, and keep three",
            item="voters.replicas",
        )


def _change_voters(pod: VoterPod, wanted: list[str | None], has_passphrase: bool) -> bool:
    """Make the nodes of the pods the voters. Return True if they all were already, and no others."""
    voters = pod.read(VoterListing, "voter", "ls").voters
    # A learner is a voter that is still being added. Adding it again continues that.
    responds = {row.name: row.responds for row in voters if row.role != "learner" or row.name not in wanted}
    changes = voter_changes(wanted, responds)
    if changes and not has_passphrase:
        log.error(
            "cannot %s: put the passphrase of the root key into the entry %s of the Secret %s",
            ", ".join(f"{verb} {name}" for verb, name in changes),
            pod.plan.root_entry,
            pod.plan.root_secret,
        )
        return False
    for verb, name in changes:
        pod.run("voter", verb, name, root=True)
        log.info("voter %s %s: done", verb, name)
    return not changes and None not in wanted


def _former_voters(wanted: list[str | None], members: list[RecordedMember]) -> set[str]:
    """Return the ids of the silent members that ran in a voter's pod, and no longer have one."""
    return {
        row.id
        for row in members
        if None not in wanted and re.fullmatch(r"voter-\d(-[0-9a-f]+)?", row.name)
        if row.name not in wanted and not row.alive
    }

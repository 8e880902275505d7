"""Decides which nodes are voters, and which should be.

Every voter's pod can write the release's Secret, so nothing in it counts here without the root's signature.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.members import RecordedMember
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_ops.deploy.kubernetes.probes import node_at
from meshfold_security.join import of_fleet

__all__ = ("is_listed", "publish_voter_list", "wanted_voters")

#: The entry of the release's Secret from which a pod learns that it was removed while it did not run.
VOTER_LIST: Final = "voter-list"


def publish_voter_list(pod: VoterPod, known: KnownVoters) -> None:
    """Copy the signed voter list to the release's Secret. Raises the same errors as `VoterPod`."""
    if known.current is not None:
        pod.publish({VOTER_LIST: b64encode(known.current.encode()).decode()})


def is_listed(pod: VoterPod, context: Context) -> bool:
    """Whether the pod's node is a voter or a learner, by the newest list of its volume and the Secret."""
    known = KnownVoters.saved_in(context)
    try:
        known.take(VoterState(b64decode(pod.entries.get(VOTER_LIST, ""))))
    except (FrameRejected, ValueError) as error:
        log.warning("the entry %s of the Secret %s is ignored: %s", VOTER_LIST, pod.secret, error)
    return pod.node() in {identity.name for identity in known.replicas.values()}


def wanted_voters(pod: VoterPod, port: int, members: Collection[RecordedMember]) -> list[str | None]:
    """Return the name of the node of each voter's pod, or None where it is not known.

    Each pod is queried under its own DNS name, so none can respond for another.
    """
    recorded = {(member.name, member.id): member for member in members if not member.retired}
    wanted: list[str | None] = []
    for ordinal in range(pod.plan.voters):
        node = node_at(pod.host_of(ordinal), port)
        member = None if node is None else recorded.get(node)
        if member is not None and (member.voter or of_fleet(f"voter-{ordinal}", member.name)):
            wanted.append(member.name)
        else:
            log.warning("%s does not run a member that can be a voter yet", pod.host_of(ordinal))
            wanted.append(None)
    return wanted

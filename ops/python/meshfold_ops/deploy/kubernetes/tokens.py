"""Maintains a valid join token in the release's Secret for each voter pod and each kind of worker."""

import contextlib
import time

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.enrolment.invites import USES_MAX
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.members import InviteList
from meshfold_ops.deploy.kubernetes.plan import TOKEN_DAYS, is_due
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_security.join import JoinToken

__all__ = ("renew_tokens",)


class _NewToken(Record, frozen=True):
    token: str


def _id_of(token: str) -> str:
    """Return an empty id for a damaged token, which is then replaced."""
    with contextlib.suppress(ConfigError):
        return JoinToken.decode(token).id.hex()
    return ""


def renew_tokens(pod: VoterPod) -> None:
    """Create missing tokens, replace those that are due, and withdraw those that the release no longer needs.

    A token that is due stays valid, because Kubernetes takes a minute to give the new one to running pods.

    :raises ConfigError: if a command or the Kubernetes API fails
    """
    invites = {row.id: row for row in pod.read(InviteList, "node", "invite", "--list").invites}
    ids = {key: _id_of(text) for key, text in pod.entries.items() if key.startswith("token.")}
    for key in ids.keys() - pod.plan.tokens(ids):
        for invite in [row for row in invites.values() if row.name == key.split(".")[1]]:
            pod.run("node", "invite", f"--withdraw={invites.pop(invite.id).id}")
        pod.delete(key)
    for key in pod.plan.tokens(ids):
        present = invites.get(ids.get(key, ""))
        if present is None or is_due(present, time.time_ns() // 1_000_000):
            name = key.removeprefix("token.")
            options = (f"--uses={USES_MAX}", f"--for={TOKEN_DAYS}d", f"--nats={pod.plan.url}")
            created = pod.read(_NewToken, "node", "invite", name, *options)
            # The second entry stays until all members of this kind are retired.
            pod.publish({key: created.token} | ({f"kind.{name}": name} if name in pod.plan.workers else {}))
            log.info("created a join token for %s", name)

"""Runs before the node of a voter's pod: creates the mesh, or fetches a token with which the node joins it."""

from __future__ import annotations

import hmac
import secrets
import shutil
from pathlib import Path

from meshfold.core.errors import ConfigError
from meshfold.mesh.base.files import write_private
from meshfold.mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold.mesh.member.enrolment.authority_folder import SYSTEM_KEY
from meshfold.mesh.member.enrolment.init_mesh import init_mesh
from meshfold.ops.deploy.kubernetes import api
from meshfold.ops.deploy.kubernetes.pod import VoterPod, log
from meshfold.security.keys import load_secret

__all__ = ("authority_of", "prepare")


def prepare(pod: VoterPod, token_file: Path) -> None:
    """Return when the node of the pod can start. Idempotent.

    :raises ConfigError: if it cannot start yet; the caller tries again
    """
    node = pod.node()
    retired = node is not None and node == pod.entries.get(f"retired.{pod.ordinal}")
    if retired or (node is None and (pod.folder / "join.body").exists()):
        log.warning("the volume has a node that was retired or never joined; this pod joins as a new one")
        shutil.rmtree(pod.folder)
    if pod.context() is None and pod.ordinal == 0 and "cluster" not in pod.entries:
        _create_mesh(pod)
    if (context := pod.context()) is not None:
        _resume(pod, context.cluster.hex())
    elif token := pod.entries.get(f"token.voter-{pod.ordinal}"):
        write_private(token_file, token.encode())
    else:
        raise ConfigError("no join token for this pod yet", fix="the leading voter creates it")


def _create_mesh(pod: VoterPod) -> None:
    plan = pod.plan
    if plan.generate_passphrase and plan.root_entry not in api.read_secret(plan.root_secret):
        api.update_secret(plan.root_secret, {plan.root_entry: secrets.token_urlsafe(32).encode()})
    lock = RootLock(passphrase=pod.passphrase())
    init_mesh(pod.folder, lock, mesh=plan.mesh, voters=["voter-0"], url=plan.url, if_missing=True)
    log.info("created the mesh %s", plan.mesh)


def _resume(pod: VoterPod, cluster: str) -> None:
    """Check that the volume belongs to the release. In a new release, publish what the NATS servers need."""
    if pod.entries.get("cluster", cluster) != cluster:
        raise ConfigError(
            f"the volume of pod {pod.ordinal} belongs to another mesh than the release",
            fix="delete the volumes of the mesh that you do not want, and install the release again",
        )
    authority = authority_of(pod)
    if authority is not None and "accounts.conf" not in pod.entries:
        # Every voter derives the same password, so it does not matter which of them writes last.
        # The servers see it, so it comes from a random key, and says nothing about the passphrase.
        password = hmac.new(load_secret(authority.path / "issuer" / SYSTEM_KEY), b"route password", "sha256")
        pod.publish(
            {
                "cluster": cluster,
                "accounts.conf": authority.accounts.config(),
                "route-password": f"p{password.hexdigest()}",
            }
        )


def authority_of(pod: VoterPod) -> AuthorityFolder | None:
    """Return the folder of the pod's issuer, or None if its node is not a voter."""
    folder = pod.folder / "authority"
    return AuthorityFolder.open(folder) if (folder / "root.sealed").exists() else None

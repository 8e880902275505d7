"""The init container of a voter pod, which creates or restores the mesh, or fetches a token to join it."""

import hmac
from pathlib import Path

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import as_config_error, read_named, write_private
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.authority_folder import OPERATOR_KEY
from meshfold_mesh.member.enrolment.backup_file import BACKUP_BYTES_MAX, open_backup
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.voter.rebuild import MAY_BE_LOST
from meshfold_ops.deploy.backup import restore_backup
from meshfold_ops.deploy.kubernetes.invalid_folders import rename_invalid, was_renamed
from meshfold_ops.deploy.kubernetes.membership import is_listed
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_security.keys import load_secret
from meshfold_security.policy_record import RECORD_BYTES_MAX

__all__ = ("authority_of", "prepare", "publish_mesh")


def prepare(pod: VoterPod, token_file: Path) -> None:
    """Return when the node of the pod can start. Idempotent.

    :raises ConfigError: if it cannot start yet; the caller tries again
    """
    context = pod.context()
    if context is not None and not is_listed(pod, context):
        rename_invalid(pod.folder, f"{pod.node()} is not in the signed voter list")
    elif context is None and (pod.folder / "join.body").exists():
        rename_invalid(pod.folder, "an earlier join was not finished")
    if pod.context() is None and pod.ordinal == 0 and "cluster" not in pod.entries:
        if pod.plan.restore:
            _restore_mesh(pod)
        elif not was_renamed(pod.folder):
            _create_mesh(pod)
    if pod.context() is not None:
        publish_mesh(pod)
        return
    if pod.ordinal == 0:
        log.warning(
            "the volume is empty, so this pod joins the mesh of the Secret %s."
            " If the volumes of all voters are gone, "
            "uninstall the release and delete that Secret to create a new mesh, or to restore a backup"
            " with mesh.restore",
            pod.secret,
        )
    if not (token := pod.entries.get(f"token.voter-{pod.ordinal}")):
        raise ConfigError("no join token for this pod yet", fix="the leading voter creates it")
    write_private(token_file, token.encode())


def _create_mesh(pod: VoterPod) -> None:
    plan = pod.plan
    lock = RootLock(passphrase=pod.passphrase())
    init_mesh(
        pod.folder,
        lock,
        mesh=plan.mesh,
        voters=["voter-0"],
        url=plan.url,
        if_missing=True,
        recovery_hash=lambda: bytes.fromhex(plan.recovery_hash),
    )
    log.info("created the mesh %s", plan.mesh)


def _restore_mesh(pod: VoterPod) -> None:
    """Restore the backup that the operator copies to the volume. An incomplete copy fails verification."""
    file = pod.folder.with_name("voters.backup")
    policy_file = pod.folder.with_name("policy")
    fix = f"mesh.restore is set, so copy a backup of a voter to {file} with `kubectl cp --container prepare`"
    raw = read_named(file, BACKUP_BYTES_MAX, "the backup", fix=fix)
    policy = read_named(policy_file, RECORD_BYTES_MAX, "the policy") if policy_file.exists() else b""
    lock = RootLock(passphrase=pod.passphrase())
    with as_config_error("restore the backup"):
        restored = restore_backup(open_backup(raw, lock, str(file)), pod.folder, lock, newer_policy=policy)
        # The voter would not find this copy when a key in it is shredded.
        file.unlink()
    log.warning("restored %s; changes after the backup are lost: %s", restored.voter, "; ".join(MAY_BE_LOST))


def publish_mesh(pod: VoterPod) -> None:
    """Write each entry that pods need to start and that the release's Secret lacks.

    Only a voter can derive them.

    :raises ConfigError: if the volume belongs to another mesh, or the Kubernetes API fails
    """
    if (context := pod.context()) is None:
        return
    cluster = context.cluster.hex()
    if pod.entries.get("cluster", cluster) != cluster:
        raise ConfigError(
            f"the volume of pod {pod.ordinal} belongs to another mesh than the Secret {pod.secret}",
            fix="if the volume is the right one, delete that Secret and apply the chart again",
        )
    if pod.entries.keys() >= {"cluster", "accounts.conf", "route-password"}:
        return
    if (authority := authority_of(pod)) is None:
        return
    # Every voter derives the same password, so it does not matter which of them writes last.
    # The servers see it, so it comes from a random key, and says nothing about the passphrase.
    password = hmac.new(load_secret(authority.path / "issuer" / OPERATOR_KEY), b"route password", "sha256")
    derived = {
        "cluster": cluster,
        "accounts.conf": authority.accounts.config(),
        "route-password": f"p{password.hexdigest()}",
    }
    pod.publish({key: text for key, text in derived.items() if key not in pod.entries})


def authority_of(pod: VoterPod) -> AuthorityFolder | None:
    """Return the folder of the pod's issuer, or None if its node is not a voter."""
    folder = pod.folder / "authority"
    return AuthorityFolder.open(folder) if (folder / "root.sealed").exists() else None

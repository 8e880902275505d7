"""The install hook of the chart, which generates the passphrase of the root key.

Only the hook may read the Secret that keeps it. The voters get a copy in a second Secret, which they delete
as soon as they have created the mesh and added each other. An upgrade does not copy it again, because a
compromised pod would only have to wait for that.
"""

from meshfold_core.errors import ConfigError
from meshfold_ops.deploy.kubernetes import api
from meshfold_ops.deploy.kubernetes.pod import log

__all__ = ("store_passphrase",)


def store_passphrase(
    passphrase: bytes, mesh_secret: str, root_secret: str, copy_secret: str, entry: str
) -> None:
    """Store a new passphrase and its copy, unless the release has a passphrase or a mesh. Idempotent.

    An earlier passphrase is never copied, because Argo CD runs the hook at each sync.

    :raises ConfigError: if only the copy exists, as before a restore, or if the Kubernetes API fails
    """
    stored = api.read_secret(root_secret).get(entry)
    if stored is None and "cluster" not in api.read_secret(mesh_secret):
        # The copy is written last, so an interrupted hook has not left it.
        if api.read_secret(copy_secret):
            raise ConfigError(
                f"the Secret {copy_secret} exists, but this release has no mesh",
                fix="to restore a backup, set mesh.restore. To create a new mesh, delete that Secret",
                item=copy_secret,
            )
        api.update_secret(root_secret, {entry: passphrase})
        stored = passphrase
    if stored == passphrase:
        api.make_immutable(root_secret)
        api.update_secret(copy_secret, {entry: passphrase})
        log.info("stored a new passphrase in the Secret %s", root_secret)

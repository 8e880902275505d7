"""The init container of a worker pod, which joins the mesh so that the app container needs no token.

A worker is a member for as long as its volume claim exists. Retiring it with its pod would let an autoscaler
or a rollback discard its offsets and its unsent events.
"""

import asyncio
from pathlib import Path

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.member.config import configured_login, configured_tls, load_settings
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_ops.deploy.kubernetes.invalid_folders import rename_invalid
from meshfold_security.join import TOKEN_TEXT_MAX

__all__ = ("join_worker",)


def join_worker(folder: Path, token_file: Path) -> None:
    """Return when a node has joined in a folder. Idempotent.

    :raises MeshfoldError: if joining fails. The caller retries
    """
    if MemberFolder.exists(folder):
        return
    settings = load_settings()
    token = read_named_text(token_file, TOKEN_TEXT_MAX + 2, "MESHFOLD_JOIN_TOKEN_FILE")
    login = configured_login(settings)
    tls = configured_tls(settings)
    try:
        asyncio.run(join(token, folder, login=login, url=settings.nats, tls=tls))
    except ConfigError as error:
        # The controller may have replaced the token. An unfinished join would reject the new one.
        if error.fields.get("item") == "--state-dir":
            rename_invalid(folder, "an earlier join cannot be finished")
        raise

"""Delegates a grant from the folder of its holder.

The holder's own key signs the delegation, so no voter or issuer is needed.
"""

import time
from pathlib import Path

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment.grant_files import read_grants
from meshfold_security import Capability, Caveat, Grant, NodeKeys

__all__ = ("attenuate_from",)


def attenuate_from(
    folder: Path,
    grant_id: str,
    public_key: str,
    pattern: str,
    actions: Action,
    caveats: tuple[Caveat, ...],
    seconds: float,
) -> Grant:
    """Add a link to the delegation chain of a grant in `folder`.

    :param grant_id: a prefix of the grant's id in hex
    :param public_key: the receiver's signing key in hex
    :raises ConfigError: if folder, grant or key cannot be used, or the new link would allow more than the
        grant does
    """
    try:
        held = [grant for grant in read_grants(folder) if grant.hash.hex().startswith(grant_id)]
        keys = NodeKeys.load(folder)
        receiver = bytes.fromhex(public_key)
    except (OSError, FrameRejected, ValueError) as error:
        raise ConfigError(
            f"cannot delegate a grant of {folder}: {error}",
            fix="--state-dir is the folder of the node that holds it, and the public key has 64 hex digits",
            item=str(folder),
        ) from None
    if len(held) != 1:
        raise ConfigError(
            f"{grant_id!r} matches {len(held)} grants in {folder}",
            fix="`meshfold grant ls` shows ids",
            item=grant_id,
        )
    now_ms = time.time_ns() // 1_000_000
    try:
        return held[0].attenuate(
            keys,
            receiver,
            (Capability(actions, pattern, caveats),),
            not_after_ms=now_ms + int(seconds * 1000),
        )
    except FrameRejected as error:
        raise ConfigError(
            f"the grant cannot be delegated with these options: {error.detail} ({error.reason})",
            fix="a delegation may only narrow a grant; `meshfold grant show` prints what the grant allows",
            item=error.reason,
        ) from None

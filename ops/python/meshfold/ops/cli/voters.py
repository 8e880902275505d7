"""Requests of commands to the voters. A change of the policy must be signed by a majority of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from meshfold.core.errors import NoQuorum
from meshfold.mesh.protocol.subjects import GROUP

if TYPE_CHECKING:
    from meshfold.security import PolicyRecord

__all__ = ("ask_voters", "change_policy")

ASK_S: Final = 10.0


async def ask_voters(
    node: Any, command: str, args: Mapping[str, Any] | None = None, timeout_s: float = ASK_S
) -> dict[str, Any]:
    """Send a request to the leading voter. Answers are authenticated by the key of the voter.

    :raises TransportTimeout: if the only voter does not answer in time
    :raises NoQuorum: if no majority of the voters answers
    :raises MeshfoldError: any error returned by the voter
    """
    found: dict[str, Any] = await node.session.voter_client.ask(command, dict(args or {}), timeout_s)
    return found


async def change_policy(
    node: Any,
    command: str,
    args: Mapping[str, Any],
    done: Callable[[dict[str, Any], PolicyRecord], bool],
    timeout_s: float = ASK_S,
) -> dict[str, Any]:
    """Request a change of the policy. Verify it in the policy record, which a majority of the voters signs.

    :param done: returns whether the record contains the change, given the answer and the record
    :raises FrameRejected: if the answer has no policy record signed by a majority
    :raises NoQuorum: if the signed record does not contain the change
    :raises MeshfoldError: as `ask_voters`
    """
    from meshfold.security import PolicyRecord

    found = await ask_voters(node, command, args, timeout_s)
    record = PolicyRecord.parse(bytes.fromhex(str(found.pop("policy", ""))))
    record.verify(
        node.session.runtime.context.cluster, {voter.tag: voter for voter in node.session.runtime.voters}
    )
    if not done(found, record):
        raise NoQuorum(
            f"a voter answered `{command}`, but the policy that the voters signed does not contain the change",
            fix="try again; if it stays so, one of the voters is not to be trusted",
            group=GROUP,
        )
    return found

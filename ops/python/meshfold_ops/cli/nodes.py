"""`meshfold node ls`, `approve`, `retire`, `rm` and `decide`: manage the members of a mesh."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.members import (
    MEMBER_APPROVE,
    MEMBER_LIST,
    MEMBER_REMOVE,
    MEMBER_RETIRE,
    NODE_DECIDE,
    ChooseCopy,
    MemberSelector,
    RecordedMember,
    RecordedMembers,
    RejectedCopies,
    RetiredMember,
)
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_security import PolicyRecord

__all__ = ("approve", "decide", "ls", "retire", "rm")

Which = Annotated[str, typer.Argument(help="a member's name, or its id or the beginning of it")]


def _state(row: RecordedMember) -> str:
    if row.retired:
        return "retired"
    if row.dormant:
        return "dormant"
    return "online" if row.alive else "offline"


@on_mesh
def ls(call: Invocation) -> None:
    """List everyone who ever became a member, and whether they are online.

    Example: meshfold node ls
    """

    def lines(answer: RecordedMembers) -> list[str]:
        return [
            f"{row.name:<16} {row.id}  {_state(row):<8}{' voter' if row.voter else ''}"
            f" identity until {time.strftime('%Y-%m-%d', time.gmtime(row.not_after_ms / 1000))}"
            for row in answer.nodes
        ]

    call.emit(call.run(lambda node: node.admin.query(MEMBER_LIST, NOTHING)), lines)


@on_mesh
def approve(call: Invocation, node: Which) -> None:
    """Let a member come back that was away for longer than the `dormant_after` of its role.

    Example: meshfold node approve edge-1
    """
    call.emit(
        call.run(lambda asking: asking.admin.query(MEMBER_APPROVE, MemberSelector(node))),
        lambda answer: [f"{answer.name} {answer.id} may come back"],
    )


@on_mesh
def retire(call: Invocation, node: Which) -> None:
    """End a membership: its grants, leases and consumers end, and the keys it had are replaced.
    There is no way back.

    Events that the node has recorded and not sent are never accepted.
    If you need them, let it send them first.

    Example: meshfold node retire edge-1
    """

    def done(answer: RetiredMember, policy: PolicyRecord) -> bool:
        from meshfold_security import tag_of

        meant = answer.name == node or answer.id.startswith(node)
        return meant and any(tag_of(key).hex() == answer.id for key in policy.revoked)

    call.emit(
        call.run(lambda asking: asking.admin.change_policy(MEMBER_RETIRE, MemberSelector(node), done)),
        lambda answer: [
            f"{answer.name} {answer.id} is retired; policy epoch {answer.policy_epoch}",
            "events that it had recorded and not sent will not be accepted",
            *(
                f"a token can admit it again; to end that: meshfold invite --withdraw {token[:16]}"
                for token in answer.tokens
            ),
        ],
    )


@on_mesh
def rm(call: Invocation, node: Which) -> None:
    """Forget a retired member; its key stays revoked.

    Example: meshfold node rm edge-1
    """
    call.emit(
        call.run(lambda asking: asking.admin.query(MEMBER_REMOVE, MemberSelector(node))),
        lambda answer: [f"{answer.name} {answer.id} is forgotten"],
    )


@on_mesh
def decide(
    call: Invocation,
    node: Annotated[str, typer.Argument(help="name of the member of which several copies were seen")],
    incarnation: Annotated[
        str, typer.Argument(help="the life that goes on: 16 hex digits, of `meshfold status --json`")
    ],
) -> None:
    """Say which copy of a node goes on; the others are refused for good.

    Example: meshfold node decide edge-1 278cfb45d059129b
    """

    def done(answer: RejectedCopies, policy: PolicyRecord) -> bool:
        decided = {life.hex() for _, life in policy.decided} - {incarnation}
        return bool(answer.refused) and decided.issuperset(answer.refused)

    call.emit(
        call.run(lambda asking: asking.admin.change_policy(NODE_DECIDE, ChooseCopy(node, incarnation), done)),
        lambda answer: [f"decided; refused: {', '.join(answer.refused)}; policy epoch {answer.policy_epoch}"],
    )

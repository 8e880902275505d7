"""`meshfold node ls`, `retire`, `rm` and `decide`: manage the members of a mesh."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer
from meshfold.ops.cli.options import Call, on_mesh
from meshfold.ops.cli.voters import ask_voters, change_policy

if TYPE_CHECKING:
    from meshfold.security import PolicyRecord

__all__ = ("decide", "ls", "retire", "rm")

Which = Annotated[str, typer.Argument(help="a member's name, or its id or the beginning of it")]


def _state(row: dict[str, Any]) -> str:
    if row["retired"]:
        return "retired"
    return "here" if row["alive"] else "away"


@on_mesh
def ls(call: Call) -> None:
    """List everyone who ever became a member, and whether they are here.

    Example: meshfold node ls
    """

    def lines(found: dict[str, Any]) -> list[str]:
        return [
            f"{row['name']:<16} {row['id']}  {_state(row):<8}{' voter' if row['voter'] else ''}"
            f" identity until {time.strftime('%Y-%m-%d', time.gmtime(row['not_after_ms'] / 1000))}"
            for row in found["nodes"]
        ]

    call.emit(call.run(lambda node: ask_voters(node, "members")), lines)


@on_mesh
def retire(call: Call, node: Which) -> None:
    """End a membership: its grants and its key are revoked, the keys it had are replaced. There is no way back.

    Example: meshfold node retire edge-1
    """

    def done(found: dict[str, Any], policy: PolicyRecord) -> bool:
        from meshfold.security import tag_of

        meant = found["name"] == node or found["id"].startswith(node)
        return meant and any(tag_of(key).hex() == found["id"] for key in policy.revoked)

    async def work(asking: Any) -> dict[str, Any]:
        return await change_policy(asking, "member_retire", {"node": node}, done)

    call.emit(
        call.run(work),
        lambda found: [f"{found['name']} {found['id']} is retired; policy epoch {found['policy_epoch']}"],
    )


@on_mesh
def rm(call: Call, node: Which) -> None:
    """Forget a retired member; its key stays revoked.

    Example: meshfold node rm edge-1
    """
    call.emit(
        call.run(lambda asking: ask_voters(asking, "member_rm", {"node": node})),
        lambda found: [f"{found['name']} {found['id']} is forgotten"],
    )


@on_mesh
def decide(
    call: Call,
    node: Annotated[str, typer.Argument(help="name of the member of which two copies were seen")],
    incarnation: Annotated[
        str, typer.Argument(help="the life that goes on: 16 hex digits, of `meshfold status --json`")
    ],
) -> None:
    """Say which of two copies of a node goes on; the other is refused for good.

    Example: meshfold node decide edge-1 278cfb45d059129b
    """

    async def work(asking: Any) -> dict[str, Any]:
        return await change_policy(
            asking,
            "node_decide",
            {"node_name": node, "incarnation": incarnation},
            lambda found, policy: (
                found["refused"] != incarnation
                and found["refused"] in {life.hex() for _, life in policy.decided}
            ),
        )

    call.emit(
        call.run(work),
        lambda found: [f"decided; {found['refused']} is refused; policy epoch {found['policy_epoch']}"],
    )

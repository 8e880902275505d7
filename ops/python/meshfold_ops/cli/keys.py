"""`meshfold key`: list, rotate and shred key epochs."""

import time
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.keys import (
    KEY_LIST,
    KEY_ROTATE,
    KEY_SHRED,
    EpochList,
    RotateKey,
    Rotation,
    Shredding,
    ShredKey,
)
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.support import say

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_security import PolicyRecord

__all__ = ("app", "epochs_of")

app = typer.Typer(no_args_is_help=True, description="List, rotate and shred encryption keys.")
Target = Annotated[str, typer.Argument(description="route, or a prefix of its full address that ends in >")]


def _text(target: str) -> str:
    return target if target.endswith(">") else Address.parse(target).text


def epochs_of(policy: PolicyRecord, pattern: str) -> tuple[int, ...]:
    """Return the current epochs of the key tree, from its root down to a pattern.
    They compare greater after a rotation.
    """
    from meshfold_security.key_tree import path_of

    return policy.epochs.timeline(path_of(pattern))[-1][1]


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List the entries of the key tree that have been rotated.

    All other entries are at epoch 0.

    Example: meshfold key ls
    """

    def lines(response: EpochList) -> list[str]:
        out = [f"policy epoch {response.policy_epoch}, suite {response.suite}"]
        for row in response.epochs:
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row.since_ms / 1000))
            more = " shredded" if row.shredded else " shreddable" if row.shreddable else ""
            out.append(f"{row.node:<44} epoch {row.epoch:<6} since {since}{more}")
        return out

    call.emit(call.run(lambda node: node.admin.query(KEY_LIST, NOTHING)), lines)


@app.command()
@on_mesh
def rotate(call: Invocation, route: Target) -> None:
    """Rotate the key of a route, or of all routes below a prefix.

    Rotation starts a new key epoch. Existing events stay readable, and old keys cannot decrypt new events.

    Example: meshfold key rotate edge/host/cpu
    """
    text = _text(route)

    async def operation(node: Node) -> Rotation:
        before = epochs_of(node.admin.policy, text)
        return await node.admin.change_policy(
            KEY_ROTATE, RotateKey(text), lambda _, policy: epochs_of(policy, text) > before
        )

    call.emit(
        call.run(operation),
        lambda response: [f"{response.node}: epoch {response.epoch}, {response.packets} key packets sent"],
    )


@app.command()
@on_mesh
def shred(
    call: Invocation,
    route: Annotated[str, typer.Argument(description="a route of the table `shreddable` in the rules")],
    epoch: Annotated[
        int, typer.Argument(description="epoch to erase; see `meshfold key ls`", ge=0, le=65_535)
    ],
) -> None:
    """Erase a key epoch of a shreddable route at the voters and all grantees.

    This does not affect earlier copies of their disks. If a node has not confirmed the erasure, the command
    lists it and exits with 1.

    Example: meshfold key shred edge/vault/secret 1
    """
    address = Address.parse(route)

    def done(_: Shredding, policy: PolicyRecord) -> bool:
        shredded = {
            (rotation.path, rotation.epoch) for rotation in policy.epochs.rotations if rotation.shredded
        }
        return (address.tokens, epoch) in shredded

    def lines(response: Shredding) -> list[str]:
        out = [
            (
                f"{response.route} epoch {response.epoch} is shredded at"
                f" {', '.join(response.confirmed) or 'nobody'}"
            )
        ]
        return out + [
            f"not confirmed: {name}; it erases the epoch when it is back online"
            for name in response.unconfirmed
        ]

    document = call.run(lambda node: node.admin.change_policy(KEY_SHRED, ShredKey(address.text, epoch), done))
    call.emit(document, lines)
    if document.unconfirmed:
        say("meshfold: not every grantee has confirmed")
        raise typer.Exit(1)

"""`meshfold key`: list, rotate and shred key epochs."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer
from meshfold.core import Address
from meshfold.ops.cli.options import Call, on_mesh
from meshfold.ops.cli.support import say
from meshfold.ops.cli.voters import ask_voters, change_policy

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Key epochs.")
Target = Annotated[str, typer.Argument(help="a route, or a prefix of its full address ending in >")]
#: Timeout of shredding. It waits for a confirmation of every grantee that is running.
SHRED_S = 60.0


def _text(target: str) -> str:
    return target if target.endswith(">") else Address.parse(target).text


@app.command("ls")
@on_mesh
def ls(call: Call) -> None:
    """List the nodes of the key tree whose epoch was ever raised; the others stand at 0.

    Example: meshfold key ls
    """

    def lines(found: dict[str, Any]) -> list[str]:
        out = [f"policy epoch {found['policy_epoch']}, suite {found['suite']}"]
        for row in found["epochs"]:
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["since_ms"] / 1000))
            more = " shredded" if row["shredded"] else " shreddable" if row["shreddable"] else ""
            out.append(f"{row['node']:<44} epoch {row['epoch']:<6} since {since}{more}")
        return out

    call.emit(call.run(lambda node: ask_voters(node, "key_ls")), lines)


@app.command()
@on_mesh
def rotate(call: Call, route: Target) -> None:
    """Begin a new epoch for a route, or for everything below a prefix. Nothing is lost; old keys open nothing new.

    Example: meshfold key rotate edge/host/cpu
    """
    text = _text(route)

    async def work(node: Any) -> dict[str, Any]:
        from meshfold.security.key_tree import path_of

        path = path_of(text)
        before = node.session.runtime.policy.record.epochs.timeline(path)[-1][1]
        return await change_policy(
            node,
            "key_rotate",
            {"route": text},
            lambda _, policy: policy.epochs.timeline(path)[-1][1] > before,
        )

    call.emit(
        call.run(work),
        lambda found: [f"{found['node']}: epoch {found['epoch']}, {found['packets']} key packets sent"],
    )


@app.command()
@on_mesh
def shred(
    call: Call,
    route: Annotated[str, typer.Argument(help="a route declared with shreddable=True")],
    epoch: Annotated[int, typer.Argument(help="the epoch to erase, see `key ls`", min=0, max=65_535)],
) -> None:
    """Erase an epoch of a shreddable route at voters and grantees, and say who has not confirmed; exit code 1 then.

    Copies of disks that were taken before are not reached by it.

    Example: meshfold key shred edge/vault/secret 1
    """
    address = Address.parse(route)

    async def work(node: Any) -> dict[str, Any]:
        return await change_policy(
            node,
            "key_shred",
            {"route": address.text, "epoch": epoch},
            lambda _, policy: any(
                one.shredded and one.path == address.tokens and one.epoch == epoch
                for one in policy.epochs.raises
            ),
            SHRED_S,
        )

    def lines(found: dict[str, Any]) -> list[str]:
        out = [
            f"{found['route']} epoch {found['epoch']} is shredded at {', '.join(found['confirmed']) or 'nobody'}"
        ]
        return out + [
            f"not confirmed: {name}; it erases the epoch when it is here again"
            for name in found["unconfirmed"]
        ]

    document = call.run(work)
    call.emit(document, lines)
    if document["unconfirmed"]:
        say("meshfold: not every grantee has confirmed")
        raise typer.Exit(1)

"""The commands of `meshfold voter` that prepare for the theft of the root key, and recover from it."""

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import as_config_error
from meshfold_ops.cli.members import PassphraseFile, recovery_key, recovery_path, root_lock
from meshfold_ops.cli.missing_responses import exit_code
from meshfold_ops.cli.options import AsJson, Invocation, on_mesh
from meshfold_ops.cli.positions import position_option
from meshfold_ops.cli.support import emit
from meshfold_ops.cli.voter_commands import KeyFile, PolicyFile, read_policy, unlocked_root

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_mesh.voter.root_rotation import RootRotationPlan

__all__ = ("created", "recovery_hash", "rotate_root", "set_recovery_key")

Since = Annotated[
    str,
    typer.Option(
        "--since", description="the earliest time of the theft, in ISO 8601 or as an age such as 3d"
    ),
]


def _since_ms(text: str) -> int:
    return position_option(text, ("time",), "--since").value // 10**6


def recovery_hash(
    file: Annotated[
        Path, typer.Argument(description="file of the recovery key; it is created if it is missing")
    ],
    as_json: AsJson = False,
) -> None:
    """Create a recovery key, and print its hash.

    Give the hash to the Helm chart, or to `meshfold voter set-recovery-key`. Keep the file offline.

    Example: meshfold voter recovery-hash ./recovery.key
    """
    digest = recovery_key(file, new=True).hash.hex()
    emit({"hash": digest}, as_json=as_json, lines=lambda _: [digest])


@on_mesh
def set_recovery_key(
    call: Invocation,
    digest: Annotated[
        str, typer.Argument(metavar="HASH", description="output of `meshfold voter recovery-hash`")
    ],
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
) -> None:
    """Give a recovery key to a mesh that has none, such as one of version 0.4.

    This is possible only once. Nodes learn of it when they are connected.

    Example: meshfold voter set-recovery-key HASH --key-file ./root.key
    """
    if len(digest) != 64 or digest.strip("0123456789abcdef"):
        fix = "pass the output of `meshfold voter recovery-hash`"
        raise ConfigError("a hash has 64 hex digits", fix=fix, item="HASH")
    context, root = unlocked_root(call, passphrase_file, key_file)

    async def operation(node: Node) -> None:
        await node.admin.voters(root).set_recovery_key(bytes.fromhex(digest))

    replace(call, context=str(context.path)).run(operation)
    call.emit({"hash": digest}, lambda _: ["only this recovery key can replace the root key from now on"])


def rotate_root(
    folder: Annotated[Path, typer.Option("--state-dir", description="state directory of a stopped voter")],
    into: Annotated[
        Path, typer.Option("--into", description="new state directory for the voter that replaces it")
    ],
    recovery_file: Annotated[
        Path, typer.Option("--recovery-key-file", description="the recovery key of the mesh")
    ],
    since: Since,
    next_file: Annotated[
        Path | None,
        typer.Option(
            "--new-recovery-key-file",
            description="the next recovery key; it is created if it is missing; default:"
            " DIR-recovery.key, beside"
            " the new state directory",
        ),
    ] = None,
    retire: Annotated[
        list[str] | None,
        typer.Option("--retire", description="a further member whose keys were stolen; repeatable"),
    ] = None,
    passphrase_file: Annotated[
        Path | None,
        typer.Option("--new-passphrase-file", description="file with the passphrase of the new root key"),
    ] = None,
    key_file: Annotated[
        Path | None,
        typer.Option(
            "--new-key-file", description="key file for the new root key; it is created if it is missing"
        ),
    ] = None,
    policy: PolicyFile = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", description="replace the keys; without this option, only show the plan, and exit with 1"
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Replace a stolen root key, and every key that its thief may know.

    This creates a new voter, and retires all others. Nodes and linked sites follow by themselves.

    Example: meshfold voter rotate-root --state-dir hub --into new --since 3d --recovery-key-file key --yes
    """
    from meshfold_mesh.base.folders import check_links
    from meshfold_mesh.member.config.find_mesh import find_mesh
    from meshfold_mesh.voter import root_rotation
    from meshfold_security import Identity

    check_links(folder)
    into = Path(os.path.abspath(into))
    next_path = recovery_path(next_file, into)
    context, _ = find_mesh(None, None, {"state_dir": str(folder)})

    def new_keys() -> root_rotation.NewKeys:
        lock = root_lock(passphrase_file, key_file, new=True)
        return root_rotation.NewKeys(lock, recovery_key(next_path, new=True).hash)

    with as_config_error("replace the root key"):
        plan = root_rotation.rotate_root(
            context,
            context.member or Identity.parse(context.voters[0]).name,
            recovery_key(recovery_file, new=False),
            into,
            new_keys if yes else None,
            since_ms=_since_ms(since),
            retire=retire or (),
            newer_policy=read_policy(policy),
        )
    document = {
        "rotated": yes,
        "retired": [member.name for member in plan.retired],
        "unapproved": [member.name for member in plan.unapproved],
    }
    steps = (
        _next_steps(into, next_path, since) if yes else ["nothing was changed; add --yes to replace the keys"]
    )
    emit(document, as_json=as_json, lines=lambda _: [*_plan_lines(plan), *steps])
    raise typer.Exit(exit_code((), holds=yes))


def _plan_lines(plan: RootRotationPlan) -> list[str]:
    retired, unapproved = (
        ", ".join(member.name for member in members) or "nobody"
        for members in (plan.retired, plan.unapproved)
    )
    return [
        f"retired, because a thief may have their keys: {retired}",
        f"without keys until `meshfold node approve NAME`: {unapproved}",
        "all join tokens and link tokens are withdrawn",
    ]


def _next_steps(into: Path, recovery_file: Path, since: str) -> list[str]:
    return [
        f"the root key is replaced. Move the new recovery key {recovery_file} off this machine. Then:",
        f"1. Copy the lines `operator` and `resolver_preload` from {into}/nats-accounts.conf to the",
        "   configuration of each NATS server, change the password of a cluster's routes, and restart them.",
        f"2. Start the voter: meshfold node run --state-dir {into}",
        f"3. Apply your rules again, and end what is not yours: meshfold voter created --since {since}",
        "4. Start the API nodes and the links, and add voters.",
    ]


@on_mesh
def created(call: Invocation, since: Since) -> None:
    """List the members, tokens, grants, links and rules that were created since a time.

    Each comes with the command that ends it.

    Example: meshfold voter created --since 3d
    """
    from meshfold_mesh.protocol.creations import creation_lines, list_creations

    since_ms = _since_ms(since)
    creations = call.run(lambda node: list_creations(node.admin.query, since_ms=since_ms), needs_keys=False)
    call.emit(
        {"creations": creations}, lambda _: creation_lines(creations) or ["nothing was created since then"]
    )

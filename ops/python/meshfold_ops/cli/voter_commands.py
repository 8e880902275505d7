"""`meshfold voter`: list, add, remove and replace voters, rebuild a lost majority,
and set the grace period.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_mesh.protocol.voters import VOTER_GRACE, GracePeriod, SetGrace, VoterListing
from meshfold_ops.cli.ask_all import exit_code
from meshfold_ops.cli.members import PassphraseFile, root_lock
from meshfold_ops.cli.options import AsJson, Invocation, on_mesh
from meshfold_ops.cli.support import emit, parse_duration, say

if TYPE_CHECKING:
    from meshfold_mesh.member.enrolment import RootLock
    from meshfold_mesh.node import Node
    from meshfold_mesh.voter.voter_admin import VoterAdmin
from meshfold_mesh.base.files import read_named

__all__ = ("PolicyFile", "app", "read_policy")

app = typer.Typer(no_args_is_help=True, help="The voters, which keep the control log.")

Member = Annotated[str, typer.Argument(help="name of a running member")]
Voter = Annotated[str, typer.Argument(help="name of a voter")]
Wait = Annotated[str, typer.Option("--wait", help="how long a change may take")]
KeyFile = Annotated[Path | None, typer.Option("--key-file", help="the key file of the root key")]


def _lock(folder: Path, passphrase_file: Path | None, key_file: Path | None) -> RootLock:
    """The lock of the root key. The mesh of `meshfold up` has its key file in its folder."""
    if passphrase_file is None and key_file is None and (folder / "root.key").exists():
        key_file = folder / "root.key"
    return root_lock(passphrase_file, key_file, new=False)


def _lines(listing: VoterListing) -> list[str]:
    voters = [row for row in listing.voters if row.role != "learner"]
    responding = sum(row.responds for row in voters)
    spare = responding - len(voters) // 2 - 1
    return [
        *(
            f"{row.name:<16} {row.id}  {row.role:<8}  "
            + (row.trouble or (f"at entry {row.applied}" if row.responds else "does not respond"))
            for row in listing.voters
        ),
        f"{responding} of {len(voters)} voters respond; "
        + (f"{spare} more may fail" if spare >= 0 else "that is no majority"),
    ]


def _change(
    call: Invocation,
    change: Callable[[VoterAdmin], Awaitable[None]],
    passphrase_file: Path | None,
    key_file: Path | None,
    wait: str,
) -> None:
    from meshfold_mesh.member.enrolment import AuthorityFolder
    from meshfold_ops.cli.issuer_context import issuing_context

    wait_s = parse_duration(wait, "--wait")
    chosen = issuing_context(call.context)
    assert chosen.authority_dir is not None
    root = AuthorityFolder.open(chosen.authority_dir).root(_lock(chosen.state_dir, passphrase_file, key_file))

    async def work(node: Node) -> VoterListing:
        await change(node.admin.voters(root, wait_s=wait_s, progress=say))
        return await node.admin.list_voters()

    call.emit(dataclasses.replace(call, context=str(chosen.path)).run(work), _lines)


@app.command()
@on_mesh
def ls(call: Invocation) -> None:
    """List the voters, and how many more may fail; exit code 1 if none leads.

    Example: meshfold voter ls
    """
    listing = call.run(lambda node: node.admin.list_voters(), needs_keys=False)
    call.emit(listing, _lines)
    raise typer.Exit(exit_code((), holds=listing.leader is not None))


@app.command()
@on_mesh
def add(
    call: Invocation,
    name: Member,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    wait: Wait = "60s",
) -> None:
    """Make a running member a voter. It gets every key of the mesh, and an issuer.
    Run it again to continue after a failure.

    Example: meshfold voter add hub-2 --key-file ./root.key
    """
    _change(call, lambda admin: admin.add(name), passphrase_file, key_file, wait)


@app.command()
@on_mesh
def remove(
    call: Invocation,
    name: Voter,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    wait: Wait = "60s",
) -> None:
    """Make a voter an ordinary member. Every key is replaced, and its issuer is revoked a minute later.

    Example: meshfold voter remove hub-2 --key-file ./root.key
    """
    _change(call, lambda admin: admin.remove(name), passphrase_file, key_file, wait)


@app.command()
@on_mesh
def replace(
    call: Invocation,
    old: Voter,
    new: Member,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    wait: Wait = "60s",
) -> None:
    """Add NEW as a voter, then remove OLD and retire it. This is for a voter whose machine or disk is lost.

    Example: meshfold voter replace hub-2 hub-4 --key-file ./root.key
    """
    _change(call, lambda admin: admin.replace(old, new), passphrase_file, key_file, wait)


@app.command()
@on_mesh
def grace(call: Invocation, period: Annotated[str | None, typer.Argument(help="15s to 30d")] = None) -> None:
    """Show or set how long routes keep working without a voter.

    For that long a producer that hears no voter does not learn of revocations, so a revoked reader can still
    read its events. A hostile server can cause this.

    Example: meshfold voter grace 12h
    """
    from meshfold_mesh.base.durations import duration_text
    from meshfold_mesh.member.grace import check_grace

    seconds = None if period is None else parse_duration(period, "PERIOD")
    grace_ms = None if seconds is None else check_grace(seconds)

    async def work(node: Node) -> GracePeriod:
        if seconds is None:
            return GracePeriod(node.admin.policy.grace_ms / 1000)
        return await node.admin.change_policy(
            VOTER_GRACE, SetGrace(seconds), lambda _, policy: policy.grace_ms == grace_ms
        )

    call.emit(
        call.run(work),
        lambda grace: [f"routes keep working for {duration_text(int(grace.grace_s * 1000))} without a voter"],
    )


PolicyFile = Annotated[
    Path | None,
    typer.Option(
        "--policy", help="the file `policy` of a trusted node that has seen more; keeps later revocations"
    ),
]


def read_policy(path: Path | None) -> bytes:
    """The content of the file that `--policy` names; empty without the option."""
    from meshfold_security.policy_record import RECORD_BYTES_MAX

    return b"" if path is None else read_named(path, RECORD_BYTES_MAX, "--policy")


@app.command()
def rebuild(
    folder: Annotated[Path, typer.Option("--dir", help="folder of the stopped voter, or of its backup")],
    name: Annotated[
        str | None, typer.Option("--name", help="the voter, if several run from the folder")
    ] = None,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    policy: PolicyFile = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="do it; otherwise only say what may be lost, with exit code 1")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """After a majority of the voters is lost for good: make this one the only voter, and retire the others.

    Example: meshfold voter rebuild --dir ./hub-2 --key-file ./root.key --yes
    """
    from meshfold_mesh.base.folders import check_links
    from meshfold_mesh.member.config.find_mesh import find_mesh
    from meshfold_mesh.voter import rebuild as rebuilding
    from meshfold_security import Identity

    check_links(folder)
    context, _ = find_mesh(None, None, {"dir": str(folder)})
    name = name or context.member or Identity.parse(context.voters[0]).name
    rebuilt = rebuilding.rebuild(
        context,
        name,
        _lock(folder, passphrase_file, key_file),
        newer_policy=read_policy(policy),
        dry_run=not yes,
    )
    emit(
        {**dataclasses.asdict(rebuilt), "rebuilt": yes, "may_be_lost": rebuilding.MAY_BE_LOST},
        as_json=as_json,
        lines=lambda _: [
            (
                f"{name} {'is' if yes else 'would be'} the only voter; retired:"
                f" {', '.join(rebuilt.retired) or 'nobody'}"
            ),
            f"its log ends at entry {rebuilt.last_index}. What was decided later may be lost:",
            *(f"- {line}" for line in rebuilding.MAY_BE_LOST),
            f"start it: meshfold node run --dir {folder}"
            if yes
            else "nothing was changed; add --yes to rebuild",
        ],
    )
    raise typer.Exit(exit_code((), holds=yes))

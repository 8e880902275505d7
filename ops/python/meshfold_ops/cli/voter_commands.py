"""`meshfold voter`: change the set of voters, recover from a lost majority, and set the grace period."""

import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_mesh.protocol.voters import VOTER_GRACE, GracePeriod, SetGrace, VoterListing
from meshfold_ops.cli.members import PassphraseFile, root_lock
from meshfold_ops.cli.missing_responses import exit_code
from meshfold_ops.cli.options import AsJson, Invocation, on_mesh
from meshfold_ops.cli.support import emit, parse_duration, say

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.member.enrolment import RootLock
    from meshfold_mesh.node import Node
    from meshfold_mesh.voter.voter_admin import VoterAdmin
    from meshfold_security import Authority
from meshfold_mesh.base.files import read_named

__all__ = ("PolicyFile", "app", "read_policy", "unlocked_root")

app = typer.Typer(no_args_is_help=True, description="Manage the voters, which replicate the control log.")

Member = Annotated[str, typer.Argument(description="name of a running member")]
Voter = Annotated[str, typer.Argument(description="name of a voter")]
Wait = Annotated[str, typer.Option("--wait", description="timeout for the change")]
KeyFile = Annotated[
    Path | None, typer.Option("--key-file", description="key file that decrypts the root key")
]


def _lock(folder: Path, passphrase_file: Path | None, key_file: Path | None) -> RootLock:
    """Return the secret that decrypts the root key.
    `meshfold up` keeps its key file in the state directory.
    """
    if passphrase_file is None and key_file is None and (folder / "root.key").exists():
        key_file = folder / "root.key"
    return root_lock(passphrase_file, key_file, new=False)


def unlocked_root(
    call: Invocation, passphrase_file: Path | None, key_file: Path | None
) -> tuple[Context, Authority]:
    """Return the context of a voter on this machine, and its decrypted root key."""
    from meshfold_mesh.member.enrolment import AuthorityFolder
    from meshfold_ops.cli.issuer_context import issuing_context

    chosen = issuing_context(call.context)
    assert chosen.authority_dir is not None
    lock = _lock(chosen.state_dir, passphrase_file, key_file)
    return chosen, AuthorityFolder.open(chosen.authority_dir).root(lock)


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
        + (f"{spare} more may fail" if spare >= 0 else "there is no quorum"),
    ]


def _change(
    call: Invocation,
    change: Callable[[VoterAdmin], Awaitable[None]],
    passphrase_file: Path | None,
    key_file: Path | None,
    wait: str,
    *,
    removes: bool = False,
) -> None:
    wait_s = parse_duration(wait, "--wait")
    chosen, root = unlocked_root(call, passphrase_file, key_file)

    async def operation(node: Node) -> VoterListing:
        await change(node.admin.voters(root, wait_s=wait_s, progress=say))
        return await node.admin.list_voters()

    call.emit(dataclasses.replace(call, context=str(chosen.path)).run(operation), _lines)
    if removes:
        say(_server_steps(chosen))


def _server_steps(context: Context) -> str:
    """Return what the operator must do at the NATS servers after a voter was removed."""
    from meshfold_mesh.member.enrolment.broker_keys import ACCOUNTS_CONF

    if context.login is not None:
        return (
            "Meshfold does not manage the logins of this NATS server. Revoke the credentials that the\n"
            "removed voter used, and give new ones to the nodes that shared them."
        )
    replaced = "The running NATS servers stop accepting the removed voter's keys within a minute."
    if context.embedded:
        return replaced
    return (
        f"{replaced}\nTo keep it that way when a server restarts:\n"
        "1. Wait a minute, and check that `meshfold status` reports no problem.\n"
        f"2. Copy the line `resolver_preload` from {ACCOUNTS_CONF} in the folder of a remaining voter\n"
        "   to the configuration of each server. The Helm chart does this for its own servers.\n"
        "3. If the servers form a cluster, change the password of its routes, and restart them."
    )


@app.command()
@on_mesh
def ls(call: Invocation) -> None:
    """List the voters, and how many more failures the mesh tolerates.

    Exits with 1 if there is no leader.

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
    """Promote a running member to a voter.

    The new voter receives all keys of the mesh, and an issuer. If the command fails, run it again to resume.

    Example: meshfold voter add hub-2 --key-file ./root.key
    """
    _change(call, lambda admin: admin.add(name), passphrase_file, key_file, wait)


@app.command()
@on_mesh
def rm(
    call: Invocation,
    name: Voter,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    wait: Wait = "60s",
) -> None:
    """Demote a voter to an ordinary member.

    All keys are rotated, and the voter's issuer is revoked a minute later.

    Example: meshfold voter rm hub-2 --key-file ./root.key
    """
    _change(call, lambda admin: admin.remove(name), passphrase_file, key_file, wait, removes=True)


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
    """Replace a voter whose machine or disk is lost.

    The command adds NEW as a voter, and then removes and retires OLD.

    Example: meshfold voter replace hub-2 hub-4 --key-file ./root.key
    """
    _change(call, lambda admin: admin.replace(old, new), passphrase_file, key_file, wait, removes=True)


@app.command()
@on_mesh
def grace(
    call: Invocation,
    period: Annotated[str | None, typer.Argument(description="new grace period, from 15s to 30d")] = None,
) -> None:
    """Show or set how long routes keep working without a voter.

    During this grace period, a producer that cannot reach a voter does not learn about revocations, so a
    revoked reader can still read its events. A malicious NATS server can cause this situation.

    Example: meshfold voter grace 12h
    """
    from meshfold_mesh.base.durations import duration_text
    from meshfold_mesh.member.grace import check_grace

    seconds = None if period is None else parse_duration(period, "PERIOD")
    grace_ms = None if seconds is None else check_grace(seconds)

    async def operation(node: Node) -> GracePeriod:
        if seconds is None:
            return GracePeriod(node.admin.policy.grace_ms / 1000)
        return await node.admin.change_policy(
            VOTER_GRACE, SetGrace(seconds), lambda _, policy: policy.grace_ms == grace_ms
        )

    call.emit(
        call.run(operation),
        lambda grace: [f"routes keep working for {duration_text(int(grace.grace_s * 1000))} without a voter"],
    )


PolicyFile = Annotated[
    Path | None,
    typer.Option(
        "--policy",
        description="`policy` file of a trusted node with a newer policy, to preserve later revocations",
    ),
]


def read_policy(path: Path | None) -> bytes:
    """Return the content of the `--policy` file, or empty bytes if the option is not given."""
    from meshfold_security.policy_record import RECORD_BYTES_MAX

    return b"" if path is None else read_named(path, RECORD_BYTES_MAX, "--policy")


@app.command()
def rebuild(
    folder: Annotated[
        Path,
        typer.Option("--state-dir", description="state directory of the stopped voter, or a backup of it"),
    ],
    name: Annotated[
        str | None, typer.Option("--name", description="name of the voter, if several run from the directory")
    ] = None,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    policy: PolicyFile = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes",
            description="perform the rebuild; without this option, only show what may be lost, and"
            " exit with 1",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Recover from the permanent loss of a majority of the voters.

    The given voter becomes the only voter, and all others are retired.

    Example: meshfold voter rebuild --state-dir ./hub-2 --key-file ./root.key --yes
    """
    from meshfold_mesh.base.folders import check_links
    from meshfold_mesh.member.config.find_mesh import find_mesh
    from meshfold_mesh.voter import rebuild as rebuilding
    from meshfold_security import Identity

    check_links(folder)
    context, _ = find_mesh(None, None, {"state_dir": str(folder)})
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
            f"its log ends at entry {rebuilt.last_index}. Later changes may be lost:",
            *(f"- {line}" for line in rebuilding.MAY_BE_LOST),
            f"start it: meshfold node run --state-dir {folder}"
            if yes
            else "nothing was changed; add --yes to rebuild",
        ],
    )
    raise typer.Exit(exit_code((), holds=yes))

"""`meshfold node ls`, `approve`, `retire`, `accept`, `rm` and `decide`: manage the members of a mesh."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Final

import typer
from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.creations import (
    CREATIONS_ACCEPT,
    AcceptCreations,
    Creation,
    CreationSummary,
    creation_lines,
    list_creations,
)
from meshfold_mesh.protocol.members import (
    MEMBER_APPROVE,
    MEMBER_REMOVE,
    MEMBER_RETIRE,
    NODE_DECIDE,
    ChooseCopy,
    MemberSelector,
    RecordedMember,
    RejectedCopies,
    RetiredMember,
    RetireMember,
    list_members,
)
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.revisions import revision_text

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_security import PolicyRecord

__all__ = ("accept", "approve", "decide", "ls", "retire", "rm")

#: The routes that a line names.
ROUTES_SHOWN: Final = 3

MemberArgument = Annotated[str, typer.Argument(description="name, id or id prefix of a member")]


class Retirement(RetiredMember, frozen=True, kw_only=True):
    """The output of `node retire`."""

    #: its creations that still give access
    remaining: list[Creation]


def _state(row: RecordedMember) -> str:
    if row.retired:
        return "retired"
    if row.dormant:
        return "dormant"
    return "online" if row.alive else "offline"


@on_mesh
def ls(call: Invocation) -> None:
    """List all members of the mesh, and whether they are online.

    Example: meshfold node ls
    """

    def lines(members: list[RecordedMember]) -> list[str]:
        return [
            f"{row.name:<16} {row.id}  {_state(row):<8}{' voter' if row.voter else ''}"
            f" identity until {time.strftime('%Y-%m-%d', time.gmtime(row.not_after_ms / 1000))}"
            + ("  (within offline_max)" if row.may_be_offline and _state(row) == "offline" else "")
            + revision_text(row)
            for row in members
        ]

    members = call.run(lambda node: list_members(node.admin.query))
    call.emit({"nodes": members}, lambda _: lines(members))


@on_mesh
def approve(call: Invocation, node: MemberArgument) -> None:
    """Readmit a dormant member.

    A member becomes dormant when it is offline for longer than the `dormant_after` setting of its role.

    Example: meshfold node approve edge-1
    """
    call.emit(
        call.run(lambda client: client.admin.query(MEMBER_APPROVE, MemberSelector(node))),
        lambda response: [f"{response.name} {response.id} may reconnect"],
    )


def _some(routes: list[str]) -> str:
    return ", ".join(routes[:ROUTES_SHOWN]) + (" and others" if routes[ROUTES_SHOWN:] else "")


def _gap_lines(retired: RetiredMember) -> Iterator[str]:
    from meshfold_security.identity import utc

    if (gaps := retired.gaps) is None:
        yield "events that it had recorded and not sent will not be accepted, so it may leave a gap"
        return
    last = utc(gaps.last_entry_ms)
    if gaps.unsent:
        yield f"it leaves a gap on {_some(gaps.unsent)}, because it may have recorded more than it has sent"
        yield (
            f"if it has sent all that it has recorded (its last entry is from {last}):"
            f" meshfold node retire {retired.id} --nothing-unsent"
        )
    if gaps.unfinished:
        yield (
            f"it leaves a gap on {_some(gaps.unfinished)}, because its pipelines may have had open windows or"
            " unprocessed input"
        )
    if gaps.unsent or gaps.unfinished:
        return
    if not gaps.last_entry_ms:
        yield "it leaves no gap, because no route with a history has events of its own"
    elif gaps.is_confirmed:
        yield "it leaves no gap, because an operator has confirmed that it has nothing unsent"
        yield "if its gap has already tainted the results of a pipeline: meshfold consumer rewind NAME"
    else:
        yield f"it leaves no gap, because it had nothing left to send at {last}"


@on_mesh
def retire(
    call: Invocation,
    node: MemberArgument,
    nothing_unsent: Annotated[
        bool,
        typer.Option(
            "--nothing-unsent",
            description="confirm permanently that it has sent all that it has recorded",
        ),
    ] = False,
    if_stopped: Annotated[
        bool,
        typer.Option(
            "--if-stopped", description="with --nothing-unsent: only if its last entries show a clean stop"
        ),
    ] = False,
    stolen: Annotated[
        bool,
        typer.Option("--stolen", description="also end the tokens and temporary grants that it has created"),
    ] = False,
) -> None:
    """Retire a member permanently.

    Its grants, leases and consumers are terminated, and all keys that it held are rotated. This cannot be
    undone.

    The tokens, temporary grants, links, members and rules that it has created stay valid. The command lists
    them with the commands that end them, and you can repeat it. `meshfold status` warns until you have ended
    them, or kept them with `meshfold node accept`.

    Events that the node has recorded but not yet sent will never be accepted. If you need them, let the node
    send them first.

    The time from its last entry to now is a gap, which taints results. Even after a clean stop, the node may
    have run again offline. With --nothing-unsent, you confirm that nothing is missing, and there is no gap.
    You can also confirm that later: repeat the command with that option, and rewind the pipelines.

    Example: meshfold node retire edge-1
    """

    def done(response: RetiredMember, policy: PolicyRecord) -> bool:
        from meshfold_security import tag_of

        meant = response.name == node or response.id.startswith(node)
        return meant and any(tag_of(key).hex() == response.id for key in policy.revoked)

    if if_stopped and not nothing_unsent:
        raise ConfigError("--if-stopped limits --nothing-unsent", fix="pass both", item="--if-stopped")
    request = RetireMember(
        node, "stolen" if stolen else "unneeded", nothing_unsent and not if_stopped, if_stopped
    )

    async def operation(client: Node) -> Retirement:
        retired = await client.admin.change_policy(MEMBER_RETIRE, request, done)
        # A member that has retired itself gets no further response.
        is_own = retired.name == client.name
        remaining = [] if is_own else await list_creations(client.admin.query, author=retired.id)
        return Retirement(**structs.asdict(retired), remaining=remaining)

    call.emit(call.run(operation), lambda retired: list(_retirement_lines(retired)))


def _retirement_lines(retired: Retirement) -> Iterator[str]:
    yield f"{retired.name} {retired.id} is retired; policy epoch {retired.policy_epoch}"
    yield from _gap_lines(retired)
    for token in retired.tokens:
        yield f"a token can admit it again; to prevent that: meshfold node invite --withdraw {token[:16]}"
    yield from _summary_lines("ended", retired.ended)
    if retired.remaining:
        yield "what it has created, also through other members, still gives access. To end it:"
        yield from creation_lines(retired.remaining)
        yield f"to keep the rest: meshfold node accept {retired.id}"


def _summary_lines(verb: str, summary: CreationSummary) -> Iterator[str]:
    yield from (f"{verb} {creation.description}" for creation in summary.first)
    if more := summary.count - len(summary.first):
        yield f"{verb} {more} more"


@on_mesh
def accept(call: Invocation, node: MemberArgument) -> None:
    """Keep what a retired member has created.

    You become the author of its remaining tokens, temporary grants, links, members and rules, and
    `meshfold status` no longer warns about them. First list them with `meshfold node retire`, and end those
    that you do not recognise.

    Example: meshfold node accept laptop
    """
    call.emit(
        call.run(lambda client: client.admin.query(CREATIONS_ACCEPT, AcceptCreations(node))),
        lambda accepted: list(_summary_lines("accepted", accepted)) or ["there is nothing to accept"],
    )


@on_mesh
def rm(call: Invocation, node: MemberArgument) -> None:
    """Remove a retired member from the member list.

    Its key stays revoked.

    Example: meshfold node rm edge-1
    """
    call.emit(
        call.run(lambda client: client.admin.query(MEMBER_REMOVE, MemberSelector(node))),
        lambda response: [f"{response.name} {response.id} is removed"],
    )


@on_mesh
def decide(
    call: Invocation,
    node: Annotated[str, typer.Argument(description="name of the member that runs as several copies")],
    incarnation: Annotated[
        str,
        typer.Argument(
            description="run that continues: its `incarnation` (16 hex digits) in `meshfold status --json`"
        ),
    ],
) -> None:
    """Choose which copy of a cloned node continues.

    All other copies are rejected permanently.

    Example: meshfold node decide edge-1 278cfb45d059129b
    """

    def done(response: RejectedCopies, policy: PolicyRecord) -> bool:
        decided = {run_id.hex() for _, run_id in policy.decided} - {incarnation}
        return bool(response.refused) and decided.issuperset(response.refused)

    call.emit(
        call.run(lambda client: client.admin.change_policy(NODE_DECIDE, ChooseCopy(node, incarnation), done)),
        lambda response: [
            f"decided; rejected: {', '.join(response.refused)}; policy epoch {response.policy_epoch}"
        ],
    )

"""`meshfold grant`: issue, list, show, attenuate, revoke and explain grants."""

import dataclasses
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.address import Address, unescape_token
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.grants import (
    GRANT_ISSUE,
    GRANT_SHOW,
    GrantDetails,
    GrantIssued,
    GrantRow,
    IssueGrant,
    ShowGrant,
    list_grants,
)
from meshfold_mesh.protocol.node_queries import EXPLAIN, ExplainQuery
from meshfold_ops.cli.keys import epochs_of
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.support import parse_duration
from meshfold_ops.lookup.grants import revoke_grant

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.node import Node
    from meshfold_security import Capability, Caveat, PolicyRecord

__all__ = (
    "app",
    "grant_line",
    "revoke_grant",
)

#: The maximum duration of a temporary grant: ten years.
TEMPORARY_S_MAX = 3660 * 86_400.0

app = typer.Typer(no_args_is_help=True, description="Manage capability grants.")
RouteText = Annotated[
    str, typer.Argument(description="route as OWNER/FAMILY/STREAM, or its full six-token address")
]
Pattern = Annotated[
    str,
    typer.Argument(
        description="route, or a wildcard: OWNER/FAMILY/>, OWNER/> or >; with --action LEAD, the"
        " name of an election"
    ),
]
NodeName = Annotated[str, typer.Argument(description="name of a member")]
Caveats = Annotated[
    list[str] | None,
    typer.Option(
        "--caveat", description="restrict the grant: events/s=N, bytes/s=N, open-bytes=N or since-ms=N"
    ),
]
Actions = Annotated[
    list[str],
    typer.Option(
        "--action",
        description="action to allow, such as META_READ, PAYLOAD_OPEN, OWN or LEAD; can be repeated",
    ),
]


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List grants.

    Example: meshfold grant ls
    """

    grants = call.run(lambda node: list_grants(node.admin.query))
    call.emit({"grants": grants}, lambda _: list(map(grant_line, grants)))


def grant_line(grant: GrantRow) -> str:
    """Describe a grant in one line."""
    from meshfold_mesh.rules.verbs import spell

    first, *others = grant.capabilities
    more = f" and {len(others)} more" if others else ""
    end = "renewed" if grant.ends_ms is None else _until(grant.ends_ms)
    state = " REVOKED" if grant.revoked else f", {grant.source}, {end}"
    return f"{grant.id[:16]} {grant.subject:<12} {first.actions} on {spell(first.pattern)}{more}{state}"


def _until(end_ms: int) -> str:
    return time.strftime("until %Y-%m-%d %H:%M UTC", time.gmtime(end_ms // 1000))


def _action(names: list[str]) -> Action:
    wanted = Action(0)
    for name in names:
        if name not in Action.__members__:
            raise ConfigError(
                f"unknown action {name!r}", fix=f"use one of {', '.join(Action.__members__)}", item=name
            )
        wanted |= Action[name]
    return wanted


def pattern_of(text: str, actions: Action) -> str:
    """Return the pattern of a capability: that of a route, or with LEAD that of an election.

    :raises ConfigError: if LEAD is combined with actions on routes
    :raises WiringError: if `text` is neither a route nor a prefix
    """
    if "@" in text or "*" in text.split("/"):
        from meshfold_mesh.rules.verbs import EVENTS, REQUESTS, route_pattern

        return route_pattern(text, REQUESTS if actions & ~Action.DELEGATE == Action.WRITE_REQUEST else EVENTS)
    if text.count("/") == 2 and not text.endswith(">") and actions & ~Action.DELEGATE == Action.WRITE_REQUEST:
        return replace(Address.parse(text), plane="write", variant="request").text
    if text.endswith("/>"):
        tokens = text[:-2].split("/")
        if len(tokens) > 2:
            raise WiringError(
                f"{text} is not a prefix of a route", fix="write OWNER/> or OWNER/FAMILY/>", item=text
            )
        for token in tokens:
            unescape_token(token)
        plane = "write" if actions & ~Action.DELEGATE == Action.WRITE_REQUEST else "read"
        return ".".join((plane, "logical", *tokens, ">"))
    if text.endswith(">"):
        return text
    if not actions & Action.LEAD:
        return Address.parse(text).text
    if actions & ~(Action.LEAD | Action.DELEGATE):
        raise ConfigError(
            "LEAD is for an election, and the other actions are for a route",
            fix="issue one grant with --action LEAD, and another with the rest",
            item="--action",
        )
    from meshfold_consensus import election_address

    return election_address(text).text


def _permissions(target: str, names: list[str]) -> tuple[Capability, ...]:
    """Return the capabilities for one verb of the rules, or for a list of actions."""
    from meshfold_mesh.rules.verbs import VERBS, capabilities_of
    from meshfold_security import Capability

    if names == ["corrects"]:
        fix = f'add `corrects = ["{target}"]` to a role in rules.toml, which can have an `until`'
        raise ConfigError("only the rules can give the permission `corrects`", fix=fix, item="corrects")
    for verb in VERBS:
        if names == [verb]:
            return capabilities_of(verb, target)
    actions = _action(names)
    return (Capability(actions, pattern_of(target, actions)),)


@app.command()
@on_mesh
def issue(
    call: Invocation,
    node_name: NodeName,
    pattern: Pattern,
    action: Annotated[
        list[str],
        typer.Option(
            "--action",
            description="one verb of the rules, such as reads or calls; or actions, such as META_READ",
        ),
    ],
    for_: Annotated[str, typer.Option("--for", description="how long the grant is valid")] = "1d",
    fresh: Annotated[
        bool,
        typer.Option("--fresh", description="allow decrypting only new events, by rotating the key first"),
    ] = False,
    delegate: Annotated[
        int,
        typer.Option(
            "--delegate", description="how many times the grant can be delegated further", ge=0, le=1
        ),
    ] = 0,
    caveat: Caveats = None,
) -> None:
    """Give a node temporary access.

    A running node receives the grant immediately, and a stopped node when it next starts. Use the rules for
    permanent permissions.

    Example: meshfold grant issue outsider edge/host/cpu --action reads --for 2h
    """
    from meshfold_mesh.member.enrolment import AuthorityFolder
    from meshfold_ops.cli.issuer_context import issuing_context
    from meshfold_security import Capability, Caveat, CaveatKind

    passing_on = Action.DELEGATE if delegate else Action(0)
    caveats = parse_caveats(caveat or [])
    seconds = parse_duration(for_, "--for", most_s=TEMPORARY_S_MAX)
    permissions = _permissions(pattern, action)
    text = permissions[0].pattern
    chosen = issuing_context(call.context)
    assert chosen.authority_dir is not None
    issuer = AuthorityFolder.open(chosen.authority_dir).issuer
    call = replace(call, context=str(chosen.path))

    async def operation(node: Node) -> GrantIssued:
        now_ms = node.admin.now_ms()
        until_ms = now_ms + int(seconds * 1000)
        limits = caveats
        if fresh:
            others = (limit for limit in caveats if limit.kind is not CaveatKind.SINCE_MS)
            limits = (*others, Caveat(CaveatKind.SINCE_MS, (now_ms,)))
        grant = issuer.issue_grant(
            await key_of(node, chosen, node_name),
            [
                Capability(permission.actions | passing_on, permission.pattern, limits)
                for permission in permissions
            ],
            not_after_ms=until_ms,
            policy_epoch=node.admin.policy.policy_epoch,
            depth_left=delegate,
        )
        before = epochs_of(node.admin.policy, text)

        def done(issued: GrantIssued, policy: PolicyRecord) -> bool:
            meant = issued.id == grant.hash.hex() and issued.not_after_ms == until_ms
            return meant and (not fresh or epochs_of(policy, text) > before)

        return await node.admin.change_policy(GRANT_ISSUE, IssueGrant(grant.raw, fresh), done)

    def lines(issued: GrantIssued) -> list[str]:
        newest = "" if fresh else ", and the newest value of every key"
        return [
            f"grant {issued.id}",
            *(f"it decrypts {opens.pattern} {since(opens.since_ms)}{newest}" for opens in issued.opens),
            f"it is valid {_until(issued.not_after_ms)} (--for sets the time)",
        ]

    call.emit(call.run(operation), lines)


async def key_of(node: Node, chosen: Context, name: str) -> bytes:
    """Return the public key of a member, as recorded when it joined.
    A node that was enrolled here may not have started yet.

    :raises ConfigError: if there is no such node
    :raises FrameRejected: if the returned identity is not signed by the authority, or has another name
    """
    from meshfold_mesh.member.enrolment import identity_of

    return (await node.admin.member(name) or identity_of(chosen, name)).node_pub


def since(at_ms: int) -> str:
    """Describe the earliest events that the keys of a grant can decrypt."""
    if not at_ms:
        return "from the beginning (--fresh: from now on)"
    return "for events encrypted since " + time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000))


def parse_caveats(texts: list[str]) -> tuple[Caveat, ...]:
    """Parse caveats written as `kind=number`. Return them in canonical order.

    :raises ConfigError: for an unknown kind or an invalid value
    """
    from meshfold_core.errors import FrameRejected
    from meshfold_security import Caveat, CaveatKind
    from meshfold_security.caveat import encode_caveats

    kinds = {
        "events/s": CaveatKind.EVENTS_PER_S,
        "bytes/s": CaveatKind.BYTES_PER_S,
        "open-bytes": CaveatKind.OPEN_BYTES,
        "since-ms": CaveatKind.SINCE_MS,
    }
    caveats = []
    for text in texts:
        name, _, value = text.partition("=")
        try:
            caveats.append(Caveat(kinds[name], (int(value),)))
            encode_caveats((caveats[-1],))
        except KeyError, ValueError, FrameRejected:
            raise ConfigError(
                f"{text!r} is not a caveat",
                fix="use events/s=N, bytes/s=N, open-bytes=N or since-ms=N",
                item="--caveat",
            ) from None
    ordered = tuple(sorted(caveats, key=lambda caveat: caveat.kind))
    if len({caveat.kind for caveat in ordered}) != len(ordered):
        raise ConfigError("a kind of caveat is repeated", item="--caveat")
    return ordered


@app.command()
@on_mesh
def attenuate(
    call: Invocation,
    grant_id: Annotated[str, typer.Argument(description="id or id prefix of a grant that you hold")],
    public_key: Annotated[
        str,
        typer.Argument(description="public key of the recipient node in hex; see `meshfold status --json`"),
    ],
    pattern: Pattern,
    action: Actions,
    for_: Annotated[
        str,
        typer.Option("--for", description="how long the new grant is valid, at most as long as the original"),
    ] = "1d",
    caveat: Caveats = None,
    folder: Annotated[
        Path | None,
        typer.Option("--state-dir", description="state directory of the node that holds the grant"),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", description="write the grant to this file; default: print it in hex"),
    ] = None,
) -> None:
    """Delegate a subset of a grant to another node.

    The new grant is signed with the holder's own key, so no voter, issuer or network connection is needed.
    The recipient saves it in its state directory as NAME.grant.

    Example: meshfold grant attenuate 3f2a edc0... edge/host/cpu --action META_READ --for 1h --state-dir edge
    """
    from meshfold_mesh.member.enrolment import attenuate_from

    actions = _action(action)
    text = pattern_of(pattern, actions)
    created = attenuate_from(
        folder or Path(),
        grant_id,
        public_key,
        text,
        actions,
        parse_caveats(caveat or []),
        parse_duration(for_, "--for"),
    )
    if out is not None:
        out.write_bytes(created.raw)
    document = {"id": created.hash.hex(), "links": len(created.links), "grant": created.raw.hex()}
    call.emit(
        document,
        lambda _: [
            f"grant {created.hash.hex()} of {len(created.links)} links",
            *([] if out else [created.raw.hex()]),
        ],
    )


@app.command()
@on_mesh
def show(
    call: Invocation, grant_id: Annotated[str, typer.Argument(description="id or id prefix of the grant")]
) -> None:
    """Show the delegation chain of a grant.

    Example: meshfold grant show 3f2a
    """

    def lines(grant: GrantDetails) -> list[str]:
        out = [f"grant {grant.id}{' REVOKED' if grant.revoked else ''}"]
        for number, link in enumerate(grant.links, 1):
            out.append(
                f"link {number}: {link.issuer} to {link.subject}, {link.depth_left} further links allowed"
            )
            out += [
                ", ".join((f"  {capability.actions} on {capability.pattern}", *capability.caveats))
                for capability in link.capabilities
            ]
        return out

    call.emit(call.run(lambda node: node.admin.query(GRANT_SHOW, ShowGrant(grant_id))), lines)


@app.command()
@on_mesh
def revoke(
    call: Invocation, grant_id: Annotated[str, typer.Argument(description="id or id prefix of the grant")]
) -> None:
    """Revoke a grant.

    This increments the policy epoch, and all online nodes reject the grant from then on.

    Example: meshfold grant revoke $(meshfold grant ls --json | jq -r '.grants[0].id')
    """
    call.emit(
        call.run(lambda node: revoke_grant(node, grant_id)),
        lambda revocation: [f"revoked; policy epoch {revocation.policy_epoch}"],
    )


@app.command()
@on_mesh
def explain(
    call: Invocation,
    node_name: NodeName,
    route: RouteText,
    action: Annotated[str, typer.Option("--action", description="action to check")] = "META_READ",
) -> None:
    """Explain whether a member is allowed to perform an action, and why.

    The output identifies the grant that allows the action, or the one that is missing. Exits with 1 if the
    action is denied.

    Example: meshfold grant explain edge hub/host/pressure --action PAYLOAD_OPEN
    """
    address = pattern_of(route, _action([action]))

    # A voter knows all grants.
    at_a_voter = dataclasses.replace(EXPLAIN, answered_by="voter")
    explanation = call.run(
        lambda node: node.admin.query(at_a_voter, ExplainQuery(address, action, node_name))
    )
    call.emit(explanation, lambda _: [f"{explanation.decision}: {explanation.because}"])
    raise typer.Exit(0 if explanation.decision == "allowed" else 1)

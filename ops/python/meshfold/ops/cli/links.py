"""`meshfold link`: replicate durable routes between two meshes."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from meshfold.core.errors import ConfigError
from meshfold.core.model.registry import Action, ExitCode
from meshfold.mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold.ops.cli.grants import key_of, pattern_of
from meshfold.ops.cli.options import Invocation, on_mesh
from meshfold.ops.cli.support import parse_duration, say

if TYPE_CHECKING:
    from meshfold.mesh import Node
    from meshfold.mesh.member.context import Context
    from meshfold.mesh.protocol.link_report import LaneRow, LinkReport
    from meshfold.mesh.sites import LinkFolder, Rules
    from meshfold.mesh.sites.report import LaneVerdict, LinkVerdict

__all__ = ("app",)

TOKEN_BYTES_MAX = 8192

app = typer.Typer(no_args_is_help=True, help="Links to other sites.")
Site = Annotated[str, typer.Argument(help="the name of the other site")]
Routes = Annotated[
    list[str] | None,
    typer.Option("--route", help="durable routes that leave: a route, OWNER/> or OWNER/FAMILY/>"),
]
Accept = Annotated[
    list[str] | None, typer.Option("--accept", help="routes that may enter; default: all of that site's own")
]
Priority = Annotated[
    list[str] | None, typer.Option("--priority", help="routes that are sent first, in this order")
]
Allowance = Annotated[str | None, typer.Option("--budget", help="what this site sends, such as 2GB/day")]
Keep = Annotated[
    str, typer.Option("--keep", help="how long events wait for the other site, and arrived ones are kept")
]
KeepBytes = Annotated[str, typer.Option("--keep-bytes", help="the space for each route")]
Interval = Annotated[str, typer.Option("--interval", help="how often the ends say how far they are")]
Newest = Annotated[
    list[str] | None, typer.Option("--newest-first", help="routes whose newest events are sent first")
]
Metadata = Annotated[
    list[str] | None,
    typer.Option("--metadata-first", help="routes whose metadata is sent ahead of the payloads"),
]
Blind = Annotated[bool, typer.Option("--blind", help="this end gets no key, not even for metadata")]
OtherRelay = Annotated[
    str | None, typer.Option("--relay", help="the relay's URL, instead of the invitation's")
]


def _context(call: Invocation) -> Context:
    from meshfold.mesh.member.config.find_mesh import find_mesh

    return find_mesh(call.context, None, call.options())[0]


def _folders(call: Invocation, site: str | None) -> list[LinkFolder]:
    from meshfold.mesh.sites import LinkFolder

    state_dir = _context(call).state_dir
    return LinkFolder.all(state_dir) if site is None else [LinkFolder(state_dir, site)]


def _patterns(texts: list[str] | None) -> tuple[str, ...]:
    return tuple(pattern_of(text, Action.META_READ) for text in texts or ())


def _rules(
    route: Routes,
    accept: Accept,
    priority: Priority,
    budget: Allowance,
    keep: str,
    keep_bytes: str,
    interval: str,
    newest_first: Newest,
    metadata_first: Metadata,
    blind: bool,
) -> Rules:
    from meshfold.mesh.base.sizes import parse_size
    from meshfold.mesh.sites.rules import Budget, Rules

    return Rules(
        _patterns(route),
        _patterns(accept or [">"]),
        _patterns(priority),
        None if budget is None else Budget.parse(budget),
        parse_duration(keep, "--keep"),
        parse_size(keep_bytes),
        parse_duration(interval, "--interval"),
        _patterns(newest_first),
        _patterns(metadata_first),
        blind,
    )


@app.command()
@on_mesh
def invite(
    call: Invocation,
    site: Site,
    relay: Annotated[str, typer.Option("--relay", help="URL of a NATS server that both sites can reach")],
    out: Annotated[Path, typer.Option("--out", help="the file for the token, which is secret")],
    name: Annotated[
        str | None, typer.Option("--as", help="the name of this site; default: that of the mesh")
    ] = None,
    for_: Annotated[str, typer.Option("--for", help="the time within which both ends must have run")] = "1d",
    route: Routes = None,
    accept: Accept = None,
    priority: Priority = None,
    budget: Allowance = None,
    keep: Keep = "30d",
    keep_bytes: KeepBytes = "256MiB",
    interval: Interval = "1s",
    newest_first: Newest = None,
    metadata_first: Metadata = None,
    blind: Blind = False,
) -> None:
    """Create this end of a link, and write a token with which one other site can join.

    Example: meshfold link invite bergen --relay nats://127.0.0.1:4333 --route 'press-4/>' --out bergen.token
    """
    from meshfold.mesh import sites
    from meshfold.mesh.base.files import write_private

    rules = _rules(
        route, accept, priority, budget, keep, keep_bytes, interval, newest_first, metadata_first, blind
    )
    if out.exists():
        raise ConfigError(f"{out} exists", fix="remove it, or choose another file", item="--out")
    token = sites.invite(_context(call), site, relay, rules, name=name, valid_s=parse_duration(for_, "--for"))
    write_private(out, f"{token}\n".encode())
    invitation = _folders(call, site)[0].read().invitation
    lines = [
        f"invitation {invitation}",
        f"at {site}, run: meshfold link join --token-file {out.name}",
        f"here, run: meshfold link run {site}",
    ]
    call.emit({"site": site, "invitation": invitation, "token_file": str(out)}, lambda _: lines)


@app.command()
@on_mesh
def join(
    call: Invocation,
    token_file: Annotated[
        Path, typer.Option("--token-file", help="what `link invite` wrote at the other site")
    ],
    site: Annotated[
        str | None, typer.Option("--site", help="a name for that site, instead of its own")
    ] = None,
    relay: OtherRelay = None,
    route: Routes = None,
    accept: Accept = None,
    priority: Priority = None,
    budget: Allowance = None,
    keep: Keep = "30d",
    keep_bytes: KeepBytes = "256MiB",
    interval: Interval = "1s",
    newest_first: Newest = None,
    metadata_first: Metadata = None,
    blind: Blind = False,
) -> None:
    """Create this end of the link that another site invites to.

    Example: meshfold link join --token-file bergen.token --route 'setpoints/>' --budget 2GB/day
    """
    from meshfold.mesh import sites
    from meshfold.mesh.base.files import read_named_text

    rules = _rules(
        route, accept, priority, budget, keep, keep_bytes, interval, newest_first, metadata_first, blind
    )
    token = read_named_text(token_file, TOKEN_BYTES_MAX, "--token-file")
    folder = sites.join(_context(call), token, rules, site=site, relay=relay)
    invitation = folder.read().invitation
    lines = [f"invitation {invitation}", f"delete the token, then run: meshfold link run {folder.site}"]
    call.emit({"site": folder.site, "invitation": invitation}, lambda _: lines)


@app.command()
@on_mesh
def grant(
    call: Invocation,
    site: Site,
    invitation: Annotated[str, typer.Argument(help="as `link invite` or `link join` printed it")],
    route: Routes = None,
    accept: Annotated[
        list[str] | None, typer.Option("--accept", help="sites whose routes may enter: link-SITE/>")
    ] = None,
    blind: Blind = False,
) -> None:
    """Grant routes to an end that runs on a joined node, or further routes to any end. Run it at a voter.

    Example: meshfold link grant bergen 5d41402abc4b2a76b9719d911017c592 --route 'orders/>'
    """
    from meshfold.mesh.member.enrolment import AuthorityFolder
    from meshfold.mesh.member.enrolment.link_grants import link_capabilities
    from meshfold.mesh.member.enrolment.local_enrolment import GRANT_MS
    from meshfold.mesh.protocol.site_names import link_node
    from meshfold.ops.cli.issuer_context import issuing_context
    from meshfold.security import AT_ONCE

    wanted = link_capabilities(invitation, _patterns(route), _patterns(accept), blind=blind)
    if not wanted or not re.fullmatch("[0-9a-f]{32}", invitation):
        raise ConfigError(
            "this needs an invitation of 32 hex digits, and routes",
            fix="see `meshfold link ls`",
            item="invitation",
        )
    chosen = issuing_context(call.context)
    assert chosen.authority_dir is not None
    issuer = AuthorityFolder.open(chosen.authority_dir).issuer

    async def work(node: Node) -> dict[str, list[str]]:
        holder = await key_of(node, chosen, link_node(site))
        ids = list[str]()
        for capabilities in wanted:
            until_ms = node.admin.now_ms() + GRANT_MS
            made = issuer.issue_grant(
                holder,
                capabilities,
                not_before_ms=AT_ONCE,
                not_after_ms=until_ms,
                policy_epoch=node.admin.policy.policy_epoch,
            )
            ids.append(made.hash.hex())
            await node.admin.change_policy(
                GRANT_ISSUE, IssueGrant(made.raw), lambda issued, _: issued.id == ids[-1]
            )
        return {"grants": ids}

    call.emit(
        replace(call, context=str(chosen.path)).run(work),
        lambda document: [f"grant {grant_id}" for grant_id in document["grants"]],
    )


@app.command()
@on_mesh
def run(
    call: Invocation,
    site: Site,
    relay: OtherRelay = None,
    relay_creds: Annotated[
        Path | None, typer.Option("--relay-creds", help="creds file for the relay")
    ] = None,
    listen: Annotated[
        str | None, typer.Option("--listen", help="HOST:PORT on which the other site connects directly")
    ] = None,
) -> None:
    """Run this end of a link until it is stopped. It resumes where it was.

    Example: meshfold link run bergen
    """
    import asyncio
    import contextlib
    import math
    import signal

    from meshfold.mesh import Node, sites
    from meshfold.mesh.transport import Login

    context = _context(call)
    folder = sites.LinkFolder(context.state_dir, site)
    login = None if relay_creds is None else Login.creds(str(relay_creds))
    folder.read()
    # A second process must end before it connects, or it would count as a clone of the first.
    with folder.lock():
        node = Node(folder.node, context, wait_s=math.inf)

    async def work() -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            async with node:
                say(f"the link to {site} runs; `meshfold link ls` shows its progress")
                await node.run_link(site, relay=relay, login=login, listen=listen)

    asyncio.run(work())
    call.emit({"links": [sites.status(folder)]}, _status_lines)


def _lane(row: LaneRow | LaneVerdict) -> str:
    return f"{row.route} (metadata)" if row.metadata else row.route


def _status_lines(document: dict[str, list[LinkReport]]) -> list[str]:
    lines: list[str] = []
    for link in document["links"]:
        budget = f"; {link.spent_bytes:,} of the budget's {link.budget_bytes:,}" if link.budget_bytes else ""
        lines += [
            f"{link.site}: {link.state}",
            f"  fingerprint {link.fingerprint or 'not known yet'}, ours {link.own_fingerprint}",
            f"  invitation {link.invitation}" + ", blind" * link.blind,
            f"  bytes: {link.sent_bytes:,} sent ({link.repair_bytes:,} repairs), {link.received_bytes:,} received{budget}",
        ]
        lines += [
            f"  {row.direction:<3} {_lane(row)}: {row.delivered:,} delivered, {row.backlog:,} backlog,"
            f" {row.missed + row.skipped:,} missed, lag {row.lag_s:.1f} s"
            + (f"; the space keeps events for only {row.kept_s:,} s" if row.kept_s is not None else "")
            + (f"; {row.refused}" if row.refused else "")
            for row in link.routes
        ]
        if link.sender_behind:
            lines.append(f"  {link.site} reports a backlog that does not arrive in time")
        lines += [f"  refused messages ({reason}): {count:,}" for reason, count in link.rejected.items()]
        lines += [f"  {subject}: {problem}" for subject, problem in link.problems.items()]
        lines += [f"  {link.site} says, {subject}: {text}" for subject, text in link.their_problems.items()]
    return lines or ["no links; `meshfold link invite` creates one"]


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List the links of this machine, with their proven lag, bytes, backlog and gaps.

    Example: meshfold link ls
    """
    from meshfold.mesh.sites import status

    call.emit({"links": [status(folder) for folder in _folders(call, None)]}, _status_lines)


def _verify_lines(document: dict[str, list[LinkVerdict]]) -> list[str]:
    from meshfold.security.identity import utc

    lines: list[str] = []
    for link in document["links"]:
        if not link.routes:
            lines.append(f"{link.site}: no route was carried yet")
        lines += [f"{link.site}: not certain, because {doubt}" for doubt in link.doubts]
        for row in link.routes:
            ours = row.ours
            theirs = row.theirs
            when = f"as of {utc(theirs.received_ms)}" if theirs.received_ms else "no statement yet"
            lines += [
                f"{link.site} {row.direction} {_lane(row)}: {row.result}",
                f"  {row.published:,} published, {row.readable:,} readable",
                f"  here  {ours.digest[:16]} {ours.events:,} events, {row.missed:,} missed",
                f"  there {theirs.digest[:16]} {theirs.events:,} events, {when}",
            ]
            lines += [
                f"  {span.why}: events {span.first} to {span.last} of {span.producer}, run {span.incarnation}"
                for span in row.events
            ]
    return lines or ["no links"]


@app.command()
@on_mesh
def verify(
    call: Invocation, site: Annotated[str | None, typer.Argument(help="default: all sites")] = None
) -> None:
    """Compare the frames here with the digests that the other site signed, and list the events that differ; exit code 1 then.

    Example: meshfold link verify
    """
    from meshfold.mesh import sites

    links = [sites.verify(folder) for folder in _folders(call, site)]
    call.emit({"links": links}, _verify_lines)
    if not links or not all(link.equal for link in links):
        raise typer.Exit(ExitCode.DOES_NOT_HOLD)

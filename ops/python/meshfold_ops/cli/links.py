"""`meshfold link`: link this mesh to other sites. The rules define which routes a link carries."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_core.model.registry import ExitCode
from meshfold_mesh.protocol import links
from meshfold_mesh.protocol.call import NOTHING
from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.options import HealthListen, Invocation, on_mesh
from meshfold_ops.cli.support import parse_duration
from meshfold_ops.lookup.links import LinkListing, list_links

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.node import Node
    from meshfold_mesh.protocol.link_report import ChannelRow, LinkReport
    from meshfold_mesh.sites import LinkFolder
    from meshfold_mesh.sites.report import ChannelVerdict, LinkVerdict

__all__ = ("app",)

TOKEN_BYTES_MAX = 8192
FIRST_NODE = "link-1"

app = typer.Typer(
    no_args_is_help=True, description="Manage links to other sites. Links are declared in rules.toml."
)
Site = Annotated[str, typer.Argument(description="name of the other site")]
Link = Annotated[str, typer.Argument(description="name of the link, as in [links.NAME] in the rules")]
OwnName = Annotated[
    str | None,
    typer.Option("--as", description="name of this site at the other end; default: the name of the mesh"),
]


def _context(call: Invocation) -> Context:
    from meshfold_mesh.member.config.find_mesh import find_mesh

    return find_mesh(call.context, None, call.options())[0]


def _folders(call: Invocation, site: str | None) -> list[LinkFolder]:
    from meshfold_mesh.sites import LinkFolder

    state_dir = _context(call).state_dir
    return LinkFolder.all(state_dir) if site is None else [LinkFolder(state_dir, site)]


@app.command()
@on_mesh
def invite(
    call: Invocation,
    link: Link,
    out: Annotated[Path, typer.Option("--out", description="file to write the token to; keep it secret")],
    uses: Annotated[
        int,
        typer.Option(
            "--uses", ge=1, le=links.SITES_MAX, description="number of sites that can join with the token"
        ),
    ] = 1,
    for_: Annotated[
        str,
        typer.Option(
            "--for", description="how long the token is valid; the sites must connect within this time"
        ),
    ] = "1d",
    name: OwnName = None,
) -> None:
    """Create a token that other sites can use to join a link.

    Each site that joins receives its own identity.

    Example: meshfold link invite ships --uses 50 --for 30d --out ships.token
    """
    from meshfold_mesh.base.files import write_private
    from meshfold_security.identity import utc

    if out.exists():
        raise ConfigError(f"{out} exists", fix="remove it, or choose another file", item="--out")
    request = links.InviteSites(link, name or _context(call).mesh, uses, parse_duration(for_, "--for"))
    created = call.run(lambda node: node.admin.query(links.LINK_INVITE, request))
    write_private(out, f"{created.token}\n".encode())
    lines = [
        f"the token is valid until {utc(created.until_ms)}",
        (
            f"at each other site, add [links.{request.name}] to the rules, and run:"
            f" meshfold link join --token-file {out.name}"
        ),
        "here, run: meshfold link run",
    ]
    call.emit({"link": link, "token_file": str(out), "until_ms": created.until_ms}, lambda _: lines)


@app.command()
@on_mesh
def withdraw(call: Invocation, link: Link) -> None:
    """Revoke all tokens of a link.

    Sites that have already joined stay linked.

    Example: meshfold link withdraw ships
    """
    done = call.run(lambda node: node.admin.query(links.LINK_WITHDRAW, links.WithdrawTokens(link)))
    call.emit(done, lambda _: [f"withdrew {done.tokens} tokens"])


@app.command()
@on_mesh
def join(
    call: Invocation,
    token_file: Annotated[
        Path,
        typer.Option(
            "--token-file", description="token file that `meshfold link invite` created at the other site"
        ),
    ],
    name: OwnName = None,
) -> None:
    """Join the site that created a token.

    That site does not have to be reachable yet. The rules of this mesh must declare a link to it.

    Example: meshfold link join --token-file ships.token --as ship-7
    """
    from meshfold_mesh.base.files import read_named_text

    token = read_named_text(token_file, TOKEN_BYTES_MAX, "--token-file")
    request = links.JoinSite(token, name or _context(call).mesh)
    row = call.run(lambda node: node.admin.query(links.LINK_JOIN, request))
    lines = [
        f"joined {row.site}, whose fingerprint is {row.fingerprint}",
        "delete the token, then run: meshfold link run",
    ]
    call.emit(row, lambda _: lines)


@app.command()
@on_mesh
def rm(call: Invocation, site: Site, yes: Yes = False) -> None:
    """Remove the link to a site, and revoke the token that it joined with.

    Events that were already received from the site are kept, and other sites are not affected.

    Example: meshfold link rm ship-7 --yes
    """
    confirm(
        f"this removes the link to {site}; to link it again, you must run a command at that site", yes=yes
    )
    row = call.run(lambda node: node.admin.query(links.LINK_REMOVE, links.RemoveSite(site)))
    call.emit(row, lambda _: [f"removed {row.site}; the token that admitted it admits no more sites"])


@app.command()
@on_mesh
def run(
    call: Invocation,
    name: Annotated[
        str | None,
        typer.Option("--name", description=f"node name, which must begin with link-; default: {FIRST_NODE}"),
    ] = None,
    health_listen: HealthListen = None,
) -> None:
    """Run all links in the foreground.

    Changes to the rules take effect without a restart. A second process with a different name acts as a
    standby.

    Example: meshfold link run
    """
    import math

    from meshfold_mesh.protocol.site_names import LINK_PREFIX
    from meshfold_ops.cli.node_run import run_in_foreground

    context = _context(call)
    name = name or (FIRST_NODE if context.authority_dir else context.member) or FIRST_NODE
    if not name.startswith(LINK_PREFIX):
        fix = f"run it at a voter, or on a node that has joined as {LINK_PREFIX}NAME"
        raise ConfigError(f"{name} cannot run the links", fix=fix, item="--name")
    options = {"state_dir": str(context.state_dir), "name": name, "health_listen": health_listen}
    run_in_foreground(None, call.options() | options, math.inf, announces=False)


def _channel(row: ChannelRow | ChannelVerdict) -> str:
    return f"{row.route} (metadata)" if row.metadata else row.route


def _listing_lines(listing: LinkListing) -> list[str]:
    width = max((len(row.summary.site) for row in listing.links), default=0)
    lines = [f"this site: fingerprint {listing.fingerprint}; {listing.runner or 'no node'} runs the links"]
    for row in listing.links:
        link = row.summary
        ways = (("out", link.outgoing), ("in", link.incoming))
        traffic = [
            f"{way} {sums.delivered:,} delivered, {sums.backlog:,} backlog, {sums.missed:,} missed"
            for way, sums in ways
            if sums.routes
        ]
        silence = [f"silent for {link.silent_s:,.0f} s"] * (link.state == "offline")
        details = "; ".join(filter(None, (*traffic, *silence, link.reason)))
        lines.append(f"{link.site:<{width}}  {link.state:<7}  {row.fingerprint}  {details}".rstrip())
    return lines + ["no other sites; invite one with `meshfold link invite`"] * (not listing.links)


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List the other sites, with the state of each link.

    Example: meshfold link ls
    """
    call.emit(call.run(list_links), _listing_lines)


def _report_lines(link: LinkReport) -> list[str]:
    from meshfold_security.identity import utc

    budget = f"; {link.spent_bytes:,} of the budget's {link.budget_bytes:,}" if link.budget_bytes else ""
    lines = [
        f"{link.site}: {link.state}" + (f", last heard {utc(link.heard_ms)}" if link.heard_ms else ""),
        f"  fingerprint {link.fingerprint}, ours {link.own_fingerprint}",
        f"  link {link.link}" + ", blind" * link.blind,
        (
            f"  bytes: {link.sent_bytes:,} sent ({link.repair_bytes:,} repairs),"
            f" {link.received_bytes:,} received{budget}"
        ),
    ]
    lines += [
        f"  {row.direction:<3} {_channel(row)}: {row.delivered:,} delivered, {row.backlog:,} backlog,"
        f" {row.missed + row.skipped:,} missed, lag {row.lag_s:.1f} s"
        + (f"; {row.lost:,} purged or lost after their delivery" if row.lost else "")
        + (f"; {row.refused}" if row.refused else "")
        for row in link.routes
    ]
    if link.sender_lagging:
        lines.append(f"  {link.site} reports a backlog that does not arrive in time")
    lines += [f"  rejected messages ({reason}): {count:,}" for reason, count in link.rejected.items()]
    lines += [f"  {subject}: {problem}" for subject, problem in link.problems.items()]
    return lines + [
        f"  at {link.site}, {subject}: {problem}" for subject, problem in link.their_problems.items()
    ]


@app.command()
@on_mesh
def show(call: Invocation, site: Site) -> None:
    """Show a link with all its routes.

    If the link runs on this machine, the command reads its journal directly, which also works while the mesh
    is down.

    Example: meshfold link show ship-7
    """
    from meshfold_mesh.sites import status

    async def fetch(node: Node) -> LinkReport | None:
        runner = (await node.admin.query(links.LINK_SITES, NOTHING)).runner
        return (
            None
            if runner is None
            else await node.admin.query(links.LINK_SHOW, links.SiteQuery(site), node=runner)
        )

    (folder,) = _folders(call, site)
    report = None if folder.exists() and folder.is_running() else call.run(fetch)
    call.emit(report or status(folder), _report_lines)


def _verify_lines(document: dict[str, list[LinkVerdict]]) -> list[str]:
    from meshfold_security.identity import utc

    lines: list[str] = []
    for link in document["links"]:
        if not link.routes:
            lines.append(f"{link.site}: no route was carried yet")
        lines += [f"{link.site}: not certain, because {doubt}" for doubt in link.doubts]
        for row in link.routes:
            ours = row.ours
            theirs = row.theirs
            when = f"as of {utc(theirs.received_ms)}" if theirs.received_ms else "no statement yet"
            readable = "store not checked" if row.readable is None else f"{row.readable:,} readable"
            removed = f"{row.expired:,} expired, {row.lost:,} lost"
            retained = "" if row.retention is None else f"; retained {row.retention.text}"
            lines += [
                f"{link.site} {row.direction} {_channel(row)}: {row.result}",
                f"  {row.published:,} published, {readable}, {removed}{retained}",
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
    call: Invocation,
    site: Annotated[str | None, typer.Argument(description="site to verify; default: all sites")] = None,
) -> None:
    """Compare what was published with what the receiving site can read.

    Run this command on the machine that runs the links. It also verifies the local frames against the digests
    that the other site signed. It exits with 1 if events differ, or are missing and have not expired.

    Example: meshfold link verify
    """
    from meshfold_mesh import sites

    links = [sites.verify(folder) for folder in _folders(call, site)]
    call.emit({"links": links}, _verify_lines)
    if not links or not all(link.equal for link in links):
        raise typer.Exit(ExitCode.DOES_NOT_HOLD)

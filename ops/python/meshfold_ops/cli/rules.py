"""`meshfold rules plan`, `apply` and `export`: manage the rules of a mesh as a file."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.durations import parse_duration
from meshfold_mesh.base.files import as_config_error, read_named_text
from meshfold_mesh.protocol.rules import (
    RULES_APPLY,
    RULES_EXPORT,
    RULES_PLAN,
    RulesPlan,
    RulesQuery,
    RulesText,
)
from meshfold_ops.cli.grants import grant_line
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.rollout import GatewayChange, NodeOutcome, outcome_lines, wait_for_rollout
from meshfold_ops.cli.support import say

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app", "apply", "export", "plan")

app = typer.Typer(no_args_is_help=True, description="Plan, apply and export the rules of the mesh.")

RulesFile = Annotated[Path, typer.Argument(description="path of the rules file")]


class RulesReport(RulesPlan, frozen=True, kw_only=True):
    """The output of `meshfold rules plan` and `apply`."""

    #: a unified diff of the gateway files and the variables
    diff: list[str]
    gateways: list[NodeOutcome]


def _read(path: Path) -> RulesText:
    """Read and validate the files locally, so that errors are reported without a running mesh."""
    from meshfold_actors.files.syntax import parse, syntax_of
    from meshfold_mesh.rules.gateways import FILES_BYTES_MAX
    from meshfold_mesh.rules.parser import RULES_BYTES_MAX, is_blank, parse_rules

    rules = parse_rules(read_named_text(path, RULES_BYTES_MAX, "FILE"), str(path))
    if is_blank(rules.text):
        # A failed `rules export > rules.toml` leaves such a file.
        raise ConfigError(
            f"{path} is empty", fix="to remove all roles and links, write the line [roles]", item=str(path)
        )
    files = {
        name: read_named_text(path.parent / name, FILES_BYTES_MAX, "gateway") for name in rules.gateway_paths
    }
    for name in {role.gateway[0] for role in rules.roles if role.gateway}:
        parse(files[name].encode(), syntax_of(name), str(path.parent / name))
    return RulesText(rules.text, files)


def _describe(plan: RulesReport) -> Iterator[str]:
    for change in plan.changes:
        yield ", ".join([*change.members, *(f"{name} (on joining)" for name in change.future)])
        yield from (f"  + {phrase}" for phrase in change.gains)
        yield from (f"  - {phrase}" for phrase in change.loses)
    yield from plan.diff
    if plan.rotates:
        yield f"new keys for {', '.join(plan.rotates)}"
    if plan.temporary:
        yield "temporary grants, which the rules do not change:"
        yield from (f"  {grant_line(grant)}" for grant in plan.temporary)
    yield from (f"note: {note}" for note in plan.notes)
    if not plan.differs:
        yield f"these rules are in force, as revision {plan.revision}"


@on_mesh
def plan(call: Invocation, file: RulesFile = Path("rules.toml")) -> None:
    """Preview the changes that a rules file would make.

    The plan shows which members would gain or lose permissions, which keys would be rotated, and how the
    gateway files differ. Each online gateway checks its new file. Exits with 1 if one would reject it.

    Example: meshfold rules plan rules.toml
    """
    request = _read(file)

    async def preview(node: Node) -> RulesReport:
        plan = await node.admin.query(RULES_PLAN, request)
        files = GatewayChange(await node.admin.query(RULES_EXPORT, RulesQuery()), request)
        gateways = await files.check(node, plan)
        return RulesReport(**structs.asdict(plan), diff=files.differences(), gateways=gateways)

    def lines(plan: RulesReport) -> list[str]:
        outlook = [f"`meshfold rules apply` would write revision {plan.revision + 1}"] if plan.differs else []
        return [*_describe(plan), *outcome_lines(plan.gateways, is_applied=False), *outlook]

    _finish(call, call.run(preview), lines)


@on_mesh
def apply(
    call: Invocation,
    file: RulesFile = Path("rules.toml"),
    wait: Annotated[str, typer.Option(description="how long to wait for the online gateways")] = "60s",
) -> None:
    """Apply a rules file to the mesh, with the gateway files that it names.

    After `meshfold rules plan`, the command fails if the mesh has changed since the plan. It exits with 1
    if an online gateway rejects its file, or does not confirm it in time. An offline gateway gets its file
    when it returns.

    Example: meshfold rules apply rules.toml
    """
    request = _read(file)
    wait_s = 0.0 if wait in ("0", "0s") else parse_duration(wait, "--wait")

    async def change(node: Node) -> RulesReport:
        node.diagnostics.inspector.require_admin("apply rules")
        files = GatewayChange(await node.admin.query(RULES_EXPORT, RulesQuery()), request)
        plan = await node.admin.query(RULES_APPLY, request)
        gateways: list[NodeOutcome] = []
        if files.by_role:
            say(f"waiting for the gateways to start revision {plan.revision}")
            gateways = await wait_for_rollout(node, wait_s)
        return RulesReport(**structs.asdict(plan), diff=files.differences(), gateways=gateways)

    def lines(plan: RulesReport) -> list[str]:
        applied = [f"applied revision {plan.revision}"] if plan.differs else []
        return [*_describe(plan), *applied, *outcome_lines(plan.gateways, is_applied=True)]

    _finish(call, call.run(change), lines)


def _finish(call: Invocation, report: RulesReport, lines: Callable[[RulesReport], list[str]]) -> None:
    call.emit(report, lines)
    if any(own.outcome in ("rejected", "unconfirmed") for own in report.gateways):
        raise typer.Exit(1)


@on_mesh
def export(
    call: Invocation,
    revision: Annotated[
        int | None,
        typer.Option(
            ge=0, le=2**53, description="earlier revision to print; the 20 previous revisions are kept"
        ),
    ] = None,
    to: Annotated[
        Path | None, typer.Option(description="write rules.toml and its gateway files into this directory")
    ] = None,
) -> None:
    """Print the current rules, or an earlier revision.

    To roll back, apply the exported revision.

    Example: meshfold rules export
    """
    from meshfold_mesh.rules.parser import is_blank, parse_rules

    rules = call.run(lambda node: node.admin.query(RULES_EXPORT, RulesQuery(revision)))
    if is_blank(rules.text):
        rules = structs.replace(rules, text=f"[roles]\n{rules.text}")
    if to is None:
        call.emit(rules, lambda rules: rules.text.splitlines())
        if rules.files:
            say("these rules have gateway files; to export them too, use --to DIRECTORY")
        return
    # The parser accepts no path that leaves the directory.
    files = {name: rules.files.get(name, "") for name in parse_rules(rules.text).gateway_paths}
    files["rules.toml"] = rules.text
    with as_config_error("export the rules"):
        for name, text in files.items():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            (to / name).write_bytes(text.encode())
    call.emit(rules, lambda _: [f"wrote {to / name}" for name in files])

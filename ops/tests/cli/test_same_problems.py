"""The commands, the console and the health pages name the same problems."""

import asyncio

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold.actors import Network, Stop, actor
from meshfold.core import Schema, route
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.report import DiskSpace
from meshfold_mesh.telemetry.metrics import render
from meshfold_mesh.telemetry.readiness import page_of, readiness_checks
from meshfold_ops.cli.mesh_checks import inspect_mesh
from meshfold_ops.cli.problem_checks import problem_checks
from meshfold_ops.cli.status import status_of
from meshfold_ops.cli.top import TopSampler
from meshfold_ops.console.parts import MeshPart
from meshfold_ops.console.poller import MeshPoller

pytestmark = pytest.mark.slow

LEVEL = route("edge", "tank", "level", schema=Schema.int())
#: The beginning of each problem that the test causes. A machine under load may add others.
ERRORS = (
    "edge: the database refuses the login",
    "edge: plant/historian: the actor has stopped: ConnectionError: it is down",
    "edge: the audit log is lost",
    "edge has 1 MiB of disk space left for its state",
)
WARNINGS = (
    "exceptions in observers or operators since the start",
    f"500 events of {LEVEL.text} are waiting in a stream",
)
LEADER_ONLY = Problem(ProblemKind.CONSUMERS, "edge", "bill", "a command is overdue", severity="warning")


@actor
def insert(row: int) -> None:
    raise ConnectionError("it is down")


def named(*lines: str) -> set[str]:
    return {problem for problem in (*ERRORS, *WARNINGS) if any(problem in line for line in lines)}


async def test_everything_names_the_same_problems(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await until(lambda: parts_of(hub).trust.directory.alive(bytes.fromhex(edge.id)))
        assert not named(*(await status_of(operator)).problems)
        edge.bridge.graph.problems.report(
            "database", "the database refuses the login", fix="renew the password"
        )
        parts_of(edge).diagnostics.problems.report("test", "the audit log is lost")
        monkeypatch.setattr(parts_of(edge).reporter, "_disk", lambda: DiskSpace(2**20, 2**30))
        monkeypatch.setattr(
            "meshfold_mesh.node.introspection.mesh_monitor.consumer_findings", lambda *_: [LEADER_ONLY]
        )
        with edge.bridge.graph.stream(LEVEL), Network(edge.bridge.graph, "plant") as net:
            edge.bridge.graph.publish_many(LEVEL, range(500))
            net.add("historian", insert, on_failure=Stop())
            net.start()
            net.publish("historian.row", 1)
            await until(lambda: len(edge.bridge.graph.problems.open()) == 2)

            status, top, doctor, report = await asyncio.gather(
                status_of(operator),
                TopSampler(operator, "rate").sample(),
                inspect_mesh(operator),
                edge.diagnostics.report(),
            )
            async with Scope("console") as scope:
                poller = MeshPoller(operator, scope)

                def has_heard_edge() -> bool:
                    poller.step()
                    part = poller.parts.get("mesh")
                    return isinstance(part, MeshPart) and ERRORS[0] in str(part.problems)

                await until(has_heard_edge)
                console = poller.parts["mesh"]
                assert isinstance(console, MeshPart)

    for shown in (status, top, console):
        assert (named(*shown.problems), named(*shown.warnings)) == (set(ERRORS), set(WARNINGS))
    checks = problem_checks(doctor.problems, doctor.reports, doctor.voters)
    assert named(*(check.detail for check in checks if not check.ok)) == set(ERRORS)
    assert named(*(check.detail for check in checks if check.warn)) == set(WARNINGS)
    assert LEADER_ONLY in doctor.problems
    readiness = readiness_checks(report)
    assert named(page_of("readyz", readiness, verbose=True)[1]) == {*ERRORS, *WARNINGS}
    assert not named(*(check.detail for check in readiness if check.result == "failed"))
    metrics = render([report]).decode()
    for kind, severity, count in (
        ("app", "error", 2),
        ("node", "error", 1),
        ("disk", "error", 1),
        ("failures", "warning", 1),
        ("backlog", "warning", 1),
    ):
        assert f'meshfold_problems{{kind="{kind}",node="edge",severity="{severity}"}} {count}.0' in metrics

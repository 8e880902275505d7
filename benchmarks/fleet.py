"""What fifty idle edges cost their centre: `python -m benchmarks.fleet [EDGES]`.

The centre is this process with its voter, its broker, and `meshfold link run` with the relay that it starts.
The edges share one more process. Each is a whole mesh that joins with the same token and sends events on two
routes. Then only its end of the link goes on. All options are the defaults.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

import meshfold as mf
from benchmarks.reference import ROOT, SYNC_INTERVAL, Result
from benchmarks.release_build import require_release_build
from meshfold.core import SystemClock
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.links import (
    LINK_INVITE,
    LINK_JOIN,
    LINK_PLAN,
    InviteSites,
    JoinSite,
    LinkPlan,
    LinkPlanQuery,
)
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.sites.connection.relay_connection import RelayConnection
from meshfold_mesh.sites.running_end import RunningEnd
from meshfold_mesh.sites.state.folder import LinkFolder, LinkSettings
from meshfold_mesh.sites.state.journal import LinkJournal, open_journal
from meshfold_security.tunnel import LinkKey, Tunnel

__all__ = ("run_fleet",)

WAIT_S = 300
ROUTES = (
    mf.route("sensor/water/level", float, retention="1d"),
    mf.route("sensor/gate/opening", float, retention="1d"),
)
EDGE_RULES = '[links.centre]\nsends = ["sensor/>"]\n'


class Use(NamedTuple):
    """Of some processes together."""

    memory_mb: float
    processor_s: float

    @classmethod
    def of_centre(cls, edges_pid: int = 0) -> Use:
        """Measure this process and those below it, apart from the edges."""
        me = psutil.Process()
        tops = [child for child in me.children() if child.pid != edges_pid]
        processes = [me, *tops, *(child for top in tops for child in top.children(recursive=True))]
        return cls(
            sum(process.memory_info().rss for process in processes) / 1e6,
            sum(sum(process.cpu_times()[:2]) for process in processes),
        )


async def _send(folder: Path, name: str) -> LinkPlan:
    """Run the mesh of an edge until its events have arrived."""
    with LocalMesh(folder / name, name=name, sync_interval=SYNC_INTERVAL) as mesh:
        async with mesh.node("hub"):
            async with mesh.node("operator") as operator:
                await operator.admin.query(RULES_APPLY, RulesText(EDGE_RULES))
                await operator.admin.query(LINK_JOIN, JoinSite((folder / "token").read_text(), name))
            async with mesh.node("link-1") as link, mesh.node("sensor") as sensor:
                running = asyncio.create_task(link.admin.run_links())
                await asyncio.gather(
                    *(sensor.publish(r, 1.0, until="replicated", timeout=WAIT_S) for r in ROUTES)
                )
                running.cancel()
                await asyncio.wait([running])
                return await link.admin.query(LINK_PLAN, LinkPlanQuery())


def _stay_connected(scope: Scope, plan: LinkPlan, journal: LinkJournal) -> RunningEnd:
    """Go on with the end of an edge, without its mesh."""
    (link,) = plan.links
    (site,) = plan.sites
    relay = RelayConnection(scope, site.card, joiner=link.card, on_problem=lambda _: None)
    scope.spawn("connecting", relay.run(site.relay, None, lambda: None))
    return RunningEnd(
        scope,
        HybridClock(SystemClock()),
        relay,
        Tunnel(LinkKey(link.seed), link.card, site.card, joins=True, application=site.application),
        journal,
        LinkSettings.of(link, site).rules,
        may_leave=lambda _: True,
        refusal=lambda _: "",
        on_rpc=lambda _: None,
        on_step=lambda: None,
    )


async def _run_edges(folder: Path, count: int) -> None:
    """Say when all events have arrived, and run until the input ends."""
    ends: list[RunningEnd] = []
    with contextlib.ExitStack() as journals:
        async with Scope("edges") as scope:
            for name in (f"edge-{number}" for number in range(count)):
                plan = await _send(folder, name)
                journal = journals.enter_context(open_journal(LinkFolder(folder / name, "centre").journal))
                ends.append(_stay_connected(scope, plan, journal))
            sys.stdout.write("sent\n")
            sys.stdout.flush()
            await asyncio.to_thread(sys.stdin.read)
            if not all(end.present for end in ends):
                raise RuntimeError("an edge has lost the centre")


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


async def _measure(folder: Path, count: int, seconds: float) -> list[Result]:
    async with contextlib.AsyncExitStack() as stack:
        mesh = stack.enter_context(LocalMesh(folder / "centre", name="centre", sync_interval=SYNC_INTERVAL))
        await stack.enter_async_context(mesh.node("hub"))
        alone = Use.of_centre()
        address = f"127.0.0.1:{_free_port()}"
        rules = f'[links.edges]\nsites = ["edge-*"]\nlisten = "{address}"\nrelay = "nats://{address}"\n'
        async with mesh.node("operator") as operator:
            await operator.admin.query(RULES_APPLY, RulesText(rules))
            invited = await operator.admin.query(LINK_INVITE, InviteSites("edges", "centre", count))
        (folder / "token").write_text(invited.token)
        link = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "meshfold",
            "link",
            "run",
            "--context",
            "centre",
            stderr=subprocess.DEVNULL,
        )
        stack.push_async_callback(link.wait)
        stack.callback(link.terminate)
        command = (sys.executable, "-m", "benchmarks.fleet", str(count), str(folder))
        edges = await asyncio.create_subprocess_exec(
            *command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        stack.callback(lambda: edges.kill() if edges.returncode is None else None)
        if edges.stdout is None or not await edges.stdout.readline():
            raise RuntimeError("the edges have failed")
        await asyncio.sleep(seconds / 2)
        before = Use.of_centre(edges.pid)
        began = time.monotonic()
        await asyncio.sleep(seconds)
        after = Use.of_centre(edges.pid)
        cores = (after.processor_s - before.processor_s) / (time.monotonic() - began)
        await edges.communicate(b"end")
        if edges.returncode:
            raise RuntimeError("the edges have failed")
    return [
        Result.at_most(
            f"{count} idle edges: more memory at the centre", "MB", [after.memory_mb - alone.memory_mb], 300
        ),
        Result.at_most(f"{count} idle edges: the whole centre", "% of a core", [100 * cores], 10),
    ]


def run_fleet(*, quick: bool, edges: int = 50) -> list[Result]:
    """Return the measurements. With `quick` there are two edges."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["MESHFOLD_CONTEXTS"] = str(Path(folder, "contexts"))
        return asyncio.run(_measure(Path(folder), 2 if quick else edges, 2 if quick else 60))


if __name__ == "__main__":
    require_release_build()
    match sys.argv[1:]:
        case [count, folder]:
            asyncio.run(_run_edges(Path(folder), int(count)))
        case counts:
            for result in run_fleet(quick=False, edges=int(counts[0]) if counts else 50):
                sys.stdout.write(f"{result.case}: {result.value:.1f} {result.unit}\n")

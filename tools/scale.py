"""Measures what idle nodes cost, as the mesh grows. Linux only.

    python -m tools.scale real 100              a process for each node, and a nats-server
    python -m tools.scale real 3 --routes 1000  the first node shares routes, and the second reads them
    python -m tools.scale simulated 1000        whole nodes in the simulation of `meshfold.testing`

One of the nodes is the voter. The result is one line of JSON.
"""

import argparse
import contextlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.node.local_mesh import LocalMesh

NODE = """
import sys
from meshfold.core import Schema, route
from meshfold.mesh import Node

name, context, routes = sys.argv[1:]
with Node.open(name, context=context) as node:
    use = {"n1": node.bridge.share, "n2": node.bridge.read}.get(name)
    bridges = [use(route("n1", "idle", f"r{n}", schema=Schema.int()))
        for n in range(int(routes) if use else 0)]
    for bridge in bridges:
        bridge.ready(120).result()
        if name == "n1":
            node.bridge.graph.publish(bridge.route, 1)
    for _ in sys.stdin:
        print(sum(member.alive for member in node.diagnostics.members()), flush=True)
"""
#: Seconds between the start of the last node and the measurement.
SETTLE_S = 3.0


def _cpu_s(pid: int) -> float:
    """CPU time of a process, from its clock, as `clock_getcpuclockid` names it."""
    return time.clock_gettime(~pid << 3 | 2)


def _field(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


def _alive(node: subprocess.Popen[bytes]) -> int:
    """Wait until a node runs, and return how many members it hears."""
    assert node.stdin is not None
    assert node.stdout is not None
    node.stdin.write(b"\n")
    return int(node.stdout.readline())


def real(mesh: LocalMesh, count: int, routes: int, seconds: float) -> dict[str, float]:
    """Measure processes. Traffic is everything that the server writes."""
    assert mesh.context is not None
    assert mesh.server is not None
    with contextlib.ExitStack() as stack:
        nodes: list[subprocess.Popen[bytes]] = []
        for number in range(count):
            command = [
                sys.executable,
                "-c",
                NODE,
                f"n{number}" if number else "hub",
                str(mesh.context.path),
                str(routes),
            ]
            nodes.append(
                stack.enter_context(
                    subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                )
            )
            stack.callback(nodes[-1].kill)
            _alive(nodes[-1])
            sys.stderr.write(f"\r{number + 1} of {count} nodes" if sys.stderr.isatty() else "")
        time.sleep(SETTLE_S)
        server = mesh.server.pid
        pids = [node.pid for node in nodes]
        before = {pid: _cpu_s(pid) for pid in (*pids, server)}
        written = _field(server, "io", "wchar")
        time.sleep(seconds)
        *cores, server_cores = ((_cpu_s(pid) - cpu_s) / seconds for pid, cpu_s in before.items())
        return {
            "bytes_per_node_s": (_field(server, "io", "wchar") - written) / seconds / count,
            "alive": _alive(nodes[0]) + 1,
            "cores": sum(cores),
            "voter_cores": cores[0],
            "first_node_cores": cores[1],
            "second_node_cores": sum(cores[2:3]),
            "last_node_cores": cores[-1],
            "server_cores": server_cores,
            "pss_mib": sum(_field(pid, "smaps_rollup", "Pss:") for pid in pids) / 1024 / count,
        }


async def simulated(mesh: SimulatedMesh, count: int, seconds: float) -> dict[str, float]:
    """Run so many nodes for a simulated time.

    Return the bytes of the messages that they get in each second.
    """
    hub = mesh.node("hub")
    assert hub is not None
    first, second, *more = (f"n{number}" for number in range(1, count))
    nodes = [hub, *await mesh.start(first, second, *more)]
    await mesh.advance(5)

    async def rejected() -> int:
        reports = [await node.diagnostics.report() for node in nodes]
        return sum(sum(report.rejected.values()) for report in reports)

    # A voter turns away some of many nodes that join at once. They try again.
    rejected_at_start = await rejected()
    before = [node.diagnostics.transport.counters()["bytes_received"] for node in nodes]
    await mesh.advance(seconds)
    received = [
        node.diagnostics.transport.counters()["bytes_received"] - earlier
        for node, earlier in zip(nodes, before, strict=True)
    ]
    return {
        "bytes_per_node_s": sum(received) / seconds / count,
        "voter_bytes_s": received[0] / seconds,
        "alive": sum(member.alive for member in hub.diagnostics.members() if member.name != hub.name) + 1,
        "hear_the_voter": sum(
            any(member.name == hub.name for member in node.diagnostics.members()) for node in nodes[1:]
        ),
        "rejected": await rejected() - rejected_at_start,
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kind", choices=("real", "simulated"))
    parser.add_argument("nodes", type=int)
    parser.add_argument("--routes", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=60.0)
    args = parser.parse_args()
    if args.kind == "simulated":
        # Each node has a few files open.
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        metrics = simulate(lambda mesh: simulated(mesh, args.nodes, args.seconds))
    else:
        with tempfile.TemporaryDirectory() as folder:
            os.environ["MESHFOLD_CONTEXTS"] = folder
            with LocalMesh(Path(folder) / "mesh") as mesh:
                metrics = real(mesh, args.nodes, args.routes, args.seconds)
    sys.stdout.write(
        json.dumps({"nodes": args.nodes} | {key: round(metric, 4) for key, metric in metrics.items()}) + "\n"
    )


if __name__ == "__main__":
    main()

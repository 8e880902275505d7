"""Sites in network namespaces replicate to each other over a bad network. Prints one JSON line for each site.

unshare -rn python integration/sites_soak.py --sites 3 --seconds 600 --rate 1000

Each site is a process with its own namespace and server. The relay is in this namespace. Packets pass through
this process, which delays them and loses 1 %. One site is cut off and returns with another address. The relay
is killed, and a client of it repeats and changes messages.
"""

import argparse
import asyncio
import contextlib
import fcntl
import json
import os
import random
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from meshfold.core import Event, Schema, route
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold_mesh import sites
from meshfold_mesh.base.files import write_private
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.links import LINK_INVITE, LINK_JOIN, InviteSites, JoinSite
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.transport.broker.server import find_server, guarded
from meshfold_mesh.transport.connect import connect_within

COUNTS = route("edge", "line", "counts", schema=Schema.int(), retention="7d")
RELAY_HOST = "10.78.100.1"
RELAY = f"nats://{RELAY_HOST}:4222"
DELAY_S = 0.04
LOSS = 0.01
WAIT_S = 240
#: Seconds between two checks of a condition, and between two bursts of events.
POLL_S = 0.5
BURST_S = 0.01
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - it depends on other processes
            await asyncio.sleep(POLL_S)


async def meet(args: argparse.Namespace, step: str) -> None:
    """Wait until all sites and the network have come to a step."""
    (args.folder / f"{step}-{args.site}").touch()
    await until(lambda: len(list(args.folder.glob(f"{step}-*"))) > args.sites)


async def create_links(args: argparse.Namespace, mesh: LocalMesh, others: list[str]) -> None:
    """Invite the sites with a later name, and join the others."""
    tables = (f'[links.{other}]\nrelay = "{RELAY}"\nsends = ["{COUNTS.text}"]\n' for other in others)
    async with mesh.node("operator") as operator:
        await operator.admin.query(RULES_APPLY, RulesText("".join(tables)))
        for other in others:
            token = args.folder / "-".join(sorted((mesh.name, other)))
            if mesh.name < other:
                made = await operator.admin.query(LINK_INVITE, InviteSites(other, mesh.name))
                write_private(token, made.token.encode())
            else:
                await until(token.exists)
                await operator.admin.query(LINK_JOIN, JoinSite(token.read_text(), mesh.name))


async def publish(args: argparse.Namespace, node: Node) -> None:
    """Publish consecutive numbers at the rate."""
    clock = asyncio.get_running_loop().time
    began = clock()
    for number in range(args.rate * args.seconds):
        if number > (clock() - began) * args.rate:
            await asyncio.sleep(BURST_S)
        node.bridge.graph.publish(COUNTS, number)


async def run_site(args: argparse.Namespace) -> None:
    """Run one site, and check what it got."""
    others = [f"s{number}" for number in range(args.sites) if number != args.site]
    for step in ("started", "wired"):
        await meet(args, step)
    async with contextlib.AsyncExitStack() as stack:
        mesh = stack.enter_context(LocalMesh(args.folder / f"s{args.site}", name=f"s{args.site}"))
        await stack.enter_async_context(mesh.node("hub"))
        await create_links(args, mesh, others)
        edge, reader, end = [
            await stack.enter_async_context(mesh.node(name)) for name in ("edge", "reader", "link-1")
        ]
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        got = dict[object, list[int]]()

        def note(event: Event[int]) -> None:
            got.setdefault(event.producer, []).append(event.value)

        reader.bridge.graph.observe(COUNTS.at_site("*"), note)
        reader.bridge.read(COUNTS.at_site("*"))
        stack.callback(tasks.create_task(end.admin.run_links()).cancel)
        await edge.bridge.share(COUNTS).ready(WAIT_S)
        await meet(args, "ready")
        await publish(args, edge)
        total = args.rate * args.seconds
        await until(lambda: sum(map(len, got.values())) >= total * len(others))
        folders = sites.LinkFolder.all(mesh.state_dir)
        await meet(args, "arrived")
        await until(lambda: all(sites.verify(folder).equal for folder in folders))
        links = [sites.status(folder) for folder in folders]
        flow = await reader.admin.query(ROWS, RowsQuery(ACCOUNTING), node="reader", timeout=WAIT_S)
        await meet(args, "verified")
    sent, frames, repairs = (
        sum(getattr(link, f"{key}_bytes") for link in links) for key in ("sent", "frame", "repair")
    )
    result = {
        "site": mesh.name,
        "complete_and_in_order": list(got.values()) == [list(range(total))] * len(others),
        "unexplained": sum(abs(row.unexplained) for row in flow.flow),
        "frame_bytes": frames,
        "ratio": round((sent - repairs) / frames, 3),
        "repair_bytes": repairs,
        "refills": sum(one["refills"] for one in links),
        "refused_messages": sum(sum(one["rejected"].values()) for one in links),
    }
    sys.stdout.write(json.dumps(result) + "\n")
    assert result["complete_and_in_order"] and not result["unexplained"] and sent - repairs < 1.1 * frames


def ip(*commands: str, pid: int | None = None) -> None:
    """Run commands of `ip`, here or in the namespace of a process."""
    enter = [] if pid is None else ["nsenter", "-n", "-t", str(pid)]
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Cable:
    """Two TUN devices, between which packets are delayed and lost."""

    def __init__(self, number: int, pid: int) -> None:
        self.loss = LOSS
        self._number = number
        self._pid = pid
        self._rng = random.Random(number)
        ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
        for end, other, name in zip(ends, ends[::-1], (f"site{number}", "wan"), strict=True):
            fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
            asyncio.get_running_loop().add_reader(end, self._carry, end, other)
        ip(
            f"link set wan netns {pid}",
            f"addr add 10.78.{number}.1/24 dev site{number}",
            f"link set site{number} up",
        )
        ip("link set lo up", "link set wan up", pid=pid)
        self.set_address(2)

    def set_address(self, host: int) -> None:
        """Give the site another address. Its connections are not told."""
        ip("addr flush dev wan", pid=self._pid)
        ip(f"addr add 10.78.{self._number}.{host}/24 dev wan", "route replace default dev wan", pid=self._pid)

    def _carry(self, source: int, sink: int) -> None:
        loop = asyncio.get_running_loop()
        try:
            packet = os.read(source, 65_536)
        except OSError:
            loop.remove_reader(source)
            return
        if self._rng.random() >= self.loss:
            loop.call_later(DELAY_S, self._deliver, sink, packet)

    def _deliver(self, sink: int, packet: bytes) -> None:
        with contextlib.suppress(OSError):
            os.write(sink, packet)


def meddle(client: NatsTransport, rng: random.Random, message: Message) -> None:
    """Repeat some messages, half of them changed."""
    if rng.random() < 0.1:
        data = bytearray(message.data)
        data[rng.randrange(len(data))] ^= rng.randrange(2)
        client.send(message.subject, bytes(data))


async def run_network(args: argparse.Namespace, stack: contextlib.ExitStack) -> list[subprocess.Popen[bytes]]:
    """Start the relay and the sites, cause the faults, and return the sites when they have finished."""

    def start(*command: str) -> subprocess.Popen[bytes]:
        process = stack.enter_context(subprocess.Popen(guarded(*command)))
        stack.callback(process.kill)
        return process

    ip("link set lo up", f"addr add {RELAY_HOST}/32 dev lo")
    start_relay = partial(start, find_server(), "-a", RELAY_HOST, "-l", str(args.folder / "relay.log"))
    command = ("/usr/bin/env", "unshare", "-n", sys.executable, *sys.argv, "--folder", str(args.folder))
    relay = start_relay()
    workers = [start(*command, "--site", str(number)) for number in range(args.sites)]
    await meet(args, "started")
    cables = [Cable(number, worker.pid) for number, worker in enumerate(workers)]
    client = NatsTransport(RELAY, name="attacker", inbox_prefix="attacker")
    await connect_within(client, "attacker", WAIT_S)
    await client.subscribe("mflink.>", partial(meddle, client, random.Random(0)))
    for step in ("wired", "ready"):
        await meet(args, step)
    await asyncio.sleep(args.seconds * 0.25)
    relay.kill()
    await asyncio.sleep(args.seconds * 0.05)
    relay.wait()
    start_relay()
    await asyncio.sleep(args.seconds * 0.3)
    cables[0].loss = 1.0
    await asyncio.sleep(args.seconds * 0.1)
    cables[0].set_address(3)
    cables[0].loss = LOSS
    await asyncio.sleep(args.seconds * 0.3)
    for step in ("arrived", "verified"):
        await meet(args, step)
    await client.close()
    await until(lambda: all(worker.poll() is not None for worker in workers))
    return workers


def main() -> int:
    """Run the network, or one site of it."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("sites", 2), ("seconds", 20), ("rate", 1000), ("site", None)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--folder", type=Path)
    args = parser.parse_args()
    if args.site is not None:
        asyncio.run(run_site(args))
        return 0
    if subprocess.check_output(["ip", "-o", "addr"]):
        parser.error("run it in a new network namespace: unshare -rn")
    with contextlib.ExitStack() as stack:
        args.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["MESHFOLD_CONTEXTS"] = str(args.folder / "contexts")
        return any(worker.returncode for worker in asyncio.run(run_network(args, stack)))


if __name__ == "__main__":
    sys.exit(main())

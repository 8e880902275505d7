"""`SimulatedMesh`: what a test holds. It starts nodes, moves the time, and causes faults."""

from __future__ import annotations

import asyncio
import json
import random
import shlex
import shutil
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal, TypeVar, overload

import msgspec

from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.runner import App
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_ops.cli.status import Status
from meshfold_security.policy_record import GRACE_MS
from meshfold_testing.broker import BrokerStore
from meshfold_testing.commands import CommandFailed, CommandResult, run_on
from meshfold_testing.durations import Duration, seconds_of
from meshfold_testing.faults import Fault
from meshfold_testing.machine.scheduler import START_NS, Machine, nanoseconds
from meshfold_testing.programs import BrokerProgram, NodeProgram, Program
from meshfold_testing.simulation import Simulation
from meshfold_testing.skipping import skip
from meshfold_testing.timeline import Timeline, TimelineEntry

__all__ = ("SimulatedMesh",)

T = TypeVar("T")

#: A node, or the name of a node, or `broker`, or `relay`.
Who = Node | str
#: A name, an app, or a name and an app.
Member = str | App | tuple[str, App]

#: Seconds between two looks of `until`.
POLL_S: Final = 0.02
#: Seconds that a start may take, and that apps then get to share and read their routes.
START_S: Final = 120.0
SETTLE_S: Final = 1.0
#: Seconds between SIGTERM and SIGKILL, as in systemd.
STOP_S: Final = 90.0
#: The node that `link` starts at each site.
LINK_NODE = "link-1"


class SimulatedMesh:
    """A mesh whose network, broker, clocks, disks and randomness are simulated.

    All else is what runs in production.

    The broker, each voter and each node has a machine of its own. Simulated time passes only while the test
    waits, and then as fast as the processor allows. The test may call the nodes. What is to end with a node
    belongs in its app.

    Unless it was created with `rules`, the mesh is open:
    every node may read everything and lead every election.

    Methods take a node as its `Node` or as its name. The names `broker` and `relay` stand for those servers.
    A duration is a number of seconds, a `timedelta`, or a text such as `200ms`, `31s` or `20d`. All methods
    raise `WiringError` for an unknown name, and `ConfigError` for an invalid duration.
    """

    def __init__(self, simulation: Simulation, name: str, sites: list[SimulatedMesh]) -> None:
        #: the name of the mesh; that of the first is `local`
        self.name = name
        #: the seed of the simulation
        self.seed = simulation.world.seed
        #: random numbers from that seed, for the test
        self.random = random.Random(f"{self.seed} {name}")
        #: what has happened at all sites
        self.timeline: Timeline = simulation.timeline
        #: the key file of the root key, for commands that take `--key-file`
        self.root_key: Path = simulation.folder / name / "root.key"
        self._simulation = simulation
        self._suffix = f".{name}" if sites else ""
        self._sites = sites
        self._programs: dict[str, Program] = {}
        self._operator = self._add_machine("operator")
        self._first_voter = ""
        self._grace_ms = GRACE_MS
        #: the text that was applied last, and by their headers the tables that `link` has added
        self._rules = ""
        self._links: dict[str, str] = {}
        sites.append(self)

    @classmethod
    async def create(
        cls,
        simulation: Simulation,
        name: str,
        voters: Sequence[str],
        grace: Duration | None,
        rules: str | Path | None,
        sites: list[SimulatedMesh] | None = None,
    ) -> SimulatedMesh:
        """Create a mesh as `meshfold init` does, and start it.

        Tests get theirs from the fixture, `simulate` or `add_site`.
        """
        mesh = cls(simulation, name, sites or [])
        await mesh._init(voters, None if grace is None else check_grace(seconds_of(grace)), rules)
        return mesh

    async def _init(self, voters: Sequence[str], grace_ms: int | None, rules: str | Path | None) -> None:
        self.root_key.parent.mkdir()
        server = self._add_machine("broker")
        self._first_voter = voters[0] if voters else ""
        self._grace_ms = grace_ms or GRACE_MS
        made = init_mesh(
            self._home,
            RootLock.new_file(self.root_key),
            mesh=self.name,
            voters=voters,
            url=BrokerProgram.url_of(server),
            grace_ms=grace_ms,
            is_open=rules is None,
        )
        for folder in made.voter_folders:
            folder.rename(self._home.with_name(folder.name))
        accounts = AuthorityFolder.open(self._home / "authority").accounts
        self._programs["broker"] = BrokerProgram(server, self.timeline, accounts)
        programs = [self._programs["broker"], *map(self._add_node, voters)]
        await self._start(programs, settle_s=0)
        if rules is not None:
            await self.apply(rules)

    @property
    def _home(self) -> Path:
        """The folder in which the mesh was made."""
        return self.root_key.with_name(self._first_voter)

    def _add_machine(self, name: str) -> Machine:
        if name + self._suffix in self._simulation.network.machines:
            raise WiringError(f"the name {name} is taken", fix="choose another", item=name)
        return self._simulation.add_machine(name + self._suffix)

    def _add_node(self, name: str, folder: Path | None = None) -> NodeProgram:
        program = NodeProgram(
            self._add_machine(name), self.timeline, name, folder or self._home.with_name(name)
        )
        self._programs[name] = program
        return program

    def _program(self, who: Who) -> Program:
        self._simulation.check_inside()
        if isinstance(who, str) and who in self._programs:
            return self._programs[who]
        for program in self._all_programs():
            if isinstance(program, NodeProgram) and who in program.nodes:
                return program
        name = who if isinstance(who, str) else who.name
        raise WiringError(
            f"the simulated mesh {self.name} has no {name}",
            fix=f"it has {', '.join(self._programs)}",
            item=name,
        )

    def _node_program(self, who: Who) -> NodeProgram:
        program = self._program(who)
        if not isinstance(program, NodeProgram):
            raise WiringError(f"{who} is not a node", item=str(who))
        return program

    def _all_programs(self) -> list[Program]:
        return [program for site in self._sites for program in site._programs.values()]

    # Nodes

    @overload
    async def start(self, member: Member, /) -> Node: ...
    @overload
    async def start(self, first: Member, second: Member, /, *more: Member) -> tuple[Node, ...]: ...
    async def start(self, *members: Member) -> Node | tuple[Node, ...]:
        """Start nodes, each on its own machine. Return one `Node`, or a tuple of them in the same order.

        A new node joins with a token, and gets what the rules give it. This returns one simulated second
        after the last app was called, so that the apps have shared and read their routes.

        :param members: each is a name, an `async def app(node, stop)`, or both as a tuple. An app alone
            gives its name to the node: `tracker_app` runs on `tracker`. A name alone runs the app that the
            node had last, or none
        :raises WiringError: if one of them runs already
        :raises CommandFailed: if a name is not valid
        :raises TimeoutError: if one has not started after two minutes, as when it cannot reach the broker
        :raises Exception: what has ended a node or its app meanwhile
        """
        self._simulation.check_inside()
        programs = [await self._prepare(*_name_and_app(member)) for member in members]
        await self._start(programs, SETTLE_S)
        nodes = tuple(program.nodes[-1] for program in programs)
        return nodes[0] if len(nodes) == 1 else nodes

    async def _prepare(self, name: str, app: App | None) -> NodeProgram:
        if name not in self._programs:
            invited = await self._command(["invite", name, "--json"], check=True)
            self._add_node(name).token = invited.json["token"]
        program = self._node_program(name)
        _check_stopped(program)
        program.app = app or program.app
        return program

    async def _start(self, programs: Sequence[Program], settle_s: float) -> None:
        def has_ended(program: Program) -> bool:
            return program.error is not None or not program.is_running

        def are_decided() -> bool:
            return any(map(has_ended, programs)) or all(program.has_started for program in programs)

        try:
            for program in programs:
                _check_stopped(program)
                program.is_awaited = True
                program.launch()
            if not await self._wait_for(are_decided, START_S):
                late = ", ".join(program.machine.name for program in programs if not program.has_started)
                raise TimeoutError(f"{late} did not start within {START_S:g} simulated seconds")
            await asyncio.sleep(settle_s)
        finally:
            for program in programs:
                program.is_awaited = False
        errors = [(program.machine.name, program.error) for program in programs if program.error is not None]
        for name, error in errors[1:]:
            self.timeline.add_failure(name, f"has ended with {error!r}")
        if errors:
            raise errors[0][1]

    def launch(self, who: Who, app: App | None = None) -> None:
        """Start a node again, or the broker, without waiting.

        Use it for a start that may not succeed, as during a cut.

        :param app: another app, or another version of it
        :raises WiringError: if it runs already
        """
        program = self._program(who)
        _check_stopped(program)
        if app is not None:
            self._node_program(who).app = app
        program.launch()

    async def stop(self, who: Who) -> None:
        """Send SIGTERM, which sets the `stop` of an app, and wait for the end.

        After 90 s the process is killed, as by systemd.
        """
        process = self._program(who).process
        if process is not None and process.is_alive:
            self.timeline.add(process.machine.name, "gets SIGTERM")
            process.terminate()
            if not await self._wait_for(lambda: not process.is_alive, STOP_S):
                self.timeline.add(
                    process.machine.name, f"is killed, because it has not ended in {STOP_S:g} s"
                )
                process.kill()

    def kill(self, who: Who) -> None:
        """Send SIGKILL: no more of its code runs, and its connections close.

        What it has written to its disk stays.
        """
        process = self._program(who).process
        if process is not None and process.is_alive:
            self.timeline.add("fault", f"{process.machine.name} is killed")
            process.kill()

    @overload
    async def restart(self, who: Literal["broker", "relay"]) -> None: ...  # type: ignore[overload-overlap]
    @overload
    async def restart(self, who: Who, app: App | None = None) -> Node: ...
    async def restart(self, who: Who, app: App | None = None) -> Node | None:
        """Stop a node if it runs, start it from the same folder, and return its new `Node`.

        Raises as `start`.

        :param app: another app, or another version of it
        """
        program = self._program(who)
        await self.stop(who)
        if app is not None:
            self._node_program(who).app = app
        await self._start([program], SETTLE_S)
        return program.nodes[-1] if isinstance(program, NodeProgram) else None

    def node(self, who: Who) -> Node | None:
        """Return the `Node` of the process that runs now.

        None if there is none, or it has not finished starting.
        """
        return self._node_program(who).node

    def is_running(self, who: Who) -> bool:
        """Return whether it has a process. Nothing restarts one that has ended."""
        return self._program(who).is_running

    def exit_error(self, who: Who) -> BaseException | None:
        """Return the exception that has ended its newest process, if any."""
        return self._program(who).error

    def folder(self, who: Who) -> Path:
        """Return the state folder of a node.

        Copy it while the node is stopped, to make an image or to restore one.
        """
        return self._node_program(who).folder

    def clone(self, who: Who, machine: str) -> None:
        """Copy the folder of a stopped node to a new machine, with the same app.

        Both are the same member of the mesh.

        :param machine: the name by which `start`, `launch` and the faults know the copy
        :raises WiringError: if the node runs, or the name is taken
        """
        original = self._node_program(who)
        _check_stopped(original)
        copy = self._add_node(machine)
        copy.name = original.name
        copy.app = original.app
        shutil.copytree(original.folder, copy.folder)

    def add_replicas(self, who: Who, *machines: str) -> None:
        """Add processes that open a stopped node with `replicas=True`.

        They share its folder, and have its app.

        :param machines: the names by which `start`, `kill` and the faults know them
        :raises WiringError: if the node runs, or a name is taken
        """
        member = self._node_program(who)
        _check_stopped(member)
        for machine in machines:
            replica = self._add_node(machine, member.folder)
            replica.name = member.name
            replica.app = member.app
            replica.is_replica = True

    # Time

    @property
    def elapsed_s(self) -> float:
        """Simulated seconds since the start, which is midnight UTC on 1 January 2030."""
        return (self._simulation.scheduler.now_ns - START_NS) / 1e9

    async def advance(self, duration: Duration) -> None:
        """Move every clock, and run everything that is due, in order.

        For hours and days, `skip` is much faster.
        """
        self._simulation.check_inside()
        await asyncio.sleep(seconds_of(duration))

    async def skip(self, duration: Duration) -> None:
        """Step over a long quiet time.

        Renewals, rotations and expiries happen in their order, and heartbeats are left out.

        All clocks jump by eight hours, and the mesh lives for a moment after each jump. With a longer `grace`
        the jumps are longer, up to three days. A timer that is due fires once, at the end of the jump, so a
        loop that publishes each second publishes three times a day. Leases end, and are won again. The last
        15 s pass as in `advance`.
        """
        self._simulation.check_inside()
        seconds = seconds_of(duration)
        self.timeline.add("test", f"skips {duration}")
        await skip(self._simulation, seconds, min(site._grace_ms for site in self._sites))

    async def until(self, condition: Callable[[], T | None], within: Duration = 60) -> T:
        """Advance until a function returns something true, and return that.

        It is called every 20 simulated ms.

        :raises TimeoutError: if it has not within this time
        """
        self._simulation.check_inside()
        result = await self._wait_for(condition, seconds_of(within))
        if not result:
            raise TimeoutError(
                f"the condition is still {result!r} after {seconds_of(within):g} simulated seconds"
            )
        return result

    async def _wait_for(self, condition: Callable[[], T], seconds: float) -> T:
        end_s = self.elapsed_s + seconds
        while not (result := condition()) and self.elapsed_s < end_s:  # noqa: ASYNC110 - it is any function
            await asyncio.sleep(min(POLL_S, end_s - self.elapsed_s))
        return result

    # Faults

    def disconnect(self, *who: Who, direction: Literal["both", "in", "out"] = "both") -> Fault:
        """Pull the network cable of machines.

        Nobody is told: bytes wait, until the cut ends or a timeout closes the connection.

        :param direction: `out` stops only what they send, and `in` only what they receive
        """
        check_choice("direction", direction, ("both", "in", "out"))
        machines = [self._program(name).machine for name in who]
        if not machines:
            raise WiringError(
                "disconnect needs a node", fix='name one, or "broker" to cut off all', item="who"
            )
        directions = ("in", "out") if direction == "both" else (direction,)
        text = f"{', '.join(machine.name for machine in machines)} cut off ({direction})"
        return self._fault(
            text, [(machine.blocked_directions, way) for machine in machines for way in directions]
        )

    def delay(self, who: Who, duration: Duration) -> Fault:
        """Make everything that a machine sends, and everything that it receives, take so much longer."""
        machine = self._program(who).machine
        seconds = seconds_of(duration)
        return self._fault(
            f"{machine.name} delayed by {seconds:g} s", [(machine.delays, nanoseconds(seconds))]
        )

    def bandwidth(self, who: Who, bytes_per_s: float) -> Fault:
        """Limit the line of a machine, in each direction.

        What is sent meanwhile keeps its place in the line's queue.
        """
        machine = self._program(who).machine
        if not bytes_per_s > 0:
            raise ConfigError(
                f"{bytes_per_s} bytes per second",
                fix="use `disconnect` to stop all traffic",
                item="bytes_per_s",
            )
        return self._fault(
            f"{machine.name} limited to {bytes_per_s:g} B/s", [(machine.bandwidths, bytes_per_s)]
        )

    def pause(self, who: Who) -> Fault:
        """Stop a process as SIGSTOP does. Its clocks go on, and its connections stay open.

        :raises WiringError: if it does not run
        """
        program = self._program(who)
        if program.process is None or not program.is_running:
            raise WiringError(f"{program.machine.name} does not run", item="who")
        program.process.pause()
        return Fault(self.timeline, f"{program.machine.name} paused", program.process.resume)

    def fill_disk(self, who: Who) -> Fault:
        """Fill the disk of a machine: `os.write`, `os.fsync`,
        and changes by SQLite connections that were opened there fail.

        A broker that has met a full disk stores nothing more until it is restarted, as the real one.
        """
        machine = self._program(who).machine
        return self._fault(f"the disk of {machine.name} is full", [(machine.disk_full_faults, object())])

    def set_clock(self, who: Who, time: Duration | datetime) -> Fault:
        """Set the wall clock of a machine wrong.

        It keeps running, also over restarts. The monotonic clock does not change.

        :param time: how far it is moved, such as `+1h`, `-2d` or `-30.0`, or the time that it shows now
        """
        machine = self._program(who).machine
        if isinstance(time, datetime):
            ahead_s = time.timestamp() - machine.wall_ns() / 1e9
        elif isinstance(time, str):
            ahead_s = -seconds_of(time[1:]) if time.startswith("-") else seconds_of(time.removeprefix("+"))
        else:
            ahead_s = time if isinstance(time, int | float) else time.total_seconds()
        text = f"the clock of {machine.name} is off by {ahead_s:+g} s"
        return self._fault(text, [(machine.clock_errors, round(ahead_s * 1e9))])

    def _fault(self, text: str, additions: Sequence[tuple[list[Any], object]]) -> Fault:
        """Return a fault that consists of entries in the lists of machines."""

        def undo() -> None:
            for entries, entry in additions:
                entries.remove(entry)
            self._on_faults_changed()

        for entries, entry in additions:
            entries.append(entry)
        self._on_faults_changed()
        return Fault(self.timeline, text, undo)

    def _on_faults_changed(self) -> None:
        self._simulation.network.reconnect()
        for program in self._all_programs():
            if isinstance(program, BrokerProgram):
                program.store.full = bool(program.machine.disk_full_faults)

    def cut_power(self, *who: Who, unsynced: Duration = 0) -> None:
        """Kill processes at the same moment, as a power failure of their host does.

        Start them again with `launch` or `start`.

        The folders of nodes keep what was written.

        :param unsynced: the broker loses the messages that it has stored within this time, as a server with
            that `sync_interval` can
        """
        programs = [self._program(name) for name in who]
        unsynced_ns = nanoseconds(seconds_of(unsynced))
        for name in who:
            self.kill(name)
        for program in programs:
            if isinstance(program, BrokerProgram) and unsynced_ns:
                self.timeline.add("fault", f"{program.machine.name} loses its last {unsynced_ns / 1e9:g} s")
                for stream in program.store.streams.values():
                    stream.truncate(program.machine.wall_ns() - unsynced_ns)

    def wipe_broker(self) -> None:
        """Kill the broker, and start it again with an empty disk. Every stored event is gone from it."""
        program = self._program("broker")
        assert isinstance(program, BrokerProgram)
        self.kill("broker")
        self.timeline.add("fault", f"the disk of {program.machine.name} is wiped")
        program.store = BrokerStore()
        self._on_faults_changed()
        program.launch()

    # Operating

    async def command(self, line: str, *, check: bool = True) -> CommandResult:
        """Run a `meshfold` command as the operator of this mesh, such as `node retire truck-7` or
        `audit flow --json`.

        It runs in the first voter's folder, on a machine that has no faults.

        :param check: whether another exit code than 0 is an error
        :raises CommandFailed: if it is one
        """
        self._simulation.check_inside()
        self.timeline.add(self._operator.name, f"meshfold {line}")
        return await self._command(shlex.split(line), check=check)

    async def _command(self, words: Sequence[str], *, check: bool) -> CommandResult:
        result = await run_on(self._operator, words, self._home / "context.json")
        if check and result.code:
            raise CommandFailed(result)
        return result

    async def apply(self, rules: str | Path) -> CommandResult:
        """Put rules in force with `meshfold apply`. Running nodes have their new rights on return.

        :param rules: the text of a `rules.toml`, or its path
        :raises CommandFailed: if they are not valid
        """
        text = rules if isinstance(rules, str) else rules.read_text()  # noqa: ASYNC240 - time is simulated
        path = self.root_key.with_name("rules.toml")
        path.write_text(
            text + "".join(f"\n{head}\n{lines}\n" for head, lines in self._links.items() if head not in text)
        )
        result = await self.command(f"apply {shlex.quote(str(path))}")
        self._rules = text
        return result

    async def status(self) -> Status:
        """Return what `meshfold status` finds: its `problems`, its `warnings`,
        and the nodes that are `silent`.

        :raises CommandFailed: if the command reaches no node
        """
        self._simulation.check_inside()
        result = await self._command(["status", "--json"], check=False)
        if not result.out:
            raise CommandFailed(result)
        return msgspec.json.decode(result.out, type=Status)

    # Sites

    async def add_site(
        self,
        name: str,
        *,
        voters: Sequence[str] = ("hub",),
        grace: Duration | None = None,
        rules: str | Path | None = None,
    ) -> SimulatedMesh:
        """Create and start another mesh in the same simulation. The options are those of `simulate`."""
        self._simulation.check_inside()
        return await SimulatedMesh.create(self._simulation, name, voters, grace, rules, self._sites)

    async def link(
        self, *others: SimulatedMesh, routes: Sequence[str] = (), back: Sequence[str] = (), options: str = ""
    ) -> None:
        """Link other sites to this one with one token, through the server `relay`.

        Start the node `link-1` where it does not run.

        It adds a table of `[links]` to the rules of each site. A later `apply` keeps it, unless its text has
        a table with that name. The table at each other site has this one's name. The one here has the name of
        the first other site.

        :param routes: the durable routes that go there, as `sends` has them, such as `press-4/>`
        :param back: those that come here
        :param options: further lines for the tables at all sites, such as `interval = "5s"`
        :raises CommandFailed: if the commands refuse something
        :raises TimeoutError: if a site is not admitted within two minutes
        """
        self._simulation.check_inside()
        url = BrokerProgram.url_of((await self._relay(others)).machine)
        name = others[0].name
        names = json.dumps([other.name for other in others])
        await self._add_link(
            name, f'sites = {names}\nrelay = "{url}"\nsends = {json.dumps(list(routes))}\n{options}'
        )
        token = self.root_key.with_name(f"{name}.token")
        await self._command(
            ["link", "invite", name, "--uses", str(len(others)), "--out", str(token)], check=True
        )
        for other in others:
            await other._add_link(self.name, f"sends = {json.dumps(list(back))}\n{options}")
            await other._command(["link", "join", "--token-file", str(token)], check=True)
        new = [site for site in (self, *others) if LINK_NODE not in site._programs]
        await self._start([site._add_node(LINK_NODE, site._home) for site in new], SETTLE_S)
        await self.until(
            lambda: all((self._home / "links" / other.name).exists() for other in others), START_S
        )

    async def _add_link(self, name: str, lines: str) -> None:
        self._links[f"[links.{name}]"] = lines
        await self.apply(self._rules)

    async def _relay(self, others: Sequence[SimulatedMesh]) -> Program:
        """Return the relay, which all sites of the simulation share."""
        relay = self._sites[0]._programs.get("relay")
        if relay is None:
            relay = BrokerProgram(self._sites[0]._add_machine("relay"), self.timeline, None)
            await self._start([relay], settle_s=0)
        for site in (self._sites[0], self, *others):
            site._programs["relay"] = relay
        return relay

    # Failures

    def record(self, text: str) -> None:
        """Add a line to the timeline."""
        self.timeline.add("test", text)

    @property
    def failures(self) -> list[TimelineEntry]:
        """What fails the test at its end: handlers, operators and apps that have raised, and tasks and
        threads that have died.
        """
        return self.timeline.failures

    def allow_failures(self, pattern: str = "") -> None:
        """Let the test pass in spite of some failures, earlier and later ones.

        :param pattern: a regular expression that is searched in `NODE: TEXT`. Without one, all are allowed
        """
        self.timeline.allow(pattern)

    async def check_accounting(self) -> None:
        """Add a failure for each route and running reader where `offered = delivered + dropped + pending`
        does not hold.

        This is done at the end of every test.
        """
        for program in self._all_programs():
            node = program.node if isinstance(program, NodeProgram) else None
            if node is not None and program.process is not None and program.process.is_running:
                for row in await _flow_rows(node):
                    if row.unexplained:
                        text = f"{row.unexplained} events of {row.route} are unexplained"
                        self.timeline.add_failure(program.machine.name, text)


async def _flow_rows(node: Node) -> Sequence[FlowRow]:
    """A node that is closing, or whose event loop is blocked, has none to give."""
    try:
        async with asyncio.timeout(SETTLE_S):
            return (await node.diagnostics.report("flow")).rows.flow
    except (TimeoutError, WiringError):
        return ()


def _name_and_app(member: Member) -> tuple[str, App | None]:
    if isinstance(member, str):
        return member, None
    if isinstance(member, tuple):
        return member
    name: str | None = getattr(member, "__name__", None)
    if name is None:
        raise WiringError(f"{member!r} has no name", fix="pass a tuple of a name and the app", item="member")
    return name.removesuffix("_app").strip("_").replace("_", "-"), member


def _check_stopped(program: Program) -> None:
    if program.is_running:
        name = program.machine.name
        raise WiringError(f"{name} runs already", fix="use restart, or give the node another name", item=name)

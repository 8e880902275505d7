"""The API through which a test controls a simulated mesh.

`SimulatedMesh` starts and stops nodes, advances time, injects faults and runs operator commands.
"""

import asyncio
import contextlib
import json
import random
import shlex
import shutil
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal, overload

import msgspec

from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.text import decode_text
from meshfold_mesh.member.config.settings import load_settings
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.runner import App
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.rules import parse_rules
from meshfold_ops.cli.status import Status
from meshfold_security.policy_record import GRACE_MS
from meshfold_testing.broker import BrokerStore
from meshfold_testing.commands import CommandFailed, CommandResult, run_on
from meshfold_testing.durations import Duration, seconds_of
from meshfold_testing.faults import Fault
from meshfold_testing.gateway_app import GatewayApp
from meshfold_testing.machine.scheduler import START_NS, Machine, nanoseconds
from meshfold_testing.programs import BrokerProgram, NodeProgram, Program
from meshfold_testing.simulation import Simulation
from meshfold_testing.skipping import skip
from meshfold_testing.timeline import Timeline, TimelineEntry

__all__ = ("SimulatedMesh",)


#: A node, or the name of a node, or `broker`, or `relay`.
Who = Node | str
#: A name, an app, or a name and an app. A path is a gateway file.
Member = str | App | Path | tuple[str, App | Path]

#: The polling interval of `until`, in seconds.
POLL_S: Final = 0.02
#: Seconds that a start may take, and that apps then get to share and read their routes.
START_S: Final = 120.0
SETTLE_S: Final = 1.0
#: Seconds between SIGTERM and SIGKILL, in addition to the setting `shutdown_timeout`.
STOP_S: Final = 60.0
#: The node that `link` starts at each site.
LINK_NODE = "link-1"


class SimulatedMesh:
    """A mesh that runs production code on a simulated network, broker, clocks, disks and randomness.

    Get one from the `mesh` pytest fixture or from `simulate`. The broker, each voter and each node run on
    their own simulated machine. Simulated time advances only while the test awaits something, and then as
    fast as the CPU allows. The test can call nodes directly, but code that should die with a node belongs in
    that node's app.

    Unless the mesh was created with `rules`, it is open: every node may read every route and lead every
    election.

    Methods accept a node as a `Node` or by name, and the names `broker` and `relay` refer to those servers. A
    duration is a number of seconds, a `timedelta`, or a string such as `200ms`, `31s` or `20d`. All methods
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

        Tests do not call this directly. They use the fixture, `simulate` or `add_site`.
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
            await self.apply(rules or "[roles]")

    @property
    def _home(self) -> Path:
        """The folder in which the mesh was created."""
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
        """Start nodes, each on its own machine. Return the `Node`, or a tuple of them in the given order.

        A new node joins with a token and receives the permissions that the rules give it. The call returns
        one simulated second after the last app has started, which gives the apps time to share and read their
        routes.

        :param members: each is a name, an `async def app(node, stop)`, or a tuple of both. An app without a
            name runs on a node named after it, so `tracker_app` runs on `tracker`. A name without an app runs
            the node's previous app, if it had one. The app can also be a `GatewayApp`, or the `Path` of a
            gateway file. Without a name, `line-7.toml` runs on `line-7`
        :raises WiringError: if one of the nodes is already running
        :raises CommandFailed: if a name is not valid
        :raises TimeoutError: if a node has not started after two simulated minutes, for example because it
            cannot reach the broker
        :raises Exception: any exception that terminated a node or its app during startup
        """
        self._simulation.check_inside()
        programs = [await self._prepare(*_name_and_app(member)) for member in members]
        await self._start(programs, SETTLE_S)
        nodes = tuple(program.nodes[-1] for program in programs)
        return nodes[0] if len(nodes) == 1 else nodes

    async def _prepare(self, name: str, app: App | Path | None) -> NodeProgram:
        if name not in self._programs:
            invited = await self._command(["node", "invite", name, "--json"], check=True)
            self._add_node(name).token = invited.json["token"]
        program = self._node_program(name)
        _check_stopped(program)
        program.set_app(app)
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

    def launch(self, who: Who, app: App | Path | None = None) -> None:
        """Start a stopped node or the broker, without waiting for it to be ready.

        Use this for a start that may not succeed, for example during a network partition.

        :param app: a different app, or a new version of the app, to run from now on
        :raises WiringError: if it is already running
        """
        program = self._program(who)
        _check_stopped(program)
        if app is not None:
            self._node_program(who).set_app(app)
        program.launch()

    async def stop(self, who: Who) -> None:
        """Stop a process gracefully with SIGTERM, and wait for it to exit.

        The signal sets the app's `stop` event. Like systemd, this kills the process if it is still running
        60 simulated seconds after its `shutdown_timeout`.
        """
        program = self._program(who)
        process = program.process
        if process is not None and process.is_alive:
            self.timeline.add(process.machine.name, "gets SIGTERM")
            program.has_stopped_online = isinstance(program, NodeProgram) and program.is_connected
            process.terminate()
            stop_s = STOP_S + load_settings().shutdown_timeout_s
            if not await self._wait_for(lambda: not process.is_alive, stop_s):
                self.timeline.add(
                    process.machine.name, f"is killed, because it has not ended in {stop_s:g} s"
                )
                process.kill()

    def kill(self, who: Who) -> None:
        """Kill a process with SIGKILL.

        None of its code runs again, and its connections close. Everything that it has written to disk is
        kept.
        """
        process = self._program(who).process
        if process is not None and process.is_alive:
            self.timeline.add("fault", f"{process.machine.name} is killed")
            process.kill()

    @overload
    async def restart(self, who: Literal["broker", "relay"]) -> None: ...  # type: ignore[overload-overlap]
    @overload
    async def restart(self, who: Who, app: App | Path | None = None) -> Node: ...
    async def restart(self, who: Who, app: App | Path | None = None) -> Node | None:
        """Stop a node if it is running, start it again from the same folder, and return its new `Node`.

        For `broker` and `relay`, the result is None. Raises the same errors as `start`.

        :param app: a different app, or a new version of the app, to run from now on
        """
        program = self._program(who)
        await self.stop(who)
        if app is not None:
            self._node_program(who).set_app(app)
        await self._start([program], SETTLE_S)
        return program.nodes[-1] if isinstance(program, NodeProgram) else None

    async def replace(self, who: Who, app: App | Path | None = None) -> Node:
        """Kill and retire a node, and start a new member with the same name and an empty state directory.

        For a planned replacement, which leaves no gap, call `stop` first while the node is connected. It is
        then retired with `--nothing-unsent --if-stopped`. Raises the same errors as `start`.

        :param app: a different app to run from now on. A new `GatewayApp` has sources without old readings
        """
        program = self._node_program(who)
        self.kill(who)
        # It may be retired already. After any other error, the invitation fails.
        confirmation = ["--nothing-unsent", "--if-stopped"] if program.has_stopped_online else []
        await self._command(["node", "retire", program.name, *confirmation], check=False)
        program.token = (await self._command(["node", "invite", program.name, "--json"], check=True)).json[
            "token"
        ]
        program.folder = program.folder.with_name(f"{program.folder.name}+")
        return await self.restart(who, app)

    def node(self, who: Who) -> Node | None:
        """Return the `Node` of the current process, or None if it is not running or is still starting."""
        return self._node_program(who).node

    def gateway(self, who: Who) -> GatewayApp:
        """Return the app of a node that runs a gateway file, to reach its simulated sources and sinks.

        :raises WiringError: if the node has another app
        """
        program = self._node_program(who)
        if not isinstance(program.app, GatewayApp):
            fix = "start it with a GatewayApp, or with the Path of the file"
            raise WiringError(f"{program.name} does not run a gateway file", fix=fix, item=program.name)
        return program.app

    def is_running(self, who: Who) -> bool:
        """Return whether the process is alive. A process that exits is not restarted automatically."""
        return self._program(who).is_running

    def exit_error(self, who: Who) -> BaseException | None:
        """Return the exception that terminated the most recent process, or None."""
        return self._program(who).error

    def network_bytes(self, who: Who) -> int:
        """Return how many bytes a machine has sent and received so far, without TCP and TLS overhead."""
        return self._program(who).machine.network_bytes

    def folder(self, who: Who) -> Path:
        """Return the state directory of a node.

        To take or restore a disk image, copy the folder while the node is stopped.
        """
        return self._node_program(who).folder

    def clone(self, who: Who, machine: str) -> None:
        """Copy the folder of a stopped node to a new machine, which runs the same app.

        Both copies have the same identity in the mesh.

        :param machine: the name of the copy, for `start`, `launch` and the fault methods
        :raises WiringError: if the node is running, or the name is taken
        """
        original = self._node_program(who)
        _check_stopped(original)
        copy = self._add_node(machine)
        copy.name = original.name
        copy.app = original.app
        shutil.copytree(original.folder, copy.folder)

    def add_replicas(self, who: Who, *machines: str) -> None:
        """Add replicas of a stopped node: processes that open it with `replicas=True`.

        The replicas share the node's folder and run its app.

        :param machines: the names of the replicas, for `start`, `kill` and the fault methods
        :raises WiringError: if the node is running, or a name is taken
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
        """Advance simulated time, and run everything that becomes due, in order.

        For hours or days, `skip` is much faster.
        """
        self._simulation.check_inside()
        await asyncio.sleep(seconds_of(duration))

    async def skip(self, duration: Duration) -> None:
        """Fast-forward through a long idle period.

        Renewals, key rotations and expiries happen in order, but most heartbeats are skipped. All clocks jump
        by eight hours at a time, and the mesh runs briefly after each jump. With a longer `grace`, the jumps
        grow to at most three days. The last 15 seconds pass as in `advance`.

        A timer that becomes due during a jump fires once at its end, so a loop that publishes every second
        publishes only three times a day. Leases expire at each jump and are acquired again.
        """
        self._simulation.check_inside()
        seconds = seconds_of(duration)
        self.timeline.add("test", f"skips {duration}")
        await skip(self._simulation, seconds, min(site._grace_ms for site in self._sites))

    async def until[T](self, condition: Callable[[], T | None], within: Duration = 60) -> T:
        """Advance time until `condition` returns a truthy value, and return that value.

        The condition is checked every 20 simulated milliseconds.

        :param within: the longest simulated time to wait
        :raises TimeoutError: if the condition is still false after that time
        """
        self._simulation.check_inside()
        result = await self._wait_for(condition, seconds_of(within))
        if not result:
            raise TimeoutError(
                f"the condition is still {result!r} after {seconds_of(within):g} simulated seconds"
            )
        return result

    async def _wait_for[T](self, condition: Callable[[], T], seconds: float) -> T:
        end_s = self.elapsed_s + seconds
        while not (result := condition()) and self.elapsed_s < end_s:  # noqa: ASYNC110 - it is any function
            await asyncio.sleep(min(POLL_S, end_s - self.elapsed_s))
        return result

    # Faults

    def disconnect(self, *who: Who, direction: Literal["both", "in", "out"] = "both") -> Fault:
        """Disconnect machines from the network until the returned fault ends.

        As with an unplugged cable, neither side is notified. Bytes are held back until the fault ends or a
        timeout closes the connection.

        :param direction: `out` blocks only what the machines send, and `in` only what they receive
        :raises WiringError: if no machine is given
        """
        check_choice("direction", direction, ("both", "in", "out"))
        machines = [self._program(name).machine for name in who]
        if not machines:
            raise WiringError(
                "disconnect needs a node", fix='name one, or "broker" to cut off all', item="who"
            )
        directions = ("in", "out") if direction == "both" else (direction,)
        text = f"{', '.join(machine.name for machine in machines)} disconnected ({direction})"
        return self._fault(
            text, [(machine.blocked_directions, way) for machine in machines for way in directions]
        )

    def delay(self, who: Who, duration: Duration) -> Fault:
        """Add latency to everything that a machine sends and receives, until the returned fault ends."""
        machine = self._program(who).machine
        seconds = seconds_of(duration)
        return self._fault(
            f"{machine.name} delayed by {seconds:g} s", [(machine.delays, nanoseconds(seconds))]
        )

    def bandwidth(self, who: Who, bytes_per_s: float) -> Fault:
        """Limit a machine's bandwidth in each direction, until the returned fault ends.

        Data that is already queued when the fault ends keeps its scheduled arrival time.

        :raises ConfigError: if `bytes_per_s` is not positive
        """
        machine = self._program(who).machine
        if not bytes_per_s > 0:
            raise ConfigError(
                f"the bandwidth must be positive, not {bytes_per_s} bytes per second",
                fix="use `disconnect` to stop all traffic",
                item="bytes_per_s",
            )
        return self._fault(
            f"{machine.name} limited to {bytes_per_s:g} B/s", [(machine.bandwidths, bytes_per_s)]
        )

    def pause(self, who: Who) -> Fault:
        """Suspend a process as SIGSTOP does, until the returned fault ends.

        Its clocks keep running, and its connections stay open.

        :raises WiringError: if the process is not running
        """
        program = self._program(who)
        if program.process is None or not program.is_running:
            raise WiringError(f"{program.machine.name} does not run", item="who")
        program.process.pause()
        return Fault(self.timeline, f"{program.machine.name} paused", program.process.resume)

    def fill_disk(self, who: Who) -> Fault:
        """Make a machine's disk full, until the returned fault ends.

        On that machine, `os.write`, `os.fsync` and writes through SQLite connections fail. Like a real
        server, a broker that has hit a full disk stores nothing more until it is restarted.
        """
        machine = self._program(who).machine
        return self._fault(f"the disk of {machine.name} is full", [(machine.disk_full_faults, object())])

    def set_clock(self, who: Who, time: Duration | datetime) -> Fault:
        """Skew a machine's wall clock, until the returned fault ends.

        The clock keeps running, and the skew survives restarts. The monotonic clock is not affected.

        :param time: an offset such as `+1h`, `-2d` or `-30.0`, or the `datetime` that the clock should show
            now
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
        """Kill several processes at the same instant, as a power failure of their host would.

        Each file that Python code has written on these machines returns to its contents at the last
        `os.fsync`, so a new file that was never synced is empty. Changes of folders, SQLite transactions and
        the writes of native code are kept. Start the processes again with `launch` or `start`.

        :param unsynced: the broker loses the messages that it stored within this duration, as a real server
            with that `sync_interval` can
        """
        programs = [self._program(name) for name in who]
        unsynced_ns = nanoseconds(seconds_of(unsynced))
        for name in who:
            self.kill(name)
        for program in programs:
            program.machine.world.page_cache.discard(program.machine)
            if isinstance(program, BrokerProgram) and unsynced_ns:
                self.timeline.add("fault", f"{program.machine.name} loses its last {unsynced_ns / 1e9:g} s")
                for stream in program.store.streams.values():
                    stream.truncate(program.machine.wall_ns() - unsynced_ns)

    def wipe_broker(self) -> None:
        """Kill the broker and restart it with an empty disk, so that it loses every stored event."""
        program = self._program("broker")
        assert isinstance(program, BrokerProgram)
        self.kill("broker")
        self.timeline.add("fault", f"the disk of {program.machine.name} is wiped")
        program.store = BrokerStore()
        self._on_faults_changed()
        program.launch()

    # Operating

    async def command(self, line: str, *, check: bool = True) -> CommandResult:
        """Run a `meshfold` command as the operator of this mesh, and return its result.

        The command runs with the first voter's folder, on a machine that has no faults.

        :param line: the command without the program name, such as `node retire truck-7` or
            `status --flow --json`
        :param check: whether to raise an error for a non-zero exit code
        :raises CommandFailed: if `check` is true and the exit code is not 0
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
        """Run `meshfold rules apply`. Running nodes have their new permissions when this returns.

        :param rules: the content of a `rules.toml`, or its `Path`. Gateway files are read beside that path
        :raises CommandFailed: if the rules are not valid, or an online gateway rejects its file
        """
        text = rules if isinstance(rules, str) else decode_text(rules.read_bytes())  # noqa: ASYNC240 - time is simulated
        path = self.root_key.with_name("rules") / "rules.toml"
        path.parent.mkdir(exist_ok=True)
        if isinstance(rules, Path):
            with contextlib.suppress(ConfigError, OSError):
                for name in parse_rules(text).gateway_paths:
                    (path.parent / name).parent.mkdir(parents=True, exist_ok=True)
                    (path.parent / name).unlink(missing_ok=True)
                    (path.parent / name).write_bytes((rules.parent / name).read_bytes())
        path.write_text(
            text + "".join(f"\n{head}\n{lines}\n" for head, lines in self._links.items() if head not in text)
        )
        result = await self.command(f"rules apply {shlex.quote(str(path))}")
        self._rules = text
        return result

    async def status(self) -> Status:
        """Return the result of `meshfold status`: `problems`, `warnings`, and `silent` and `offline` nodes.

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
        """Link other sites to this one through the server `relay`, using one token for all of them.

        This starts the node `link-1` at each site that does not have it yet, and adds a table under `[links]`
        to each site's rules. At this site, the table is named after the first other site. At the other sites,
        it is named after this one. A later `apply` keeps the table unless the new rules define one with the
        same name.

        :param routes: the durable routes to send to the other sites, as patterns for `sends`, such as
            `press-4/>`
        :param back: the durable routes that the other sites send to this one
        :param options: additional TOML lines for the tables at all sites, such as `interval = "5s"`
        :raises CommandFailed: if one of the underlying commands fails
        :raises TimeoutError: if a site is not admitted within two simulated minutes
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
        """The failures that will fail the test when it ends.

        They are exceptions in handlers, operators and apps, and tasks and threads that have crashed.
        """
        return self.timeline.failures

    def allow_failures(self, pattern: str = "") -> None:
        """Allow matching failures, both past and future, so that they do not fail the test.

        :param pattern: a regular expression to search for in `NODE: TEXT`. The default allows all failures
        """
        self.timeline.allow(pattern)

    async def check_accounting(self) -> None:
        """Check that no event was lost silently.

        This records a failure for each route and running reader that violates
        `offered = delivered + dropped + dead_letters + pending`. It runs automatically at the end of every
        test.
        """
        for program in self._all_programs():
            node = program.node if isinstance(program, NodeProgram) else None
            if node is not None and program.process is not None and program.process.is_running:
                for row in await _flow_rows(node):
                    if row.unexplained:
                        text = f"{row.unexplained} events of {row.route} are unexplained"
                        self.timeline.add_failure(program.machine.name, text)


async def _flow_rows(node: Node) -> Sequence[FlowRow]:
    """Return a node's flow accounts, or nothing if it is closing or its event loop is blocked."""
    try:
        async with asyncio.timeout(SETTLE_S):
            return (await node.diagnostics.report("flow")).rows.flow
    except TimeoutError, WiringError:
        return ()


def _name_and_app(member: Member) -> tuple[str, App | Path | None]:
    if isinstance(member, str):
        return member, None
    if isinstance(member, tuple):
        return member
    file = member.file if isinstance(member, GatewayApp) else member
    name: str | None = file.stem if isinstance(file, Path) else getattr(member, "__name__", None)
    if name is None:
        raise WiringError(f"{member!r} has no name", fix="pass a tuple of a name and the app", item="member")
    return name.removesuffix("_app").strip("_").replace("_", "-"), member


def _check_stopped(program: Program) -> None:
    if program.is_running:
        name = program.machine.name
        raise WiringError(f"{name} runs already", fix="use restart, or give the node another name", item=name)

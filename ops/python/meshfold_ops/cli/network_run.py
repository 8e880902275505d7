"""`meshfold network run`: runs a loaded network, and prints its values and reports."""

import contextlib
import dataclasses
import json
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from meshfold_actors.effects import Effects
from meshfold_actors.network import Network
from meshfold_actors.spec import Placement
from meshfold_core.errors import ConfigError, EffectDenied
from meshfold_core.graph import Graph
from meshfold_core.logs import printable
from meshfold_core.model.event import Event
from meshfold_core.stores.keyspace import Keyspace
from meshfold_mesh.member.config.settings import NodeSettings, load_allow_settings, load_settings
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_ops.cli.network_files import load, reloading
from meshfold_ops.cli.options import Invocation
from meshfold_ops.cli.support import put, say
from meshfold_ops.packs.store import Packs

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("RunTarget", "run_gateway", "run_network")

#: Seconds between polls for signals and reports, and between samples for `--watch`.
POLL_S: Final = 0.1
WATCH_S: Final = 1.0
#: Seconds in which the actors on a node have to be restored and started.
START_S: Final = 60.0
#: The maximum number of reports per poll, so that a flood of them cannot delay a signal.
REPORTS_MAX: Final = 2048


class RunTarget(NamedTuple):
    """The options that select the node on which a file runs, and the effects that it may use."""

    call: Invocation
    node: str | None
    folder: Path | None
    config: Path | None
    allowed: Mapping[str, Any]

    @property
    def has_node(self) -> bool:
        """Whether the file runs on a node of a mesh."""
        return self.node is not None or self.folder is not None

    def has_state(self, file: Path) -> bool:
        """Return whether an earlier version of a gateway file may be saved."""
        return self.has_node or _folder_beside(file).exists()

    def standalone_folder(self, file: Path) -> Path | None:
        """Return the state directory of a gateway that runs without a mesh, or None if it runs in one.

        :raises ConfigError: if the settings are invalid
        """
        settings = self.settings()
        call = self.call
        if settings.name or call.context or call.nats or call.creds or os.environ.get("MESHFOLD_CONTEXT"):
            return None
        if settings.state_dir is None:
            return _folder_beside(file)
        folder = Path(settings.state_dir)
        is_in_mesh = (folder / "context.json").exists() or MemberFolder.exists(folder)
        return None if is_in_mesh else folder / "standalone"

    def settings(self) -> NodeSettings:
        """Return the settings of the node. Raises `ConfigError` if they are invalid."""
        options = {"name": self.node, "state_dir": None if self.folder is None else str(self.folder)}
        return load_settings(self.config, environ=os.environ, options=options)

    def node_folder(self) -> Path:
        """Return the folder of the node's own files, without opening the node.
        Raises `ConfigError` if no mesh is found.
        """
        from meshfold_ops.cli.node_run import find_node_folder

        options = {"name": self.node, "state_dir": None if self.folder is None else str(self.folder)}
        return find_node_folder(self.call.context, self.config, options)

    def open_node(self) -> Node:
        """Return the node, not yet connected."""
        from meshfold_mesh.node import Node

        call = self.call
        return Node.open(
            self.node,
            context=call.context,
            config=self.config,
            nats=call.nats,
            creds=call.creds,
            state_dir=self.folder,
            wait=math.inf,
        )


def _folder_beside(file: Path) -> Path:
    return file.absolute().parent / ".meshfold" / file.stem


def run_network(
    file: Path,
    modules: list[str] | None,
    where: RunTarget,
    store: Path | None,
    *,
    for_s: float | None,
    once: bool,
    watch: bool,
) -> bool:
    """Run a network file that is not a gateway. The result is that of `_serve`."""
    allowed = load_allow_settings(where.config, where.allowed)
    packs = Packs.open(where.config)
    effects = Effects(**allowed.effects())
    options: dict[str, Any] = {"effects": effects, "packs": packs}
    with contextlib.ExitStack() as held, _naming_options():
        if not where.has_node:
            if store is not None:
                options["store"] = held.enter_context(Keyspace(store))
            net = load(file, modules, **options)
            return _serve(net, for_s=for_s, once=once, watch=watch, as_json=where.call.as_json)
        if store is not None or once:
            raise ConfigError(
                "--store and --once cannot be used on a node, where a network checkpoints to the state"
                " directory and keeps waiting for events",
                fix="omit --store and --once, or omit --node",
                item="--node",
            )
        # Mistakes in the file are found before the node connects.
        create = reloading(file, modules, effects, packs)
        checked = create(Graph(), None)
        checked.graph.close()
        node = held.enter_context(where.open_node())
        for pack in packs.used_unsigned:
            node.admin.record_unsigned_pack(pack)
        output = _Output(checked, where.call.as_json, shows_values=not watch)
        return _serve_on_node(node, create, output, for_s)


def run_gateway(
    file: Path,
    modules: list[str] | None,
    variables: list[str] | None,
    where: RunTarget,
    for_s: float | None,
    *,
    has_other_options: bool,
) -> None:
    """Run a gateway until it receives a signal, or for `for_s` seconds."""
    from meshfold_mesh.node.standalone import STANDALONE_NAME, open_standalone
    from meshfold_ops.cli.gateways import environment_of, open_gateway, serve_gateway

    if has_other_options:
        raise ConfigError(
            f"{file} is a gateway, which stores its events and state in a state directory",
            fix="omit --store, --once and --watch",
            item="--store",
        )
    environment = environment_of(where.config, modules, where.allowed, variables)
    folder = where.standalone_folder(file)
    if folder is not None and any(mesh.state_dir == folder.resolve() for mesh in Context.running()):
        # `meshfold up` runs the mesh of its folder.
        where = where._replace(node=STANDALONE_NAME, folder=folder)
        folder = None
    if folder is None:
        gateway = open_gateway(file, environment, where.node_folder)
        open_node: Callable[[], Node] = where.open_node
    else:
        environment = dataclasses.replace(environment, has_mesh=False)
        gateway = open_gateway(file, environment, lambda: folder / "nodes" / STANDALONE_NAME)
        open_node = partial(open_standalone, folder, where.settings())
        say(f"it runs without a mesh, and keeps its state in {folder}")
    with _naming_options():
        serve_gateway(gateway, open_node, for_s)


@contextlib.contextmanager
def _naming_options() -> Generator[None]:
    """Rewrite an `EffectDenied` error so that it suggests the option that allows the effect."""
    try:
        yield
    except EffectDenied as error:
        if "Effects(" not in error.fix:
            raise
        raise EffectDenied(error.what, fix=f"allow it with --allow-{error.effect}", **error.fields) from None


def _serve(net: Network, *, for_s: float | None, once: bool, watch: bool, as_json: bool) -> bool:
    """Run, drain and stop a network.

    Return False if events remain unprocessed or, with `once`, if a tick failed.
    """
    output = _Output(net, as_json, shows_values=not watch)
    output.follow(net)
    with net:
        net.start()
        _wait(output, for_s, lambda: once and (output.stuck or net.drain(POLL_S)))
        net.close(drain=True)
    return output.finish() and not (once and net.graph.failures()[0])


def _serve_on_node(
    node: Node, create: Callable[[Graph, Placement], Network], output: _Output, for_s: float | None
) -> bool:
    """Run the part of a node as a consumer with the name of the network.
    Return False if a failure has stopped an actor.
    """
    from meshfold_mesh.member.consumer_names import default_name
    from meshfold_mesh.node.placement import NodePlacement

    def install(graph: Graph) -> None:
        net = create(graph, NodePlacement(node))
        output.follow(net)
        net.start()

    consumer = node.pipeline(default_name(output.net.name))(install)
    consumer.ready(START_S).result()
    _wait(output, for_s, lambda: consumer.state == "failed")
    consumer.ready().result()
    return output.finish()


def _wait(output: _Output, for_s: float | None, is_done: Callable[[], bool]) -> None:
    """Print output until a signal arrives.

    The signal handlers are removed on return, so a second signal terminates the process.
    """
    with contextlib.ExitStack() as held:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            held.callback(signal.signal, number, signal.signal(number, output.end))
        if not output.shows_values:
            held.enter_context(_watching(output))
        end = time.monotonic() + (for_s or math.inf)
        while not output.ended and time.monotonic() < end:
            output.show_reports()
            if is_done():
                break
            time.sleep(POLL_S)


class _Output:
    """Prints values to stdout and reports to stderr."""

    def __init__(self, net: Network, as_json: bool, *, shows_values: bool) -> None:
        #: a consumer creates a new one for each run
        self.net = net
        self.shows_values = shows_values
        self.as_json = as_json
        self.ended = False
        #: whether an actor has stopped, or events were left at the end
        self.stuck = False
        self.error: OSError | None = None

    def end(self, *_: object) -> None:
        self.ended = True

    def finish(self) -> bool:
        """Show the last reports. Return False if something is stuck."""
        self.show_reports()
        if self.net.missed:
            say(f"{self.net.missed} reports were not shown")
        if self.error is not None and not isinstance(self.error, BrokenPipeError):
            raise self.error
        return not self.stuck

    def follow(self, net: Network) -> None:
        self.net = net
        if not self.shows_values:
            return
        outputs = {net.route(f"{info.name}.{own}") for info in net.actors() for own in info.outputs}
        for name in net.describe().exposed:
            if net.route(name) in outputs:
                net.graph.observe(net.route(name), partial(self._value, name))

    def _value(self, port: str, event: Event[Any]) -> None:
        value = event.route.schema.plain(event.value)
        if self.as_json:
            line = json.dumps({"port": port, "id": event.id, "value": value})
        else:
            line = printable(f"{port} {json.dumps(value, ensure_ascii=False)}")
        try:
            sys.stdout.write(line + "\n")
            sys.stdout.flush()
        except OSError as error:
            self.error = error
            self.ended = True

    def show_reports(self) -> None:
        for event in islice(self.net.events(0), REPORTS_MAX):
            self.stuck |= event.kind == "stopped" and bool(event.actor or event.error)
            who = ".".join(filter(None, (event.actor, event.port))) or self.net.name
            say(f"{who} {event.kind}" + (f": {event.error}" if event.error else ""))


@contextlib.contextmanager
def _watching(output: _Output) -> Generator[None]:
    from rich.live import Live

    from meshfold_ops.cli.network_watch import NetworkWatch, screen

    watch = NetworkWatch(output.net.name)
    over = threading.Event()

    def show() -> None:
        watch.of_graph(output.net.graph)
        with contextlib.nullcontext() if output.as_json else Live(auto_refresh=False) as live:
            last = False
            while not last:
                last = over.wait(WATCH_S)
                if live is None:
                    put(json.dumps(msgspec.to_builtins(watch.of_graph(output.net.graph))) + "\n")
                else:
                    live.update(screen(watch.of_graph(output.net.graph)), refresh=True)

    thread = threading.Thread(target=show, name="meshfold watch")
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()

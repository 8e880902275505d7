"""`meshfold network run`: runs a loaded network, and prints its values and reports."""

from __future__ import annotations

import contextlib
import json
import math
import signal
import sys
import threading
import time
from collections.abc import Generator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from meshfold.core import Event
from meshfold.core.actors import Effects, Network
from meshfold.core.errors import ConfigError, EffectDenied
from meshfold.core.logs import printable
from meshfold.core.stores import Keyspace
from meshfold.mesh.member.config.settings import load_allow_settings
from meshfold.ops.cli.network_files import load
from meshfold.ops.cli.options import Invocation
from meshfold.ops.cli.support import put, say
from meshfold.ops.packs import Packs

if TYPE_CHECKING:
    from meshfold.mesh import Node

__all__ = ("Where", "run_gateway", "run_network")

#: Seconds between two looks at signals and reports, and between two samples of `--watch`.
LOOK_S: Final = 0.1
WATCH_S: Final = 1.0
#: Reports of one look, so that a flood of them does not hide a signal.
REPORTS_MAX: Final = 2048


class Where(NamedTuple):
    """The options that say on which node a file runs, and what it may use."""

    call: Invocation
    node: str | None
    folder: Path | None
    config: Path | None
    allowed: Mapping[str, Any]

    @property
    def has_node(self) -> bool:
        """Whether it runs on a mesh."""
        return self.node is not None or self.folder is not None

    def node_folder(self) -> Path:
        """Return the folder of the node's own files, without opening the node. Raises `ConfigError` if no mesh is found."""
        from meshfold.ops.cli.node_run import find_node_folder

        options = {"name": self.node, "dir": None if self.folder is None else str(self.folder)}
        return find_node_folder(self.call.context, self.config, options)

    def open_node(self) -> Node:
        """Return the node, not yet connected."""
        from meshfold.mesh import Node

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


def run_network(
    file: Path,
    modules: list[str] | None,
    where: Where,
    store: Path | None,
    *,
    for_s: float | None,
    once: bool,
    watch: bool,
) -> bool:
    """Run a file that is no gateway. Returns as `_serve`."""
    allowed = load_allow_settings(where.config, where.allowed)
    packs = Packs.open(where.config)
    effects = Effects(**msgspec.structs.asdict(allowed))
    options: dict[str, Any] = {"effects": effects, "packs": packs}
    with contextlib.ExitStack() as held, _naming_options():
        if where.has_node:
            from meshfold.mesh import NodePlacement

            # Mistakes in the file are found before the node connects.
            load(file, modules, **options).graph.close()
            node = held.enter_context(where.open_node())
            for pack in packs.used_unsigned:
                node.admin.note_unsigned_pack(pack)
            options |= {"graph": node.graph, "placement": NodePlacement(node)}
        if store is not None:
            options["store"] = held.enter_context(Keyspace(store))
        net = load(file, modules, **options)
        return _serve(net, for_s=for_s, once=once, watch=watch, as_json=where.call.as_json)


def run_gateway(
    file: Path, modules: list[str] | None, where: Where, for_s: float | None, *, has_other_options: bool
) -> None:
    """Run a gateway until a signal, or for some seconds."""
    from meshfold.ops.cli.gateways import open_gateway, serve_gateway, surroundings_of

    if has_other_options or not where.has_node:
        raise ConfigError(
            f"{file} is a gateway, which keeps its events and states in the folder of a node",
            fix="name that with --node or --dir, and leave out --store, --once and --watch",
            item="--node",
        )
    gateway = open_gateway(file, surroundings_of(where.config, modules, where.allowed), where.node_folder)
    with _naming_options():
        serve_gateway(gateway, where.open_node, for_s)


@contextlib.contextmanager
def _naming_options() -> Generator[None]:
    """Let an effect that is denied name the option that allows it."""
    try:
        yield
    except EffectDenied as error:
        if "Effects(" not in error.fix:
            raise
        raise EffectDenied(error.what, fix=f"allow it with --allow-{error.effect}", **error.fields) from None


def _serve(net: Network, *, for_s: float | None, once: bool, watch: bool, as_json: bool) -> bool:
    """Run a network, drain it and stop it. Return False if events are left, or with `once` if a tick has failed."""
    output = _Output(net, as_json)
    if not watch:
        output.show_values()
    with net:
        with contextlib.ExitStack() as held:
            net.start()
            # They are undone before the network drains, so that a second signal ends the process.
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                held.callback(signal.signal, number, signal.signal(number, output.end))
            if watch:
                held.enter_context(_watching(net, as_json))
            end = time.monotonic() + (for_s or math.inf)
            while not output.ended and time.monotonic() < end:
                output.show_reports()
                if once and (output.stuck or net.drain(LOOK_S)):
                    break
                time.sleep(LOOK_S)
        net.close(drain=True)
    output.show_reports()
    if net.missed:
        say(f"{net.missed} reports were not shown")
    if output.error is not None and not isinstance(output.error, BrokenPipeError):
        raise output.error
    return not output.stuck and not (once and net.graph.failures()[0])


class _Output:
    """Values go to stdout, and reports to stderr."""

    def __init__(self, net: Network, as_json: bool) -> None:
        self._net = net
        self._as_json = as_json
        self.ended = False
        #: whether an actor has stopped, or events were left at the end
        self.stuck = False
        self.error: OSError | None = None

    def end(self, *_: object) -> None:
        self.ended = True

    def show_values(self) -> None:
        net = self._net
        outputs = {net.route(f"{info.name}.{own}") for info in net.actors() for own in info.outputs}
        for name in net.describe().exposed:
            if net.route(name) in outputs:
                net.graph.observe(net.route(name), partial(self._value, name))

    def _value(self, port: str, event: Event[Any]) -> None:
        value = event.route.schema.plain(event.value)
        if self._as_json:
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
        for event in islice(self._net.events(0), REPORTS_MAX):
            self.stuck |= event.kind == "stopped" and bool(event.actor or event.error)
            who = ".".join(filter(None, (event.actor, event.port))) or self._net.name
            say(f"{who} {event.kind}" + (f": {event.error}" if event.error else ""))


@contextlib.contextmanager
def _watching(net: Network, as_json: bool) -> Generator[None]:
    from meshfold.ops.cli.network_watch import NetworkWatch, screen
    from rich.live import Live

    watch = NetworkWatch(net.name)
    over = threading.Event()

    def show() -> None:
        watch.of_graph(net.graph)
        with contextlib.nullcontext() if as_json else Live(auto_refresh=False) as live:
            last = False
            while not last:
                last = over.wait(WATCH_S)
                if live is None:
                    put(json.dumps(msgspec.to_builtins(watch.of_graph(net.graph))) + "\n")
                else:
                    live.update(screen(watch.of_graph(net.graph)), refresh=True)

    thread = threading.Thread(target=show, name="meshfold watch")
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()

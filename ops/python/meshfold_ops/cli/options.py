"""Options shared by commands, and the decorator `on_mesh` for commands that run on a mesh."""

import inspect
import os
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import typer

from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli.interrupts import exit_on_interrupt
from meshfold_ops.cli.support import configure_logs, emit

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("AsJson", "ContextOption", "HealthListen", "Invocation", "LogFormat", "LogLevel", "on_mesh")


AsJson = Annotated[bool, typer.Option("--json", description="print one JSON document on stdout")]
ContextOption = Annotated[
    str | None,
    typer.Option(
        "--context",
        description="mesh name, context file, or context of the nats CLI; default:"
        " the mesh that runs on this machine",
    ),
]
Server = Annotated[
    str | None,
    typer.Option(
        "--nats", description="NATS server URL, or a comma-separated list of URLs; overrides the context"
    ),
]
Creds = Annotated[
    Path | None,
    typer.Option(
        "--creds",
        description="credentials file, for a NATS server that does not accept the logins of the mesh",
    ),
]
LogLevel = Annotated[
    str | None, typer.Option("--log-level", description="debug, info, warning or error; default: warning")
]
HealthListen = Annotated[
    str | None,
    typer.Option(
        "--health-listen",
        description="serve health checks and metrics at this address, such as 127.0.0.1:8080",
    ),
]
LogFormat = Annotated[str | None, typer.Option("--log-format", description="text or json; default: text")]


@dataclass(frozen=True, slots=True)
class Invocation:
    """The shared options of a command that runs on a mesh."""

    context: str | None
    nats: str | None
    creds: Path | None
    as_json: bool

    def run[T](
        self,
        operation: Callable[[Node], Awaitable[T]],
        *,
        publishing: bool = False,
        needs_keys: bool = True,
    ) -> T:
        """Connect a node to the selected mesh, and return the result of `operation(node)`.

        The node has the operator's grants if this machine holds them.

        :param publishing: whether the node publishes, and so must be a visible member;
            otherwise it only queries and reads
        :param needs_keys: False if `operation` only sends queries,
            and should also run while no voter responds
        :raises ConfigError: if it publishes and another process already uses this identity
        :raises GrantDenied: if the node holds no grant
        :raises TransportClosed: if the mesh stops while the command runs
        :raises MeshfoldError: if the mesh cannot be found or joined, or from `operation`
        """
        with exit_on_interrupt():
            from meshfold_ops.cli.run_on_mesh import run_on_mesh

        return run_on_mesh(
            self.context, self.options(), operation, publishing=publishing, needs_keys=needs_keys
        )

    def options(self) -> dict[str, Any]:
        """Return the options that override settings."""
        return {"nats": self.nats, "creds": str(self.creds) if self.creds else None}

    def emit[T](self, document: T, lines: Callable[[T], list[str]]) -> None:
        """Print the document as JSON with `--json`, and as `lines(document)` otherwise."""
        emit(document, as_json=self.as_json, lines=lines)


def _shared() -> list[inspect.Parameter]:
    kinds: dict[str, tuple[Any, Any]] = {
        "context": (ContextOption, None),
        "nats": (Server, None),
        "creds": (Creds, None),
        "as_json": (AsJson, False),
        "log_level": (LogLevel, None),
        "log_format": (LogFormat, None),
    }
    return [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=kind)
        for name, (kind, default) in kinds.items()
    ]


def on_mesh(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options to a command, which receives them as an `Invocation` in its first argument."""
    hints = get_type_hints(command, include_extras=True)
    own = [
        parameter.replace(annotation=hints[parameter.name])
        for parameter in list(inspect.signature(command).parameters.values())[1:]
    ]

    def called(**given: Any) -> None:
        configure_logs(given.pop("log_level"), given.pop("log_format"))
        fields = {name: given.pop(name) for name in ("context", "nats", "creds", "as_json")}
        try:
            command(Invocation(**fields), **given)
        except BrokenPipeError:
            # The reader of our output has closed it, as `head` does. Click would exit with an error.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            raise typer.Exit(ExitCode.HOLDS) from None

    parameters = [*own, *_shared()]
    called.__name__ = command.__name__
    called.__doc__ = command.__doc__
    called.__module__ = command.__module__
    called.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    called.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # typer reads it with inspect
    return called

"""Combines a connection of the machine with the settings of a connector in a gateway file.

A connector class lists in `connection_settings` the parameters that decide where it connects, with which
protocol and login, and what it sends besides its own read requests.

Invariant: a file that names a connection sets none of them, and neither does a file of the rules.

A list of allowed servers would not be enough: a file that chooses the protocol can turn a read request into a
write, and one that chooses the header of a token can have the server repeat it.
"""

import contextlib
import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Mapping
from pathlib import Path
from types import UnionType
from typing import Any, Final, Literal, TypeAlias, Union, get_args, get_origin, get_type_hints

from meshfold_connectors.connector_classes import Kind, find_class
from meshfold_connectors.tls import Tls
from meshfold_core.errors import EffectDenied, MeshfoldError, WiringError
from meshfold_core.model.arguments import suggestion
from meshfold_mesh.member.config.connections import Connection

__all__ = (
    "API",
    "connection_settings",
    "example_connection",
    "find_connection",
    "for_class",
    "members_of",
    "parameter_kinds",
    "require_no_connection_setting",
)

#: `use` of a connection for the table `api`
API: Final = "api"
ParameterKind: TypeAlias = Literal["secret", "tls", "path", "plain"]


def members_of(hint: Any) -> tuple[Any, ...]:
    """Return the types of a union, or the one type."""
    return get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)


def parameter_kinds(connector_class: Any) -> dict[str, ParameterKind]:
    """Return how each parameter is written in a file, according to its type annotation."""

    def kind_of(members: tuple[Any, ...]) -> ParameterKind:
        if any(get_origin(member) is Callable for member in members):
            return "secret"
        return "tls" if Tls in members else "path" if Path in members else "plain"

    hints = get_type_hints(connector_class.__init__)
    return {
        name: kind_of(members_of(hints.get(name)))
        for name in inspect.signature(connector_class, annotation_format=Format.FORWARDREF).parameters
    }


def connection_settings(connector_class: Any) -> list[str]:
    """Return the parameters that belong to the connection.

    Secrets and certificates always do. So do all parameters of a class that declares nothing.
    """
    kinds = parameter_kinds(connector_class)
    declared = getattr(connector_class, "connection_settings", kinds)
    return [name for name, kind in kinds.items() if name in declared or kind in ("secret", "tls")]


def require_no_connection_setting(
    connector_class: Any, use: str, config: Mapping[str, Any], connection: str | None
) -> None:
    """Raise `EffectDenied` if `config` has a parameter that belongs to the connection."""
    if names := [name for name in connection_settings(connector_class) if name in config]:
        listed = ", ".join(names)
        if connection is None:
            what = f"a file of the rules cannot set {listed}"
            fix = (
                f'write connection = "NAME" instead. The settings of each machine define [connections.NAME],'
                f' with use = "{use}"'
            )
        else:
            what = f"only the connection {connection:.100} can set {listed}"
            fix = f"move that to [connections.{connection:.100}] in the settings of the machine"
        raise EffectDenied(what, fix=fix, effect="connections", target=connection or use)


def find_connection(
    connections: Mapping[str, Connection], name: str, use: str, *, writes: bool
) -> Connection:
    """Return a connection of the machine.

    :raises EffectDenied: if there is none, it is for another connector, or it may not write and has to
    """
    table = f"[connections.{name:.100}]"
    connection = connections.get(name)
    if connection is None:
        known = ", ".join(sorted(connections)) or "none"
        what = f"the machine has no connection {name!r:.100} (it has: {known:.300})"
        fix = f"add {table} to its settings, and restart the node"
    elif connection.use != use:
        what = f"the connection {name} is for the connector {connection.use}, not for {use:.100}"
        fix = "name another connection"
    elif writes and not connection.write:
        what = f"the connection {name} may not write"
        fix = f"add write = true to {table} in the settings of the machine, and restart the node"
    else:
        return connection
    raise EffectDenied(what, fix=fix, effect="connections", target=name)


def example_connection(connector_class: Any, name: str, use: str) -> Connection:
    """Return a connection with which a file can be validated on a machine that does not define it.

    :raises WiringError: if the class has no example
    """
    example: Mapping[str, object] | None = getattr(connector_class, "example_connection", None)
    if example is None:
        raise WiringError(
            f"{connector_class.__name__} cannot be validated without the connection {name:.100}",
            fix="pass settings that define it",
            item="connection",
        )
    # Each name is another server, for the check of loops.
    host = re.sub(r"[^a-z0-9-]", lambda other: f"_{ord(other[0]):x}", name)
    settings = {
        key: own.replace("NAME", host) if isinstance(own, str) else own for key, own in example.items()
    }
    return Connection(use, True, settings, Path())


def for_class(connection: Connection, name: str, connector_class: Any, kind: Kind) -> Connection:
    """Return a connection without the settings that only its source or only its sink has.

    :raises WiringError: if it has a setting that neither has
    """
    own = connection_settings(connector_class)
    known = set(own)
    if not known.issuperset(connection.settings):
        with contextlib.suppress(MeshfoldError):
            known.update(
                connection_settings(find_class("sink" if kind == "source" else "source", connection.use))
            )
    for key in connection.settings:
        if key not in known:
            raise WiringError(
                f"the connection {name} cannot have the setting {key!r:.100}",
                fix=suggestion(key, sorted(known)),
                item=key,
            )
    return connection._replace(
        settings={key: given for key, given in connection.settings.items() if key in own}
    )

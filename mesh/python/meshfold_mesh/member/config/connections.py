"""The tables `[connections.NAME]` of the settings: the external systems that a gateway file can name."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from meshfold_core.errors import ConfigError

__all__ = ("Connection", "parse_connections")


class Connection(NamedTuple):
    """How a connector reaches one external system."""

    #: the connector, which decides the protocol
    use: str
    #: whether sinks and setpoints may use it
    write: bool
    #: arguments of the connector, such as `url`. They are validated when a file uses the connection
    settings: Mapping[str, Any]
    #: where their relative paths start
    folder: Path


def parse_connections(
    tables: Mapping[str, Mapping[str, Any]], folder: Path, where: str
) -> dict[str, Connection]:
    """Return the connections by their names.

    :param where: the file or the variable, for errors
    :raises ConfigError: if `use` is missing, or `write` is not a boolean
    """
    connections: dict[str, Connection] = {}
    for name, table in tables.items():
        settings = dict(table)
        use = settings.pop("use", None)
        write = settings.pop("write", False)
        if not isinstance(use, str):
            what = f"{where}: the connection {name} names no connector"
            raise ConfigError(what, fix='add its `use`, such as use = "modbus"', item="use")
        if not isinstance(write, bool):
            what = f"{where}: `write` of the connection {name} cannot be {write!r:.100}"
            raise ConfigError(what, fix="use true or false", item="write")
        connections[name] = Connection(use, write, settings, folder)
    return connections

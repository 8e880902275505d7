"""The parts of reflow's `GraphExport`, and its tagged values."""

from typing import Annotated, Any, Final

import msgspec

from meshfold_actors.files.syntax import convert
from meshfold_core.errors import WiringError

__all__ = ("Connection", "End", "Export", "Process", "untagged")

_TAGS: Final[dict[str, Any]] = {
    "Integer": int,
    "Float": float,
    "String": str,
    "Boolean": bool,
    "Array": list,
    "Object": Any,
    "Error": str,
}
_BYTES: Final = list[Annotated[int, msgspec.Meta(ge=0, le=255)]]


class End(msgspec.Struct, rename="camel"):
    """One end of a connection, or an exposed port."""

    node_id: str = ""
    port_name: str = ""
    port_id: str = ""

    @property
    def port(self) -> str:
        """The name of the port. Connections have it in `portId`."""
        return self.port_name or self.port_id

    def __str__(self) -> str:
        return f"{self.node_id}.{self.port}"


class Connection(msgspec.Struct):
    """A connection. If it comes from no process, it is an initial event."""

    to: End
    source: End = msgspec.field(name="from", default_factory=End)
    data: Any = None
    metadata: dict[str, Any] | None = None


class Process(msgspec.Struct):
    """An actor. Its metadata are its settings."""

    component: str
    metadata: dict[str, Any] | None = None


class Group(msgspec.Struct):
    """A group of processes."""

    id: str
    nodes: list[str] = []
    metadata: dict[str, Any] | None = None


class Export(msgspec.Struct, rename="camel"):
    """A whole graph."""

    processes: dict[str, Process]
    connections: list[Connection] = []
    inports: dict[str, End] = {}
    outports: dict[str, End] = {}
    groups: list[Group] = []
    properties: dict[str, Any] = {}
    case_sensitive: bool = False


def untagged(message: Any, where: str) -> Any:
    """Return the value of a message such as `{"type": "Integer", "data": 1}`.

    `Flow` is True. Other JSON stays as it is.

    :raises WiringError: if the data do not fit the tag, or the message has a meaning only inside reflow
    """
    if not isinstance(message, dict) or not message.keys() <= {"type", "data"}:
        return message
    tag = str(message.get("type"))
    data = message.get("data")
    if tag in ("Encoded", "Stream", "StreamHandle", "RemoteReference", "NetworkEvent"):
        raise WiringError(f"{where}: a message of the type {tag} has no equivalent", item=where)
    if tag == "Flow":
        return True
    if tag == "Bytes":
        return bytes(convert(data, _BYTES, where))
    if tag in ("Any", "Optional", "Event"):
        return data
    return convert(data, _TAGS[tag], where) if tag in _TAGS else message

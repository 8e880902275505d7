"""Conversion between the text of a network file and a `NetworkSpec`.

In such a spec, initial events are plain data: JSON values, or the encoded bytes of other schemas.
"""

import json
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import structs

from meshfold_actors.files.syntax import Syntax, convert, located, parse
from meshfold_actors.files.toml_writer import write_toml
from meshfold_actors.files.values import escape, unescape
from meshfold_actors.names import unknown
from meshfold_actors.ports import schema_of
from meshfold_actors.spec import ActorSpec, ConnectionSpec, NetworkSpec
from meshfold_core.errors import DecodeError, EncodeError, WiringError
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.schema import Schema
from meshfold_core.schema.codec import CODEC_ERRORS, one_line
from meshfold_core.schema.descriptor import read_descriptor
from meshfold_core.schema.json_codec import validated_json

__all__ = (
    "FORMAT",
    "GATEWAY_KEYS",
    "network_of",
    "read_network",
    "schema_from",
    "value_from",
    "write_network",
)

FORMAT: Final = "meshfold-network/1"
#: The tables that only a node can run.
GATEWAY_KEYS: Final = ("routes", "sources", "sinks", "api")
#: The types of generic ports that have a name. Others are written as descriptors.
_TYPES: Final[dict[str, Any]] = {
    "float": float,
    "int": int,
    "bool": bool,
    "str": str,
    "bytes": bytes,
    "json": Any,
}


def read_network(data: bytes | str, syntax: Syntax, name: str) -> NetworkSpec:
    """Read a file.

    :param name: the name of the file, for errors
    :raises WiringError: with the line or path of what is not valid
    """
    return network_of(parse(data, syntax, name), name)


def network_of(document: dict[str, Any], name: str) -> NetworkSpec:
    """Like `read_network`, for a file that is parsed."""
    if not document.keys().isdisjoint(GATEWAY_KEYS):
        raise WiringError(
            f"{name} has routes, sources or sinks, so it needs a node",
            fix="run it with `meshfold network run FILE --node NAME`",
            item=name,
        )
    declared_format = document.pop("format", None)
    if declared_format != FORMAT:
        raise WiringError(
            f"{name}: format is {'missing' if declared_format is None else repr(declared_format):.60}",
            fix=f'this version of Meshfold reads format = "{FORMAT}"',
            item="format",
        )
    return _network(unescape(document, name), name, "")


def _network(given: object, name: str, path: str) -> NetworkSpec:
    """Actors and connections are converted one by one, so that an error has their names."""
    where = f"{name}: {path}"
    document = dict(convert(given, dict[str, Any], where.rstrip(":. ")))
    actors = convert(document.pop("actors", {}), dict[str, Any], f"{where}actors")
    links = convert(document.pop("connections", []), list[dict[str, Any]], f"{where}connections")
    return structs.replace(
        convert(document, NetworkSpec, where.rstrip(":. ")),
        actors={key: _actor(actor, name, f"{path}actors.{key:.100}") for key, actor in actors.items()},
        connections=tuple(_connection(link, f"{where}connections[{at}]") for at, link in enumerate(links)),
    )


def _actor(given: object, name: str, path: str) -> ActorSpec:
    where = f"{name}: {path}"
    document = dict(convert(given, dict[str, Any], where))
    inner = document.pop("network", None)
    types = convert(document.pop("types", {}), dict[str, str | dict[str, Any]], f"{where}.types")
    spec = convert(document, ActorSpec, where)
    if bool(spec.use) == (inner is not None):
        raise WiringError(f"{where} must have either use or network", item=path)
    return structs.replace(
        spec,
        types={port: _descriptor(kind, f"{where}.types") for port, kind in types.items()},
        network=None if inner is None else _network(inner, name, f"{path}.network."),
    )


def _connection(document: dict[str, Any], where: str) -> ConnectionSpec:
    spec = convert(document, ConnectionSpec, where)
    for key in document.get("flow") or ():
        if key not in FlowPolicy.__annotations__:
            raise located(unknown("key", key, FlowPolicy.__annotations__), f"{where}.flow")
    return spec


def _descriptor(kind: str | dict[str, Any], where: str) -> dict[str, Any]:
    if isinstance(kind, dict):
        return kind
    if kind not in _TYPES:
        raise located(unknown("type", kind, _TYPES), where)
    return schema_of(_TYPES[kind]).descriptor()


def _type_name(descriptor: dict[str, Any]) -> str | None:
    return next((name for name, kind in _TYPES.items() if schema_of(kind).descriptor() == descriptor), None)


def schema_from(descriptor: dict[str, Any]) -> Schema[Any]:
    """Return the schema of a generic port. It validates values, although their Python type is unknown.

    :raises SchemaMismatch: if the descriptor is not valid
    """
    if (name := _type_name(descriptor)) is not None:
        return schema_of(_TYPES[name])
    arguments = read_descriptor(descriptor)
    if arguments["kind"] == "json":
        arguments["codec"] = validated_json(descriptor.get("shape", {}))
    return Schema(**arguments)


def value_from(plain: Any, schema: Schema[Any], port: str) -> Any:
    """Return the value of an initial event.

    :raises EncodeError: if it does not match the schema
    """
    try:
        if schema.kind == "json":
            return schema.decode(schema_of(Any).encode(plain, port))
        if schema.kind == "tensor" and isinstance(plain, list):
            return _tensor_from(plain, schema, port)
        return schema.decode(plain) if schema.codec is not None and isinstance(plain, bytes) else plain
    except DecodeError as error:
        raise EncodeError(f"the value for {port} is {error}", route=port, schema=schema.name) from None


def _tensor_from(plain: list[Any], schema: Schema[Any], port: str) -> Any:
    """Return nested lists as a tensor. Axes of the length 1 may be omitted at its front."""
    codec: Any = schema.codec
    try:
        return codec.from_lists(plain)
    except CODEC_ERRORS as error:
        raise EncodeError(
            f"the value for {port} is not a valid {schema.name}: {one_line(error)}",
            route=port,
            schema=schema.name,
        ) from None


def write_network(spec: NetworkSpec, syntax: Syntax, schema_at: Callable[[str], Schema[Any]]) -> bytes:
    """Return the content of a file. Equal declarations in the same order give equal bytes.

    :param schema_at: returns the schema of a port
    :raises WiringError: if a setting is not plain data, or the file could not be read again
    """
    document = escape({"format": FORMAT, **_document(spec, schema_at, "")}, syntax)
    text = (
        write_toml(document)
        if syntax == "toml"
        else json.dumps(document, indent=2, ensure_ascii=False) + "\n"
    )
    data = text.encode(errors="surrogatepass")
    read_network(data, syntax, f"the file of {spec.name}")
    return data


def _document(spec: NetworkSpec, schema_at: Callable[[str], Schema[Any]], prefix: str) -> dict[str, Any]:
    document = _plain(structs.replace(spec, actors={}, initial=()), f"the properties of {spec.name}")
    for link in document.get("connections", ()):
        if "flow" in link:
            link["flow"] = {key: value for key, value in link["flow"].items() if value is not None}
    document["initial"] = [
        {"port": event.port, "value": _plain_value(event.value, schema_at(prefix + event.port))}
        for event in spec.initial
    ]
    document["actors"] = {}
    for name, actor in spec.actors.items():
        table = document["actors"][name] = _plain(
            structs.replace(actor, network=None), f"the settings of {prefix}{name}"
        )
        if actor.types:
            table["types"] = {port: _type_name(kind) or kind for port, kind in actor.types.items()}
        if actor.network is not None and not actor.use:
            table["network"] = _document(actor.network, schema_at, f"{prefix}{name}.")
    return {key: value for key, value in document.items() if value}


def _plain_value(value: Any, schema: Schema[Any]) -> Any:
    if schema.codec is None:
        return value
    return json.loads(schema.encode(value)) if schema.kind == "json" else schema.encode(value)


def _plain(spec: msgspec.Struct, what: str) -> dict[str, Any]:
    try:
        plain: dict[str, Any] = msgspec.to_builtins(spec, builtin_types=(bytes,))
    except (TypeError, RecursionError) as error:
        raise WiringError(f"{what} cannot be saved: {error}", fix="use plain data", item=what) from None
    return plain

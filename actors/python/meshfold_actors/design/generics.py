"""Type inference for generic ports.

Ports that must share a schema form a group: connected ports, and ports of one actor with the same `Var`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_actors.ports import Var, schema_of
from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema import Schema

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member

__all__ = ("Generics",)


@dataclass(slots=True, eq=False)
class _Group:
    """Generic ports with one schema, what they require of it, and the schema if it is known."""

    ports: list[str]
    variables: dict[Var, None]
    schema: Schema[Any] | None = None

    def takes(self, schema: Schema[Any]) -> bool:
        allowed = all(not var.kinds or schema.kind in var.kinds for var in self.variables)
        return allowed and (self.schema is None or self.schema.id == schema.id)

    def default(self) -> Schema[Any] | None:
        strictest = sorted(self.variables, key=lambda var: not var.kinds)
        tried = (
            [self.schema]
            if self.schema
            else [*(var.default for var in strictest), float, int, str, bool, bytes, Any]
        )
        return next(filter(self.takes, map(schema_of, tried)), None)

    def __str__(self) -> str:
        if self.schema is not None:
            return self.schema.name + (f" in {self.schema.unit}" if self.schema.unit else "")
        allowed = sorted((var.kinds for var in self.variables if var.kinds), key=len)
        return " or ".join(allowed[0]) if allowed else "any"


class Generics:
    """The schemas of all ports of a network, as far as they are known.

    A call that raises changes no other actor.
    """

    def __init__(self) -> None:
        self._ports: dict[str, _Group | Schema[Any]] = {}

    def add(self, name: str, member: Member) -> None:
        """Add the ports of an actor. Raises the same error as `fix`."""
        groups: dict[str, _Group] = {}
        for own, port in member.ports.items():
            if isinstance(port.of, Var):
                self._ports[f"{name}.{own}"] = group = groups.setdefault(port.of.name, _Group([], {}))
                group.ports.append(f"{name}.{own}")
                group.variables[port.of] = None
            else:
                self._ports[f"{name}.{own}"] = port.of
        for own, schema in member.types.items():
            self.fix(f"{name}.{own}", schema)

    def known(self, port: str) -> Schema[Any] | None:
        """Return the schema of a port, if it is certain."""
        generic = self._ports[port]
        return generic.schema if isinstance(generic, _Group) else generic

    def fix(self, port: str, schema: Schema[Any]) -> None:
        """Give a port and its group a schema.

        :raises SchemaMismatch: if it cannot have it
        """
        group = self._group(port)
        _require(port, group, schema)
        group.schema = group.schema or schema

    def join(self, source: str, sink: str) -> None:
        """Give two ports the same schema.

        :raises SchemaMismatch: if they cannot have one
        """
        start = self._group(source)
        end = self._group(sink)
        both = _Group([], start.variables | end.variables, start.schema or end.schema)
        if both.default() is None or (end.schema is not None and not both.takes(end.schema)):
            raise SchemaMismatch(
                f"{source} has the type {start}, and {sink} has the type {end}",
                fix=f"convert the values between them, with {_converter(end)}",
                route=sink,
                expected=str(end),
                found=str(start),
            )
        if start is not end:
            small, large = sorted((start, end), key=lambda group: len(group.ports))
            large.variables = both.variables
            large.schema = both.schema
            large.ports += small.ports
            self._ports.update(dict.fromkeys(small.ports, large))

    def choose(self, members: Iterable[tuple[str, Member]]) -> dict[str, Schema[Any]]:
        """Return a schema for every port. Where none is certain, the actor infers it, or it is the default.

        :param members: the actors, producers before their readers
        :raises SchemaMismatch: if an actor infers a schema that its reader cannot have
        """
        chosen: dict[_Group, Schema[Any]] = {}
        by_port: dict[str, Schema[Any]] = {}

        def settled(port: str) -> Schema[Any] | None:
            return self.known(port) or chosen.get(self._group(port))

        def settle(port: str, inferred: Schema[Any] | Var | None) -> Schema[Any]:
            schema = settled(port)
            group = self._group(port)
            if isinstance(inferred, Var):
                preferred = schema_of(inferred)
                inferred = preferred if schema is None and group.takes(preferred) else None
            if inferred is not None:
                _require(port, _Group([], group.variables, schema), inferred)
            by_port[port] = schema or chosen.setdefault(group, inferred or group.default() or schema_of(Any))
            return by_port[port]

        for name, member in members:
            known = {own: settle(f"{name}.{own}", None) for own in member.inputs}
            known |= {own: schema for own in member.outputs if (schema := settled(f"{name}.{own}"))}
            inferred = member.actor.infer(known)
            for own in member.outputs:
                settle(f"{name}.{own}", inferred.get(own))
        return by_port

    def _group(self, port: str) -> _Group:
        generic = self._ports[port]
        return generic if isinstance(generic, _Group) else _Group([], {}, generic)


def _require(port: str, group: _Group, schema: Schema[Any]) -> None:
    if not group.takes(schema):
        raise SchemaMismatch(
            f"{port} has the type {group}, so it cannot have the type {schema.name}",
            fix=f"convert the values with {_converter(group)}",
            route=port,
            expected=str(group),
            found=schema.name,
        )


def _converter(wanted: _Group) -> str:
    function = {"int": "to_int", "float": "to_float", "str": "to_text"}.get(str(wanted))
    return (
        f'template("compute", expression="{function}(value)")'
        if function
        else f"an @actor that returns {wanted}"
    )

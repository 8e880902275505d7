"""Routes: an address and the schema of the values published there."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import Any, Generic, Literal, TypeVar, get_args

from meshfold._native import RouteBase
from meshfold.core.errors import SchemaMismatch, WiringError
from meshfold.core.model.address import Address, escape_token, is_placeholder, unescape_token
from meshfold.core.model.arguments import check_choice
from meshfold.core.schema import Schema

__all__ = ("Route", "Secrecy", "require_same_schema", "route")

T = TypeVar("T")
U = TypeVar("U")
Secrecy = Literal["sealed", "group", "none"]


class Route(RouteBase, Generic[T]):
    """An address and a schema. Values are published on a route and read from it. Make one with `route()`.

    Two routes are equal if their addresses and schemas are equal. Immutable.
    """

    addr: Address
    schema: Schema[T]
    secrecy: Secrecy
    shreddable: bool

    def __new__(
        cls, addr: Address, schema: Schema[T], secrecy: Secrecy = "sealed", shreddable: bool = False
    ) -> Route[T]:
        if secrecy == "group" and addr.placeholders:
            raise WiringError(
                f"the events of {addr.short} are not signed, so nothing would prove their key",
                fix='use secrecy="sealed"',
                item="secrecy",
            )
        self = super().__new__(cls, addr.tag, schema.kind, schema, addr.short)
        self.addr = addr
        self.schema = schema
        self.secrecy = secrecy
        self.shreddable = shreddable
        return self

    @cached_property
    def address(self) -> str:
        """The full address, such as `read.logical.kiln-7.thermal.temperature.meta`."""
        return self.addr.text

    @property
    def text(self) -> str:
        """The short form `kiln-7/thermal/temperature` if plane, layer and variant are the defaults, else the full address."""
        return self.addr.short

    @property
    def tag(self) -> bytes:
        """The 8 bytes that identify the address in event ids."""
        return self.addr.tag

    @property
    def placeholders(self) -> tuple[str, ...]:
        """The names of its placeholders, in order: `("vehicle",)` for `{vehicle}/gps/position`.

        A route with placeholders has the events of all routes that match it. Their key is the name in the place of the
        placeholder. Several names are joined by `/`.
        """
        return tuple(unescape_token(token)[1:-1] for token in self.addr.placeholders)

    def of(self, *names: str) -> Route[T]:
        """Return the route that has these names in the places of the placeholders. Publish on that one.

        >>> kilns = route("{kiln}", "thermal", "celsius", schema=Schema.float())
        >>> event = graph.publish(kilns.of("kiln-7"), 21.5)
        >>> event.route
        <Route kiln-7/thermal/celsius of float>

        :param names: plain text, one for each placeholder
        :raises WiringError: if there are more or fewer, or one cannot be a part of a route
        """
        placeholders = self.addr.placeholders
        if len(names) != len(placeholders) or not all(isinstance(name, str) for name in names):
            raise WiringError(
                f"{self.text} has {len(placeholders)} placeholders, which {names!r} do not fill",
                fix="pass one text for each",
                item=self.text,
            )
        if any(map(is_placeholder, names)):
            raise WiringError(f"a placeholder cannot fill one of {self.text}", item=self.text)
        tokens = map(escape_token, names)
        return self.at(
            Address(*(next(tokens) if part in placeholders else part for part in self.addr.tokens))
        )

    def at(self, address: Address) -> Route[T]:
        """Return a route like this one, with another address."""
        return Route(address, self.schema, self.secrecy, self.shreddable)

    @classmethod
    def parse(cls, text: str, schema: Schema[T]) -> Route[T]:
        """Make a route from its full address or its short form.

        >>> Route.parse("kiln-7/thermal/celsius", Schema.float())
        <Route kiln-7/thermal/celsius of float>


        :raises WiringError: if `text` is not a valid address
        """
        return cls(Address.parse(text), schema)

    def derivative_route(self, stream: str, *, schema: Schema[U]) -> Route[U]:
        """Return a route for another stream with the same owner, family, plane, layer, variant and secrecy.

        >>> celsius.derivative_route("peak", schema=Schema.float())
        <Route kiln-7/thermal/peak of float>


        :param stream: plain text; it is escaped
        :raises WiringError: if the stream is empty, reserved or too long
        """
        addr = replace(self.addr, stream=escape_token(stream))
        return Route(addr, schema, self.secrecy, self.shreddable)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.addr, self.schema, self.secrecy, self.shreddable)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Route) and other.addr == self.addr and other.schema.id == self.schema.id

    def __hash__(self) -> int:
        return hash((self.addr.text, self.schema.id))

    def __repr__(self) -> str:
        return f"<Route {self.text} of {self.schema.name}>"


def route(
    owner: str,
    family: str,
    stream: str,
    *,
    schema: Schema[T],
    plane: str = "read",
    layer: str = "logical",
    variant: str = "meta",
    secrecy: Secrecy = "sealed",
    shreddable: bool = False,
) -> Route[T]:
    """Return a route: a typed address for events. Processes that declare equal routes can exchange events.

    >>> celsius = route("kiln-7", "thermal", "celsius", schema=Schema.float("°C"))
    >>> celsius
    <Route kiln-7/thermal/celsius of float>
    >>> celsius.address
    'read.logical.kiln-7.thermal.celsius.meta'


    :param owner: the device or service that publishes. Plain text, like `family` and `stream`: each is escaped and may then
        have 48 bytes
    :param family: the group of streams, such as `thermal`
    :param stream: the name of the stream in its family
    :param schema: the type of the values
    :param plane: `read`, `write`, `state`, `query` or `debug`
    :param layer: `logical`, `raw`, `bulk`, `internal`, `shadow` or `ephemeral`
    :param variant: the role of the route on its plane, such as `meta`, `event`, `request` or `state`
    :param secrecy: how the mesh protects frames. `sealed` encrypts and signs each frame. `group` encrypts without signing: it
        is cheaper, but every reader of the route can forge frames, so owner and reader must both declare it. `none` sends
        plaintext and taints events TRUST_PLAINTEXT
    :param shreddable: use random keys instead of derived ones, so that `meshfold key shred` can make an epoch unreadable
    :raises WiringError: if a token is empty, reserved or too long, or if plane, layer, variant or secrecy is unknown or does
        not fit
    """
    check_choice("secrecy", secrecy, get_args(Secrecy))
    address = Address.of(owner, family, stream, plane=plane, layer=layer, variant=variant)
    return Route(address, schema, secrecy, shreddable)


def require_same_schema(source: Route[Any], sink: Route[Any], fix: str) -> None:
    """Check that two routes have the same schema.

    :param fix: the advice in the error message
    :raises SchemaMismatch: if the schemas differ
    """
    if source.schema.id != sink.schema.id:
        raise SchemaMismatch(
            f"the schemas of two routes differ: {source.text} has {source.schema}, {sink.text} has {sink.schema}",
            fix=fix,
            route=sink.text,
            expected=sink.schema.name,
            found=source.schema.name,
        )

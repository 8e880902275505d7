"""Routes: an address and the schema of the values published there."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from types import UnionType
from typing import Any, Final, Generic, Literal, TypedDict, TypeVar, Unpack, get_args, overload

from meshfold._native import RouteBase
from meshfold.core.durations import Duration, to_seconds
from meshfold.core.errors import SchemaMismatch, WiringError
from meshfold.core.model.address import Address, escape_token, is_placeholder, unescape_token
from meshfold.core.model.arguments import check_choice
from meshfold.core.schema import Schema

__all__ = (
    "Contract",
    "Route",
    "Secrecy",
    "as_schema",
    "check_route",
    "path_parts",
    "require_same_schema",
    "route",
)

T = TypeVar("T")
U = TypeVar("U")
Secrecy = Literal["sealed", "group", "none"]
Contract = Literal["at_most_once", "at_least_once", "effectively_once", "latest"]
_KEEP_S_MAX: Final = 366 * 86_400
_DELAY_S_MAX: Final = 3600


class Route(RouteBase, Generic[T]):
    """An address and a schema. Values are published on a route and read from it. Make one with `route()`.

    Two routes are equal if their addresses and schemas are equal. Immutable.
    """

    addr: Address
    schema: Schema[T]
    secrecy: Secrecy
    shreddable: bool
    #: whether and how the mesh stores its events, and for how long. A graph alone ignores both
    contract: Contract
    keep: str | None
    #: how long a producer may collect events before it stores them
    delay: str | None

    def __new__(
        cls,
        addr: Address,
        schema: Schema[T],
        secrecy: Secrecy = "sealed",
        shreddable: bool = False,
        contract: Contract = "at_most_once",
        keep: str | None = None,
        delay: str | None = None,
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
        self.contract = contract
        self.keep = keep
        self.delay = delay
        return self

    @property
    def is_durable(self) -> bool:
        """Whether it was declared with a contract that stores its events."""
        return self.contract != "at_most_once"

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
        if len(names) != len(placeholders) or not all(isinstance(name, str) for name in names):  # pyright: ignore[reportUnnecessaryIsInstance]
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

    def at_site(self, site: str) -> Route[T]:
        """Return this route of another site. It is read like any durable route, and `Event.site` names the site.

        >>> fuel = route("engine/fuel/used", float, keep="30d")
        >>> fuel.at_site("oslo")
        <Route engine/fuel/used@oslo of float>
        >>> fuel.at_site("*")
        <Route engine/fuel/used@{site} of float>

        :param site: its name, or `*` for all other sites. Then the key of an event is the name of its site, followed by `/` and
            its own key if it has one
        :raises WiringError: if the name is invalid
        """
        contract: Contract = "latest" if self.contract == "latest" else "at_least_once"
        return Route(self.addr.at_site(site), self.schema, self.secrecy, False, contract)

    def at(self, address: Address) -> Route[T]:
        """Return a route like this one, with another address."""
        return Route(
            address, self.schema, self.secrecy, self.shreddable, self.contract, self.keep, self.delay
        )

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
        addr = replace(self.addr.at_home, stream=escape_token(stream))
        return Route(addr, schema, self.secrecy, self.shreddable)

    def __reduce__(self) -> tuple[Any, ...]:
        options = self.secrecy, self.shreddable, self.contract, self.keep, self.delay
        return type(self), (self.addr, self.schema, *options)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Route) and other.addr == self.addr and other.schema.id == self.schema.id

    def __hash__(self) -> int:
        return hash((self.addr.text, self.schema.id))

    def __repr__(self) -> str:
        return f"<Route {self.text} of {self.schema.name}>"


class _Options(TypedDict, total=False):
    keep: Duration | None
    contract: Contract | None
    delay: Duration | None
    plane: str
    layer: str
    variant: str
    secrecy: Secrecy
    shreddable: bool
    site: str | None


@overload
def route(path: str, /, schema: Schema[T] | type[T], **options: Unpack[_Options]) -> Route[T]: ...


@overload
def route(path: str, /, schema: UnionType, **options: Unpack[_Options]) -> Route[Any]: ...


@overload
def route(
    owner: str, family: str, stream: str, /, schema: Schema[T] | type[T], **options: Unpack[_Options]
) -> Route[T]: ...


@overload
def route(
    owner: str, family: str, stream: str, /, schema: UnionType, **options: Unpack[_Options]
) -> Route[Any]: ...


def route(  # pyright: ignore[reportInconsistentOverload]
    *path: Any,
    schema: Any = None,
    keep: Duration | None = None,
    contract: Contract | None = None,
    delay: Duration | None = None,
    plane: str = "read",
    layer: str = "logical",
    variant: str = "meta",
    secrecy: Secrecy = "sealed",
    shreddable: bool = False,
    site: str | None = None,
) -> Route[Any]:
    """Return a route: a typed address for events. Processes that declare equal routes can exchange events.

    >>> route("kiln-7/thermal/celsius", float)
    <Route kiln-7/thermal/celsius of float>
    >>> route("shop/sales/cents", int, keep="7d").contract
    'at_least_once'
    >>> route("kiln-7", "thermal", "celsius", schema=Schema.float("°C")).address
    'read.logical.kiln-7.thermal.celsius.meta'


    :param path: `OWNER/FAMILY/STREAM`, or these three parts singly. The owner is the device or service that publishes, and
        the family a group of its streams. A part may be a placeholder. Each is plain text: it is escaped, and may then have 48 bytes
    :param schema: the type of the values, or a `Schema`. It may also follow the path without its name
    :param keep: makes the route durable: how long the mesh stores its events, such as `"7d"` or `"forever"`
    :param contract: what `Node.share` describes. None: `at_least_once` with `keep`, else `at_most_once`. Producers and
        readers follow it, unless they pass another one
    :param delay: how long the producer of a durable route may collect events, at most an hour. They then share one frame, which
        saves bytes on the disk and between sites. They wait in memory, so a crash loses them; closing the node and waiting for
        `reached` store them at once
    :param plane: `read`, `write`, `state`, `query` or `debug`
    :param layer: `logical`, `raw`, `bulk`, `internal`, `shadow` or `ephemeral`
    :param variant: the role of the route on its plane, such as `meta`, `event`, `request` or `state`
    :param secrecy: how the mesh protects frames. `sealed` encrypts and signs each frame. `group` encrypts without signing: it
        is cheaper, but every reader of the route can forge frames, so owner and reader must both declare it. `none` sends
        plaintext and taints events TRUST_PLAINTEXT
    :param shreddable: use random keys instead of derived ones, so that `meshfold key shred` can make an epoch unreadable
    :param site: the route is that of another site, or with `*` of all; see `Route.at_site`
    :raises WiringError: if a part is missing, empty, reserved or too long, or an option is unknown or does not fit
    :raises SchemaMismatch: if the type is not supported
    """
    if schema is None and len(path) in (2, 4):
        schema = path[-1]
        path = path[:-1]
    check_choice("secrecy", secrecy, get_args(Secrecy))
    address = Address.of(*path_parts(path), plane=plane, layer=layer, variant=variant)
    contract = contract or ("at_most_once" if keep is None else "at_least_once")
    check_choice("contract", contract, get_args(Contract))
    durations = _keep_text(keep, contract), _delay_text(delay, contract)
    made = Route(address, as_schema(schema), secrecy, shreddable, contract, *durations)
    return made if site is None else made.at_site(site)


def _delay_text(delay: Duration | None, contract: Contract) -> str | None:
    if delay is None:
        return None
    if contract not in ("at_least_once", "latest"):
        fix = 'leave it out, or use keep= or contract="latest"'
        raise WiringError(f"delay= does not apply to `{contract}`", fix=fix, item="delay")
    seconds = to_seconds(delay, "delay")
    if not 0 < seconds <= _DELAY_S_MAX:
        raise WiringError(f"delay cannot be {delay!r}", fix="use a time of at most an hour", item="delay")
    return delay if isinstance(delay, str) else f"{math.ceil(seconds * 1000)}ms"


def path_parts(path: Sequence[object]) -> tuple[str, str, str]:
    """Return owner, family and stream. They are given in one text, or singly.

    :raises WiringError: if they are not three texts
    """
    parts = path
    if len(path) == 1 and isinstance(path[0], str):
        parts = path[0].split("/")
        if any(set(part) & set("{}*>") and not is_placeholder(part) for part in path[0].split("/")):
            raise WiringError(
                f"{path[0]!r:.80} is not a route",
                fix="name each part, or write a placeholder such as {vehicle} for a whole part",
                item="route",
            )
    match parts:
        case (str(owner), str(family), str(stream)):
            return owner, family, stream
        case _:
            raise WiringError(
                f"{', '.join(map(repr, path)):.120} is not the path of a route",
                fix='write it as in route("OWNER/FAMILY/STREAM", float)',
                item="route",
            )


def as_schema(schema: Any) -> Schema[Any]:
    """Return a schema as it is, or the schema of a type.

    :raises WiringError: for None or a text
    :raises SchemaMismatch: if the type is not supported
    """
    if schema is None or isinstance(schema, str):
        raise WiringError(
            f"{schema!r:.80} is not a schema",
            fix='name the type of the values, as in route("OWNER/FAMILY/STREAM", float)',
            item="schema",
        )
    known: Any = schema
    return known if isinstance(schema, Schema) else Schema.of(known)


def _keep_text(keep: Duration | None, contract: Contract) -> str | None:
    if keep is None:
        return None
    if contract in ("at_most_once", "latest"):
        raise WiringError(f"keep= does not apply to `{contract}`", fix="leave one of them out", item="keep")
    if keep == "forever":
        return "forever"
    seconds = to_seconds(keep, "keep")
    if not 0 < seconds <= _KEEP_S_MAX:
        raise WiringError(
            f"keep cannot be {keep!r}", fix='use a time of at most 366 days, or "forever"', item="keep"
        )
    return keep if isinstance(keep, str) else f"{math.ceil(seconds)}s"


def check_route(given: Route[T]) -> Route[T]:
    """Return an argument that should be a route. Raises `WiringError` if it is none."""
    if not isinstance(given, Route):  # pyright: ignore[reportUnnecessaryIsInstance]
        name = given if isinstance(given, str) else "owner/family/stream"
        fix = f'declare it with its type: mf.route("{name:.100}", float)'
        raise WiringError(f"{given!r:.100} is not a route", fix=fix, item="route")
    return given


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

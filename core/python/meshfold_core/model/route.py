"""Routes, which pair an address with the schema of the values published on it."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from types import UnionType
from typing import Any, Final, Literal, NamedTuple, TypedDict, Unpack, get_args, overload

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import SchemaMismatch, WiringError
from meshfold_core.guesses import explain_keywords
from meshfold_core.model.address import Address, escape_token, is_placeholder, unescape_token
from meshfold_core.model.arguments import check_choice
from meshfold_core.schema import Schema
from meshfold_native import RouteBase

__all__ = (
    "LAZY_BYTES_MAX",
    "RETENTION_S_MAX",
    "UNBOUNDED_NS",
    "Route",
    "Secrecy",
    "as_schema",
    "check_route",
    "max_age_ns",
    "path_parts",
    "require_same_schema",
    "route",
)

Secrecy = Literal["sealed", "group", "none"]
#: The `max_age` of events that can be arbitrarily old.
UNBOUNDED_NS: Final = 2**63 - 1
#: The largest `lazy_bytes`.
LAZY_BYTES_MAX: Final = 256 * 1024**3
#: The longest `retention`, besides `forever`.
RETENTION_S_MAX: Final = 100 * 366 * 86_400
_MAX_AGE_S_MAX: Final = 366 * 86_400
_LINGER_S_MAX: Final = 3600
_RETENTION_BYTES: Final = range(2**20, 2**50 + 1)
_RETENTION_EVENTS: Final = range(1, 2**63)


class _Declared(NamedTuple):
    """The validated options that say how the mesh stores and sends a route."""

    retention: str | None = None
    retention_bytes: int | None = None
    retention_events: int | None = None
    latest: bool = False
    linger: str | None = None
    compress: bool | None = None
    local: bool = False
    max_age: str | None = None
    lazy_bytes: int | None = None


_LIVE: Final = _Declared()


class _StorageOptions(TypedDict, total=False):
    retention: Duration | None
    retention_bytes: int | None
    retention_events: int | None
    latest: bool
    linger: Duration | None
    compress: bool | None
    local: bool
    max_age: Duration | None
    lazy_bytes: int | None


class Route[T](RouteBase):
    """A typed address that values are published to and read from. Create one with `route()`.

    Routes are immutable. Two routes are equal if their addresses and schemas are equal.
    """

    addr: Address
    schema: Schema[T]
    secrecy: Secrecy
    _declared: _Declared

    def __new__(
        cls,
        addr: Address,
        schema: Schema[T],
        secrecy: Secrecy = "sealed",
        declared: _Declared = _LIVE,
    ) -> Route[T]:
        if secrecy == "group" and addr.placeholders:
            raise WiringError(
                f"the events of {addr.short} are not signed, so nothing would prove their key",
                fix='use secrecy="sealed"',
                item="secrecy",
            )
        self = super().__new__(cls, addr.tag, addr.home_tag, schema.kind, schema, addr.short)
        self.addr = addr
        self.schema = schema
        self.secrecy = secrecy
        self._declared = declared
        return self

    @property
    def retention(self) -> str | None:
        """How long the mesh retains the route's events.

        A standalone graph ignores this and the other storage options; see `route`.
        """
        return self._declared.retention

    @property
    def retention_bytes(self) -> int | None:
        """The maximum size of the retained events in bytes, or None for the default."""
        return self._declared.retention_bytes

    @property
    def retention_events(self) -> int | None:
        """The maximum number of retained events, or None for no limit."""
        return self._declared.retention_events

    @property
    def latest(self) -> bool:
        """Whether the latest value of each key outlives the retention, as in a compacted topic."""
        return self._declared.latest

    @property
    def linger(self) -> str | None:
        """How long a producer may batch events before it stores them."""
        return self._declared.linger

    @property
    def compress(self) -> bool | None:
        """Whether a producer compresses its batches, or None for the default."""
        return self._declared.compress

    @property
    def local(self) -> bool:
        """Whether the route is stored only on the node that publishes it, and never sent."""
        return self._declared.local

    @property
    def max_age(self) -> str | None:
        """How old an event with its own time is at most when it is published, if that is declared."""
        return self._declared.max_age

    @property
    def lazy_bytes(self) -> int | None:
        """The size of the largest lazy payload in bytes, or None if the route has no lazy payloads."""
        return self._declared.lazy_bytes

    @property
    def is_durable(self) -> bool:
        """Whether the mesh stores the route: it has `retention` or `latest`, or belongs to a remote site."""
        return self.retention is not None or self.latest or self.addr.site is not None

    @property
    def has_history(self) -> bool:
        """Whether the mesh stores every event, and not only the latest values."""
        return self.retention is not None or (self.is_durable and not self.latest)

    @cached_property
    def address(self) -> str:
        """The full address, such as `read.logical.kiln-7.thermal.temperature.meta`."""
        return self.addr.text

    @property
    def text(self) -> str:
        """The short form `kiln-7/thermal/temperature` if plane, layer and variant are the defaults,
        else the full address.
        """
        return self.addr.short

    @property
    def tag(self) -> bytes:
        """The 8 bytes that identify the address in event ids."""
        return self.addr.tag

    @cached_property
    def placeholders(self) -> tuple[str, ...]:
        """The names of the route's placeholders, in order: `("vehicle",)` for `{vehicle}/gps/position`.

        A route with placeholders receives the events of all routes that match it. The `device` of such an
        event is the name that fills the placeholder. Multiple names are joined by `/`.
        """
        return tuple(unescape_token(token)[1:-1] for token in self.addr.placeholders)

    def of(self, *names: str) -> Route[T]:
        """Return the concrete route with the placeholders filled in. Use that route to publish.

        >>> kilns = route("{kiln}", "thermal", "celsius", schema=Schema.float())
        >>> event = graph.publish(kilns.of("kiln-7"), 21.5)
        >>> event.route
        <Route kiln-7/thermal/celsius of float>

        :param names: one unescaped name for each placeholder
        :raises WiringError: if the number of names is wrong, or a name is not valid in a route
        """
        placeholders = self.addr.placeholders
        if len(names) != len(placeholders) or not all(isinstance(name, str) for name in names):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise WiringError(
                f"{self.text} has {len(placeholders)} placeholders, which {names!r} do not fill",
                fix="pass one string for each placeholder",
                item=self.text,
            )
        if any(map(is_placeholder, names)):
            raise WiringError(
                f"cannot fill a placeholder of {self.text} with another placeholder", item=self.text
            )
        tokens = map(escape_token, names)
        return self.at(
            Address(*(next(tokens) if part in placeholders else part for part in self.addr.tokens))
        )

    def at_site(self, site: str) -> Route[T]:
        """Return the route through which this site reads the same route of a remote site.

        You read it like any durable route, and it has the same schema, `latest`, `lazy_bytes` and retention.
        `Event.site` holds the name of the site.

        >>> fuel = route("engine/fuel/used", float, retention="30d")
        >>> fuel.at_site("oslo")
        <Route engine/fuel/used@oslo of float>
        >>> fuel.at_site("*")
        <Route engine/fuel/used@{site} of float>

        :param site: the name of the site, or `*` for all remote sites. With `*`, the site is the device
            of an event, as with a placeholder
        :raises WiringError: if the name is invalid, or the route is `local`
        """
        if self.local:
            raise WiringError(f"{self.text} is local, so no other site can read it", item="site")
        declared = _Declared(
            self.retention,
            self.retention_bytes,
            self.retention_events,
            self.latest,
            lazy_bytes=self.lazy_bytes,
        )
        return Route(self.addr.at_site(site), self.schema, self.secrecy, declared)

    def at(self, address: Address) -> Route[T]:
        """Return a copy of this route with a different address."""
        return Route(address, self.schema, self.secrecy, self._declared)

    def with_options(self, **options: Unpack[_StorageOptions]) -> Route[T]:
        """Return a copy of this route with different storage options.

        The options are `retention`, `retention_bytes`, `retention_events`, `latest`, `linger`, `compress`,
        `local`, `max_age` and `lazy_bytes`.

        >>> Route.parse("shop/sales/cents", Schema.int()).with_options(retention="7d").is_durable
        True

        :raises WiringError: if an option is invalid; see `route`
        """
        merged: dict[str, Any] = {**self._declared._asdict(), **options}
        return Route(self.addr, self.schema, self.secrecy, _validate(**merged))

    @classmethod
    def parse(cls, text: str, schema: Schema[T]) -> Route[T]:
        """Create a route from its full address or its short form.

        >>> Route.parse("kiln-7/thermal/celsius", Schema.float())
        <Route kiln-7/thermal/celsius of float>

        :raises WiringError: if `text` is not a valid address
        """
        return cls(Address.parse(text), schema)

    def derivative_route[U](self, stream: str, *, schema: Schema[U]) -> Route[U]:
        """Return a route for another stream with the same owner, family, plane, layer, variant and secrecy.

        >>> celsius.derivative_route("peak", schema=Schema.float())
        <Route kiln-7/thermal/peak of float>


        :param stream: plain text; it is escaped
        :raises WiringError: if the stream is empty, reserved or too long
        """
        addr = replace(self.addr.at_home, stream=escape_token(stream))
        return Route(addr, schema, self.secrecy)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.addr, self.schema, self.secrecy, self._declared)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Route) and other.addr == self.addr and other.schema.id == self.schema.id

    def __hash__(self) -> int:
        return hash(self.addr.text)

    def __repr__(self) -> str:
        return f"<Route {self.text} of {self.schema.name}>"


class _Options(_StorageOptions, total=False):
    plane: str
    layer: str
    variant: str
    secrecy: Secrecy
    site: str | None


@overload
def route[T](path: str, /, schema: Schema[T] | type[T], **options: Unpack[_Options]) -> Route[T]: ...


@overload
def route(path: str, /, schema: UnionType, **options: Unpack[_Options]) -> Route[Any]: ...


@overload
def route[T](
    owner: str, family: str, stream: str, /, schema: Schema[T] | type[T], **options: Unpack[_Options]
) -> Route[T]: ...


@overload
def route(
    owner: str, family: str, stream: str, /, schema: UnionType, **options: Unpack[_Options]
) -> Route[Any]: ...


@explain_keywords(
    {
        **dict.fromkeys(("key", "key_by"), "pass `key` to `publish`, or `keys` to `publish_many`"),
        **dict.fromkeys(("time", "timestamp"), "pass `time` to `publish`, or `times` to `publish_many`"),
    }
)
def route(  # pyright: ignore[reportInconsistentOverload]
    *path: Any,
    schema: Any = None,
    retention: Duration | None = None,
    retention_bytes: int | None = None,
    retention_events: int | None = None,
    latest: bool = False,
    linger: Duration | None = None,
    compress: bool | None = None,
    local: bool = False,
    max_age: Duration | None = None,
    lazy_bytes: int | None = None,
    plane: str = "read",
    layer: str = "logical",
    variant: str = "meta",
    secrecy: Secrecy = "sealed",
    site: str | None = None,
) -> Route[Any]:
    """Declare a route: a typed address for events, comparable to a topic in Kafka or a subject in NATS.

    Processes that declare equal routes can exchange events.

    >>> route("kiln-7/thermal/celsius", float)
    <Route kiln-7/thermal/celsius of float>
    >>> route("shop/sales/cents", int, retention="7d").is_durable
    True
    >>> route("kiln-7", "thermal", "celsius", schema=Schema.float("°C")).address
    'read.logical.kiln-7.thermal.celsius.meta'

    :param path: `OWNER/FAMILY/STREAM`, as one string or as three arguments. The owner is the device or
        service that publishes, and the family is a group of its streams. Any part may be a placeholder. Each
        part is escaped, and may be up to 48 bytes long after escaping
    :param schema: the type of the values, or a `Schema`. It may also be passed positionally after the path
    :param retention: how long the mesh retains events, such as `"7d"` or `"forever"`. Setting it makes the
        route durable
    :param retention_bytes: the maximum size of the retained events: at least 1 MiB, and unlimited by default.
        Beyond it, the oldest events are deleted, even within the `retention`
    :param retention_events: the maximum number of retained events, unlimited by default. A later run can
        raise any of the three retention limits, but only `meshfold route retention` can lower one
    :param latest: the latest value of each key never expires. Without `retention`, the route is durable, and
        retains only these values
    :param linger: how long the producer of a durable route may batch events, at most one hour. Batched events
        share one frame, which saves space on disk and bandwidth between sites. They are buffered in memory,
        so a crash loses them. Closing the node, or waiting for `reached`, flushes them immediately
    :param compress: compress each batch before it is encrypted. Do not enable this if attacker-controlled
        text can share a batch with secrets, because the compressed size would leak them. By default, only
        sources compress, and only their keys, their times and values that are numbers. False prevents that.
        Only the producer needs this option
    :param local: store the events only on the disk of the node that publishes them, within the same limits
        of retention. The handlers, pipelines and sinks of that node can read them, and nothing is sent
    :param max_age: how old an event with its own `time` is at most when it is published, such as `"30s"`.
        Windows and timers then follow the producer's clock by that much, also while it is quiet. An older
        event is still stored, but may be late. By default only later events close windows, and timers fire
        early. With `"unbounded"`, timers wait for later events, too
    :param lazy_bytes: allow lazy payloads of up to this size, at most 256 GiB. Producers and readers both
        need this option. For a reader without it, an event with a lazy payload is an invalid value
    :param plane: `read`, `write`, `state`, `query` or `debug`
    :param layer: `logical`, `raw`, `bulk`, `internal`, `shadow` or `ephemeral`
    :param variant: the role of the route on its plane, such as `meta`, `event`, `request` or `state`
    :param secrecy: how the mesh protects frames. `sealed` encrypts and signs each frame. `group` encrypts
        without signing, which is cheaper but lets any reader of the route forge frames, so both the owner and
        the reader must declare it. `none` sends plaintext and taints events TRUST_PLAINTEXT. In a closed
        mesh, `group` and `none` need a line in the table `[secrecy]` of the rules
    :param site: the remote site that owns the route, or `*` for all remote sites; see `Route.at_site`
    :raises WiringError: if a part is missing, empty, reserved or too long, or an option is unknown or invalid
    :raises SchemaMismatch: if the type is not supported
    """
    if schema is None and len(path) in (2, 4):
        schema = path[-1]
        path = path[:-1]
    check_choice("secrecy", secrecy, get_args(Secrecy))
    address = Address.of(*path_parts(path), plane=plane, layer=layer, variant=variant)
    declared = _validate(
        retention,
        retention_bytes,
        retention_events,
        latest,
        linger,
        compress,
        local,
        max_age=max_age,
        lazy_bytes=lazy_bytes,
    )
    made = Route(address, as_schema(schema), secrecy, declared)
    return made if site is None else made.at_site(site)


def _validate(
    retention: Duration | None,
    retention_bytes: int | None,
    retention_events: int | None,
    latest: bool,
    linger: Duration | None,
    compress: bool | None,
    local: bool,
    *,
    max_age: Duration | None,
    lazy_bytes: int | None,
) -> _Declared:
    for name, flag in (
        ("latest", latest),
        ("compress", False if compress is None else compress),
        ("local", local),
    ):
        if type(flag) is not bool:
            raise WiringError(f"{name} cannot be {flag!r:.80}", fix="use True or False", item=name)
    for name, limit, valid in (
        ("retention_bytes", retention_bytes, _RETENTION_BYTES),
        ("retention_events", retention_events, _RETENTION_EVENTS),
        ("lazy_bytes", lazy_bytes, range(1, LAZY_BYTES_MAX + 1)),
    ):
        if limit is not None and (type(limit) is not int or limit not in valid):
            fix = f"use a whole number from {valid.start} to {valid[-1]}"
            raise WiringError(f"{name} cannot be {limit!r:.80}", fix=fix, item=name)
    if latest and retention is None and retention_events is not None:
        raise WiringError(
            "retention_events= needs a retention", fix='add retention="7d"', item="retention_events"
        )
    if local:
        _check_local(retention, latest=latest)
    if retention is None and not latest:
        for name, option in (
            ("retention_bytes", retention_bytes),
            ("retention_events", retention_events),
            ("linger", linger),
        ):
            if option is not None:
                raise WiringError(
                    f"{name}= does not apply to a live route", fix='add retention="7d"', item=name
                )
    limits = _retention_text(retention), retention_bytes, retention_events
    return _Declared(
        *limits, latest, _linger_text(linger), compress, local, _max_age_text(max_age, retention), lazy_bytes
    )


def _check_local(retention: Duration | None, *, latest: bool) -> None:
    if retention is None:
        raise WiringError("local=True needs a retention", fix='add retention="7d"', item="local")
    if latest:
        raise WiringError(
            "the values of a local route cannot outlive its retention",
            fix="omit local= or latest=",
            item="local",
        )


def max_age_ns(max_age: Duration | None) -> int | None:
    """Return the option `max_age` in ns. Raises `WiringError` if it is invalid."""
    if max_age is None:
        return None
    if max_age == "unbounded":
        return UNBOUNDED_NS
    seconds = to_seconds(max_age, "max_age")
    if not 0 <= seconds <= _MAX_AGE_S_MAX:
        fix = 'use a duration of at most a year, or "unbounded"'
        raise WiringError(f"max_age cannot be {max_age!r}", fix=fix, item="max_age")
    return round(seconds * 1e9)


def _max_age_text(max_age: Duration | None, retention: Duration | None) -> str | None:
    if max_age is not None and retention is None:
        raise WiringError("max_age= needs a retention", fix='add retention="7d"', item="max_age")
    if (age_ns := max_age_ns(max_age)) is None:
        return None
    return max_age if isinstance(max_age, str) else f"{math.ceil(age_ns / 10**6)}ms"


def _linger_text(linger: Duration | None) -> str | None:
    if linger is None:
        return None
    seconds = to_seconds(linger, "linger")
    if not 0 < seconds <= _LINGER_S_MAX:
        raise WiringError(
            f"linger cannot be {linger!r}", fix="use a duration of at most an hour", item="linger"
        )
    return linger if isinstance(linger, str) else f"{math.ceil(seconds * 1000)}ms"


def path_parts(path: Sequence[object]) -> tuple[str, str, str]:
    """Return the owner, family and stream, given as one string or as three.

    :raises WiringError: if the path does not consist of three strings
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
    """Return a `Schema` unchanged, or the schema of a Python type.

    :raises WiringError: for None or a string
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


def _retention_text(retention: Duration | None) -> str | None:
    if retention is None:
        return None
    if retention == "forever":
        return "forever"
    seconds = to_seconds(retention, "retention")
    if not 0 < seconds <= RETENTION_S_MAX:
        raise WiringError(
            f"retention cannot be {retention!r}",
            fix='use a duration of at most 100 years, or "forever"',
            item="retention",
        )
    return retention if isinstance(retention, str) else f"{math.ceil(seconds)}s"


def check_route[T](given: Route[T]) -> Route[T]:
    """Return the argument if it is a route, and raise `WiringError` otherwise."""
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
            f"the schemas of two routes differ: {source.text} has {source.schema},"
            f" {sink.text} has {sink.schema}",
            fix=fix,
            route=sink.text,
            expected=sink.schema.name,
            found=source.schema.name,
        )

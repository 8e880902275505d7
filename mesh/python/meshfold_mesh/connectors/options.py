"""Validates the arguments of `Node.source` and `Node.sink`."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from meshfold_consensus import LEASE_S
from meshfold_core.durations import Duration, Instant, instant_ns, positive_ns, to_seconds
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.position import Position
from meshfold_core.model.route import Route, check_route, max_age_ns
from meshfold_core.ports.connectors import CollectsReadings, Sink, Source, TakesSetpoints
from meshfold_core.writes.binding import WriteBinding
from meshfold_mesh.connectors.side_routes import quality_route
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.durable.reading_table import IdScope

__all__ = ("SinkOptions", "SourceOptions", "election_of")

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}")
IDS_MAX: Final = 10_000_000
LINGER_S_MAX: Final = 60.0
#: The default linger of a source that has `CollectsReadings`, and that of the others.
STEADY_LINGER_S: Final = 1.0
PROMPT_LINGER_S: Final = 0.05


def election_of(name: str) -> str:
    """Return the name of the election of a source with failover."""
    return f"connectors/{name}"


@dataclass(frozen=True, slots=True)
class SourceOptions:
    """The validated arguments of `Node.source`."""

    name: str
    route: Route[Any]
    failover: bool
    linger_s: float
    silent_s: float | None
    ahead_ns: int | None
    behind_ns: int | None
    ids_max: int
    id_scope: IdScope
    max_age_ns: int | None
    setpoints: WriteBinding[Any, Any] | None
    #: the keys that the source is known to have before it connects
    tag_keys: frozenset[str]
    #: the values of `Reading.kind` that it returns besides `change`
    kinds: frozenset[str]
    is_table: bool

    @classmethod
    def of(
        cls,
        name: str,
        source: object,
        into: Route[Any],
        *,
        failover: bool = False,
        linger: Duration | None = None,
        silent_after: Duration | None = None,
        ahead_max: Duration | None = "1m",
        behind_max: Duration | None = "3650d",
        ids_max: int = 100_000,
        max_age: Duration | None = None,
        setpoints: WriteBinding[Any, Any] | None = None,
    ) -> SourceOptions:
        """Validate the arguments. It raises `WiringError` as documented for `Node.source`."""
        _check(name, source, Source, into)
        if into.placeholders:
            raise WiringError(f"{into.text} has placeholders", fix="fill them with .of(...)", item="into")
        quality_route(into)
        if type(ids_max) is not int or not 1 <= ids_max <= IDS_MAX:
            raise WiringError(f"ids_max cannot be {ids_max!r}", fix=f"use 1 to {IDS_MAX}", item="ids_max")
        default_s = STEADY_LINGER_S if isinstance(source, CollectsReadings) else PROMPT_LINGER_S
        linger_s = default_s if linger is None else to_seconds(linger, "linger")
        if not 0 <= linger_s <= LINGER_S_MAX:
            raise WiringError(f"linger cannot be {linger!r}", fix="use at most a minute", item="linger")
        if into.linger is not None:
            linger_s = max(linger_s, min(to_seconds(into.linger, "linger"), LINGER_S_MAX))
        if setpoints is not None and not isinstance(source, TakesSetpoints):
            raise WiringError(f"{type(source).__name__} does not support setpoints", item="setpoints")
        if setpoints is not None and setpoints.ack is None:
            raise WiringError(
                "without acknowledgements, a writer would not learn that its setpoint was rejected",
                fix="create the binding with acknowledged=True",
                item="setpoints",
            )
        if setpoints is not None and setpoints.state.address == into.address:
            raise WiringError(
                f"{into.text} has the readings, so it cannot also have the state of the setpoints",
                fix="give the setpoints another name",
                item="setpoints",
            )
        silent_s = None if silent_after is None else positive_ns(silent_after, "silent_after") / 1e9
        ahead_ns = None if ahead_max is None else positive_ns(ahead_max, "ahead_max")
        behind_ns = None if behind_max is None else positive_ns(behind_max, "behind_max")
        if is_table := bool(getattr(source, "is_table", False)):
            _check_table(name, into, has_silence=silent_s is not None)
            # A row may be valid from any time.
            ahead_ns = behind_ns = None
        tag_keys = frozenset[str](getattr(source, "tag_keys", ()))
        return cls(
            name,
            into,
            failover,
            linger_s,
            silent_s,
            ahead_ns,
            behind_ns,
            ids_max,
            getattr(source, "id_scope", "time"),
            max_age_ns(into.max_age if max_age is None else max_age),
            setpoints,
            tag_keys,
            frozenset[str](getattr(source, "kinds", ())),
            is_table,
        )

    def checked_time(self, time: Instant | None, now_ns: int) -> int | None:
        """Return the time of a reading in ns. Raises `WiringError` if it is too far from the present."""
        if time is None:
            return None
        time_ns = instant_ns(time, "time")
        if not 0 <= time_ns < 2**63:
            raise WiringError("its time is before 1970 or after 2262", item="time")
        if self.ahead_ns is not None and time_ns > now_ns + self.ahead_ns:
            raise WiringError(
                f"its time is {(time_ns - now_ns) / 1e9:.0f} s ahead of this node's,"
                " and would close windows too early",
                fix="correct the wrong clock, or raise ahead_max",
                item="time",
            )
        if self.behind_ns is not None and time_ns < now_ns - self.behind_ns:
            raise WiringError(
                f"its time is {(now_ns - time_ns) / 86_400e9:.1f} days behind this node's",
                fix="set the device's clock, check the unit of the time, use the time of arrival,"
                " or raise behind_max",
                item="time",
            )
        return time_ns

    def require_own_tags(self, others: Iterable[SourceOptions]) -> None:
        """Raise `WiringError` if another source publishes one of the same tags on the same route.

        Readers would not be able to distinguish their values.
        """
        for other in others:
            if other.route.address == self.route.address and (other.is_table or self.is_table):
                raise WiringError(
                    f"the source {other.name} also has this route, and a table deletes all other keys",
                    fix="give the table its own route",
                    item="into",
                )
            if other.route.address == self.route.address and (shared := other.tag_keys & self.tag_keys):
                raise WiringError(
                    f"the source {other.name} already publishes the tag {min(shared)!r:.100} on this route",
                    fix="give each source its own route, or its own keys",
                    item="into",
                )


@dataclass(frozen=True, slots=True)
class SinkOptions:
    """The validated arguments of `Node.sink`."""

    consumer: ConsumerOptions
    route: Route[Any]
    #: How writes are batched and retried. Its function is not used.
    calls: HandlerSpec
    timeout_s: float

    @classmethod
    def of(
        cls,
        name: str,
        sink: object,
        of: Route[Any],
        *,
        retry: Retry | None = None,
        since: Position | None = None,
        failover: bool = False,
        lease: Duration = LEASE_S,
        batch: int | None = None,
        linger: Duration | None = None,
        timeout: Duration = "30s",
        corrections: bool | None = None,
    ) -> SinkOptions:
        """Validate the arguments. It raises `WiringError` as documented for `Node.sink`."""
        _check(name, sink, Sink, of)
        batch = getattr(sink, "batch", 1000) if batch is None else batch
        linger = getattr(sink, "linger", 0) if linger is None else linger
        spec = HandlerSpec.of(
            len,
            name,
            1,
            retry,
            batch,
            linger,
            provisional=getattr(sink, "provisional", False),
            corrections=getattr(sink, "corrections", None) if corrections is None else corrections,
        )
        calls = replace(spec, is_async=True, takes_events=True)
        consumer = ConsumerOptions.of(name, retry=calls.retry, since=since, failover=failover, lease=lease)
        return cls(consumer, of, calls, positive_ns(timeout, "timeout") / 1e9)


def _check_table(name: str, route: Route[Any], *, has_silence: bool) -> None:
    try:
        route.encode_value(None)
    except MeshfoldError:
        raise WiringError(
            f"{route.text} does not allow null, which the source {name} publishes for a deleted row",
            fix="add `| None` to its type, or nullable = true in a file",
            item="into",
        ) from None
    if not route.latest:
        raise WiringError(
            f"{route.text} forgets the keys of expired events, so the source {name} would miss deletions",
            fix="declare it with latest=True besides its retention",
            item="into",
        )
    if has_silence:
        raise WiringError("the rows of a table are never silent", fix="remove it", item="silent_after")


def _check(name: object, connector: object, kind: type, route: Route[Any]) -> None:
    what = kind.__name__.lower()
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise WiringError(
            f"{name!r:.80} cannot be the name of a {what}",
            fix="use up to 64 of a-z, 0-9, _ and -",
            item="name",
        )
    if isinstance(connector, type) or not isinstance(connector, kind):
        raise WiringError(
            f"the object passed for {name} is not a {what}",
            fix=f"pass an object with the methods of meshfold.connectors.{kind.__name__}",
            item=what,
        )
    if not check_route(route).has_history:
        raise WiringError(
            f"{route.text} does not store its events, so the {what} {name} would lose some",
            fix='declare the route with retention="7d"',
            item=route.text,
        )

"""The options for storing and reading a durable route."""

from dataclasses import dataclass
from typing import Any, Final

import msgspec

from meshfold_consensus import Token
from meshfold_core.durations import to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.store import SIZE_BYTES, SIZE_BYTES_MAX, SIZE_BYTES_MIN, Retention

__all__ = ("ReadOptions", "ShareOptions", "require_durable", "require_reachable")

_FIRST: Final = ParsedPosition("first")


class ShareOptions(msgspec.Struct, frozen=True):
    """How a route is stored."""

    delivery: str
    retention: Retention
    outbox_bytes: int
    token: Token | None

    @classmethod
    def of(
        cls,
        route: Route[Any],
        outbox_bytes: int | None = None,
        token: Token | None = None,
    ) -> ShareOptions:
        """Return the options that follow from the declaration of a route.

        :raises WiringError: if the route is live, or an argument is invalid or does not apply to it
        """
        require_durable(route, "it is not stored")
        if not route.has_history and outbox_bytes is not None:
            fix = "use retention_bytes= on the route"
            raise WiringError("outbox_bytes= does not apply to latest values", fix=fix, item="outbox_bytes")
        if route.local and outbox_bytes is not None:
            fix = "use retention_bytes= on the route"
            raise WiringError("outbox_bytes= does not apply to a local route", fix=fix, item="outbox_bytes")
        if token is not None and not route.latest:
            raise WiringError("token= needs a route with latest=True", item="token")
        if outbox_bytes is not None and outbox_bytes < SIZE_BYTES_MIN:
            raise WiringError(f"outbox_bytes must be at least {SIZE_BYTES_MIN}", item="outbox_bytes")
        age_s = (
            None
            if route.retention is None or route.retention == "forever"
            else to_seconds(route.retention, "retention")
        )
        size_bytes = route.retention_bytes or (SIZE_BYTES_MAX if route.has_history else SIZE_BYTES)
        retention = Retention(age_s, size_bytes, route.retention_events)
        if route.latest and route.has_history:
            return cls(HISTORY_AND_LATEST, retention, outbox_bytes or SIZE_BYTES, token)
        if route.latest:
            # The store must never be full before a snapshot replaces its entries.
            return cls("latest", retention, retention.size_bytes // 4, token)
        if route.local:
            # Its retention evicts rows before the outbox is full.
            outbox_bytes = 2 * retention.size_bytes
        return cls("at_least_once", retention, outbox_bytes or SIZE_BYTES, None)


def require_durable(route: Route[Any], consequence: str) -> None:
    """Check that a route is declared as durable.

    :param consequence: ends the sentence "ROUTE is live, so ..."
    :raises WiringError: if it is live
    """
    if not route.is_durable:
        raise WiringError(
            f"{route.text} is live, so {consequence}",
            fix='declare the route with retention="7d"',
            item=route.text,
        )


def require_reachable(route: Route[Any], level: str) -> None:
    """Raise `WiringError` if the events of a route can never reach an acknowledgement level."""
    if route.local and level in ("broker", "replicated"):
        raise WiringError(
            f"{route.text} is local, so its events never reach the level `{level}`",
            fix="wait for `local` or `processed`",
            item="until",
        )


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How a route is read from the store.

    :raises WiringError: if the time of the position is out of range
    """

    delivery: str
    position: ParsedPosition = _FIRST
    #: for the reader of one stream: whether that takes corrections
    corrections: bool = False

    def __post_init__(self) -> None:
        self.position.check_range()

    @property
    def since_ns(self) -> int | None:
        """As in `ReaderOffset`. An event time starts at the first entry, because uploads can be late."""
        if self.position.kind == "now":
            return self.position.value
        return None if self.position.kind == "last" else 0

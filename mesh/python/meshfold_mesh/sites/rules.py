"""The rules of one end of a link: which routes it sends and accepts, and within which limits."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_mesh.protocol.site_names import address_of
from meshfold_mesh.protocol.store import SIZE_BYTES, SIZE_BYTES_MIN
from meshfold_security.capability import check_pattern, pattern_covers

__all__ = ("ORDINARY", "Budget", "LinkRules", "covered")

#: The rank of routes without priority, if others have priority.
ORDINARY: Final = 65_535
INTERVAL_S_MIN: Final = 0.05
INTERVAL_S_MAX: Final = 3600


def covered(patterns: Iterable[str], address: str) -> bool:
    """Return whether one of the patterns matches a full address."""
    return any(pattern_covers(pattern, address) for pattern in patterns)


class Budget(msgspec.Struct, frozen=True):
    """The bytes that a site may send in each period.

    Periods are counted from the Unix epoch, so a day begins at midnight UTC.
    """

    size_bytes: Annotated[int, msgspec.Meta(ge=1)]
    period_s: Annotated[int, msgspec.Meta(ge=1)]


class LinkRules(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The rules of one end. Patterns are those of grants, such as `read.logical.press-4.>`.

    :raises ConfigError: if a pattern or a number is invalid
    """

    #: the durable routes to send
    routes: tuple[str, ...] = ()
    #: the routes to accept
    accept: tuple[str, ...] = (">",)
    #: the routes that are sent first, in this order. The priority and the budget also apply to the peer,
    #: unless it sets its own
    priority: tuple[str, ...] = ()
    budget: Budget | None = None
    #: how long events wait for the remote site, and how long the journal retains received events
    retention_s: float = 30 * 86_400
    #: the size limit of each route in the journal
    retention_bytes: int = SIZE_BYTES
    #: the time between two statements
    interval_s: float = 1.0
    #: the routes whose newest events are sent first, and those whose metadata is sent ahead of the payloads
    newest_first: tuple[str, ...] = ()
    metadata_first: tuple[str, ...] = ()
    #: whether the end gets no keys for the routes that it sends. Otherwise it may read their metadata, for
    #: `why` and traces
    blind: bool = False

    def __post_init__(self) -> None:
        for pattern in (*self.routes, *self.accept, *self.priority, *self.newest_first, *self.metadata_first):
            try:
                check_pattern(pattern)
            except FrameRejected:
                fix = "write a full address, or its first tokens and >"
                raise ConfigError(f"{pattern!r} is not a pattern", fix=fix, item=pattern) from None
        if not (0 < self.retention_s <= 1e10 and SIZE_BYTES_MIN <= self.retention_bytes <= 2**50):
            raise ConfigError(
                "a link's retention must be a positive time and at least 1MiB", item="retention"
            )
        if not INTERVAL_S_MIN <= self.interval_s <= INTERVAL_S_MAX:
            raise ConfigError(
                f"the interval must be from {INTERVAL_S_MIN} to {INTERVAL_S_MAX} s", item="interval"
            )
        if self.budget is not None and min(self.budget.size_bytes, self.budget.period_s) < 1:
            raise ConfigError("a budget needs a size and a period above 0", item="budget")

    @property
    def interval_ms(self) -> int:
        """`interval_s` in ms."""
        return int(self.interval_s * 1000)

    def rank(self, channel: str) -> int | None:
        """Return the index of a channel's route in `priority`, or `ORDINARY` if it is not listed.

        Return None if no route has priority.
        """
        places = (
            place
            for place, pattern in enumerate(self.priority)
            if pattern_covers(pattern, address_of(channel))
        )
        return next(places, ORDINARY) if self.priority else None

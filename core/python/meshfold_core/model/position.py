"""`Position`: where reading a durable route starts.

Every method, command, HTTP operation and gateway file that takes a position parses it here, so a position has
one meaning. A reader that cannot start at some kind of position rejects it.
"""

import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, TypeAlias

from meshfold_core.durations import TimeBound, age_ns, bound_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.clocks import SystemClock

__all__ = ("ParsedPosition", "Position", "PositionKind", "consumer_start", "parse_position")

#: `"first"`, `"last"`, `"now"`, a sequence number such as `"seq:42"`, or an event time. An integer is always
#: an event time in nanoseconds, like `event.time`.
Position: TypeAlias = Literal["first", "last", "now"] | TimeBound
PositionKind: TypeAlias = Literal["first", "last", "now", "seq", "time"]

_SEQ: Final = re.compile(r"seq:([1-9][0-9]{0,17})")
_NOTATIONS: Final[dict[PositionKind, str]] = {
    "first": '"first"',
    "last": '"last"',
    "now": '"now"',
    "seq": 'a sequence number such as "seq:42"',
    "time": 'an event time with a time zone, such as "2026-03-02T08:00Z", or "2h" for two hours ago',
}


class ParsedPosition(NamedTuple):
    """A valid position."""

    kind: PositionKind
    #: the sequence number, the event time in ns, or for `now` the wall clock in ns when it was parsed
    value: int = 0
    #: if the event time was written as an age, and so is another one each time that it is parsed
    age_ns: int | None = None

    @property
    def event_time_ns(self) -> int | None:
        """The event time, if the position is one."""
        return self.value if self.kind == "time" else None

    def check_range(self) -> None:
        """Raise `WiringError` for a time that an offset cannot hold. Only a query can start there."""
        if not 0 <= self.value < 2**63:
            raise WiringError("since= is out of range", fix="use a time from 1970 to 2261", item="since")


def parse_position(
    position: Position, kinds: Sequence[PositionKind] = tuple(_NOTATIONS), name: str = "since"
) -> ParsedPosition:
    """Validate a position.

    :param kinds: the kinds at which the caller can start
    :param name: the name of the option, for errors
    :raises WiringError: if it is not a position, or is of another kind
    """
    parsed = _parse(position)
    if parsed is None or parsed.kind not in kinds:
        problem = "is not a valid position" if parsed is None else "is a position that is not supported here"
        fix = "use " + " or ".join(_NOTATIONS[kind] for kind in kinds)
        raise WiringError(f"{name}={position!r:.100} {problem}", fix=fix, item=name)
    return parsed


def consumer_start(since: Position | None) -> ParsedPosition:
    """Return where a consumer without a checkpoint starts.

    It cannot be `now`, which would be another position after each restart and on each node.

    :raises WiringError: if `since` is invalid
    """
    start = parse_position("first" if since is None else since, ("first", "last", "seq", "time"))
    start.check_range()
    return start


def _parse(position: Position) -> ParsedPosition | None:
    if position == "first":
        return ParsedPosition("first")
    if position == "last":
        return ParsedPosition("last")
    if position == "now":
        return ParsedPosition("now", SystemClock.wall_ns())
    if isinstance(position, str) and (match := _SEQ.fullmatch(position)):
        return ParsedPosition("seq", int(match[1]))
    try:
        return ParsedPosition("time", bound_ns(position, "since"), age_ns(position))
    except WiringError:
        return None

"""The commands of the query plane, and the request that carries one."""

import re
from typing import Any, Final, TypeAlias, get_args

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice

__all__ = (
    "COMMANDS",
    "Audit",
    "BufferStats",
    "Catalog",
    "Command",
    "CreditStats",
    "Describe",
    "ExplainJoin",
    "Latest",
    "OpenPayload",
    "Replay",
    "Request",
    "ShadowOf",
    "Subscribers",
    "Taints",
    "Topology",
    "Trace",
    "Validate",
    "Watch",
    "Watermark",
    "Writers",
    "command_of",
)

#: Default and largest number of rows in one page.
PAGE_ROWS: Final = 100
PAGE_ROWS_MAX: Final = 1000
DEADLINE_MS: Final = 5000


def _snake(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


class _Base(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="command", tag=_snake):
    pass


class Catalog(_Base, frozen=True):
    """Lists routes by address. `prefix` selects addresses that begin with it."""

    prefix: str = ""


class Describe(_Base, frozen=True):
    """Returns everything about one route: its readers, writers and taints."""

    route: str


class Topology(_Base, frozen=True):
    """Lists routes and operators, and their connections."""


class Latest(_Base, frozen=True):
    """Returns the newest retained event of a route."""

    route: str


class Watch(_Base, frozen=True):
    """Returns the next `count` events of a route, each on its own page. Ends at the deadline."""

    route: str
    count: int = 10


class Replay(_Base, frozen=True):
    """Returns the retained events of a route from `first_seq` to `last_seq`, oldest first."""

    route: str
    first_seq: int = 1
    last_seq: int | None = None


class Trace(_Base, frozen=True):
    """Returns the retained causes of an event, nearest first."""

    event: str


class Watermark(_Base, frozen=True):
    """Returns the watermark of each operator that uses event time."""


class BufferStats(_Base, frozen=True):
    """Returns the counters of the edges of one route or of all routes."""

    route: str | None = None


class CreditStats(_Base, frozen=True):
    """Returns how many events one route or each route accepts now without waiting."""

    route: str | None = None


class ShadowOf(_Base, frozen=True, tag="shadow"):
    """Returns the requested, reported and effective value of a write binding, by its request route."""

    route: str


class Subscribers(_Base, frozen=True):
    """Lists the readers of a route."""

    route: str


class Writers(_Base, frozen=True):
    """Lists the writers of a route."""

    route: str


class Taints(_Base, frozen=True):
    """Lists the taints of a route's retained events, each with its first event."""

    route: str


class Validate(_Base, frozen=True):
    """Lists problems of the wiring, failures and losses."""


class ExplainJoin(_Base, frozen=True):
    """Returns how one join or all joins are executed, the reason, and the distribution of their keys."""

    name: str | None = None


class OpenPayload(_Base, frozen=True):
    """Returns the payload bytes of a retained event."""

    event: str


class Audit(_Base, frozen=True):
    """Lists the audit log from entry `since`."""

    since: int = 0


Command: TypeAlias = (
    Catalog
    | Describe
    | Topology
    | Latest
    | Watch
    | Replay
    | Trace
    | Watermark
    | BufferStats
    | CreditStats
    | ShadowOf
    | Subscribers
    | Writers
    | Taints
    | Validate
    | ExplainJoin
    | OpenPayload
    | Audit
)

COMMANDS: Final[dict[str, type[Any]]] = {kind.__struct_config__.tag: kind for kind in get_args(Command)}


class Request(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A command with its page and deadline.

    :param limit: the number of rows in the page, 1 to 1000
    :param after: `next` of the previous page. Empty: the first page
    :param deadline_ms: the time in ms after which the request fails with an error response
    """

    command: Command
    limit: int = PAGE_ROWS
    after: str = ""
    deadline_ms: int = DEADLINE_MS

    def checked(self) -> Request:
        """Check the page and the deadline, and return the request.

        :raises WiringError: if one is out of range
        """
        if not 1 <= self.limit <= PAGE_ROWS_MAX:
            raise WiringError(
                f"a page cannot have {self.limit} rows", fix=f"use 1 to {PAGE_ROWS_MAX}", item="limit"
            )
        if not 1 <= self.deadline_ms <= 3_600_000:
            raise WiringError(
                f"the deadline cannot be {self.deadline_ms} ms",
                fix="use 1 ms to one hour",
                item="deadline_ms",
            )
        return self


def command_of(name: str, fields: dict[str, Any]) -> Command:
    """Create a command from its name and fields.

    :raises WiringError: for an unknown command or field, or a missing one
    """
    check_choice("query", name, COMMANDS)
    kind = COMMANDS[name]
    try:
        return msgspec.convert({"command": name, **fields}, kind)  # type: ignore[no-any-return]
    except msgspec.ValidationError as error:
        raise WiringError(f"query {name}: {error}", fix=(kind.__doc__ or "").strip(), item="query") from None

"""Checks the options of `Node.share` and `Node.read` for durable routes."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal

import msgspec

from meshfold.consensus import Token
from meshfold.core import Route
from meshfold.core.durations import Duration, as_text
from meshfold.core.errors import ConfigError, WiringError
from meshfold.mesh.base.durations import parse_duration
from meshfold.mesh.protocol.store import SIZE_BYTES, SIZE_BYTES_MIN, Retention

__all__ = ("ReadOptions", "ShareOptions")

KEEP: Final = "7d"
NAME_MAX: Final = 128


@dataclass(frozen=True, slots=True)
class ShareOptions:
    """How a route is stored."""

    contract: str
    retention: Retention
    outbox_bytes: int
    token: Token | None
    #: whether the route is the output of a work
    by_work: bool = False

    @classmethod
    def of(
        cls,
        contract: str,
        keep: Duration | None,
        keep_bytes: int | None,
        keep_events: int | None,
        outbox_bytes: int | None,
        token: Token | None,
    ) -> ShareOptions:
        """Return the options with their defaults.

        :raises WiringError: if one is invalid, or does not apply to the contract
        """
        latest = contract == "latest"
        if latest and (keep, keep_events, outbox_bytes) != (None, None, None):
            raise WiringError(
                "`latest` keeps one value of each key, without an age limit",
                fix="use keep_bytes only",
                item="keep",
            )
        if token is not None and not latest:
            raise WiringError("token= needs the contract `latest`", item="token")
        try:
            age_s = (
                None
                if latest or keep == "forever"
                else parse_duration(as_text(KEEP if keep is None else keep, "keep"), "keep")
            )
            size_bytes = SIZE_BYTES if keep_bytes is None else keep_bytes
            retention = msgspec.convert(
                {"age_s": age_s, "size_bytes": size_bytes, "events": keep_events}, Retention
            )
        except ConfigError as error:
            raise WiringError(error.what, fix=f"{error.fix}, or `forever`", item="keep") from None
        except msgspec.ValidationError:
            what = f"keep_bytes must be a whole number from {SIZE_BYTES_MIN}, and keep_events one from 1"
            raise WiringError(what, item="keep") from None
        if outbox_bytes is not None and outbox_bytes < SIZE_BYTES_MIN:
            raise WiringError(f"outbox_bytes must be at least {SIZE_BYTES_MIN}", item="outbox_bytes")
        # The store of `latest` must never be full before a snapshot replaces its entries.
        return cls(contract, retention, size_bytes // 4 if latest else outbox_bytes or SIZE_BYTES, token)

    def for_output(self, route: Route[Any]) -> ShareOptions:
        """Return the options of a work for one of its outputs. The `keep` of the route replaces that of the work."""
        options = self
        if route.keep is not None:
            options = ShareOptions.of(self.contract, route.keep, self.retention.size_bytes, None, None, None)
        return replace(options, by_work=True)


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How a route is read from the store.

    :raises WiringError: if an option is invalid, or does not apply to the contract
    """

    contract: str
    name: str | None
    since: Literal["first", "last"] | int | datetime | None

    def __post_init__(self) -> None:
        since = self.since
        if self.contract in ("latest", "at_most_once") and (self.name, since) != (None, None):
            raise WiringError(
                f"name= and since= do not apply to `{self.contract}`", fix="leave them out", item="since"
            )
        if self.contract == "effectively_once" and self.name is None:
            raise WiringError(
                "`effectively_once` stores its position under a name", fix="pass name=", item="name"
            )
        if self.name is not None and not (0 < len(self.name) <= NAME_MAX and self.name.isprintable()):
            raise WiringError(f"a reader's name has 1 to {NAME_MAX} printable characters", item="name")
        if isinstance(since, datetime):
            valid = since.tzinfo is not None and 0 <= since.timestamp() < 2**33
        else:
            valid = since in (None, "first", "last") or (type(since) is int and 0 < since < 2**63)
        if not valid:
            fix = 'use "first", "last", an event number from 1, or a datetime with a time zone'
            raise WiringError(f"since={since!r} is not a place in a route", fix=fix, item="since")

    def check_fit(self, route: Route[Any]) -> None:
        """Return if a route can be read with these options.

        :raises WiringError: if it has placeholders, and they ask for latest values
        """
        if route.placeholders and self.contract == "latest":
            raise WiringError(
                f"{route.text} has placeholders, which do not work with `latest`",
                fix="read single routes, or read all events and use `graph.latest_by_key`",
                item=route.text,
            )

    @property
    def since_ns(self) -> int | None:
        """As in `Position`."""
        if isinstance(self.since, datetime):
            return int(self.since.timestamp() * 10**6) * 1000
        return None if self.since == "last" else 0

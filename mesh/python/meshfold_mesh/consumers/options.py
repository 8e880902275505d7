"""`ConsumerOptions`: the options that all kinds of consumers have in common."""

from dataclasses import dataclass
from typing import Final

from meshfold_consensus import LEASE_S
from meshfold_core.durations import Duration, EventDuration, event_ns, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.position import ParsedPosition, Position, consumer_start
from meshfold_mesh.durable.options import ReadOptions
from meshfold_mesh.member.consumer_names import is_valid_name

__all__ = ("PARTITIONS_MAX", "ConsumerOptions")

#: The default and the lowest limit for a state at the broker. A large state takes about ten times its saved
#: size in memory, so the default suits a worker with 512 MiB.
STATE_BYTES: Final = 32 * 1024 * 1024
STATE_BYTES_MIN: Final = 1024 * 1024
PARTITIONS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class ConsumerOptions:
    """Validated options. `Node.pipeline` describes them."""

    name: str
    #: None selects the default for the kind of consumer.
    retry: Retry | None
    start: ParsedPosition
    failover: bool
    partitions: int | None
    lease_s: float
    state_bytes: int
    key_version: int = 1
    #: how long after their time the results of a pipeline may be corrected; None is until they expire
    closed_after_ns: int | None = None

    @classmethod
    def of(
        cls,
        name: str,
        *,
        retry: Retry | None = None,
        since: Position | None = None,
        failover: bool = False,
        partitions: int | None = None,
        lease: Duration = LEASE_S,
        state_bytes: int | None = None,
        key_version: int = 1,
        closed_after: EventDuration | None = None,
    ) -> ConsumerOptions:
        """Return the options. `partitions` implies `failover`.

        :raises WiringError: if one is invalid
        """
        if not isinstance(name, str) or not is_valid_name(name):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise WiringError(
                f"{name!r:.80} is not a valid consumer name",
                fix="use at most about 40 characters from a-z, 0-9 and . _ / -",
                item="name",
            )
        if retry is not None and not isinstance(retry, Retry):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise WiringError(f"retry cannot be {retry!r:.80}", fix="pass mf.Retry(times)", item="retry")
        if partitions is not None and not (type(partitions) is int and 1 <= partitions <= PARTITIONS_MAX):
            raise WiringError(
                f"{name} cannot have {partitions} partitions",
                fix=f"use 1 to {PARTITIONS_MAX}",
                item="partitions",
            )
        if type(key_version) is not int:
            raise WiringError(
                f"key_version cannot be {key_version!r:.80}", fix="pass an integer", item="key_version"
            )
        state_bytes = STATE_BYTES if state_bytes is None else state_bytes
        if type(state_bytes) is not int or state_bytes < STATE_BYTES_MIN:
            raise WiringError(
                f"state_bytes of {name} cannot be {state_bytes!r:.80}",
                fix="pass an integer of at least 1 MiB",
                item="state_bytes",
            )
        has_failover = failover or partitions is not None
        start = consumer_start(since)
        lease_s = to_seconds(lease, "lease")
        after_ns = None if closed_after is None else event_ns(closed_after, "closed_after")
        return cls(name, retry, start, has_failover, partitions, lease_s, state_bytes, key_version, after_ns)

    def reading(self) -> ReadOptions:
        """Return the options for the store."""
        return ReadOptions("at_least_once", self.start)

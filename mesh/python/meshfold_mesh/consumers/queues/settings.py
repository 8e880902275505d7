"""The declaration of a queue."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from meshfold_core.durations import to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.flow.mailbox import MailboxConfig
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route, require_same_schema
from meshfold_mesh.consumers.dead_letters import DEAD_BYTES_MAX
from meshfold_mesh.delivery.handler_spec import check_corrections
from meshfold_mesh.durable.options import ReadOptions
from meshfold_mesh.member.consumer_names import consumer_pattern
from meshfold_native import JobTable

__all__ = ("QueueSettings",)

#: The backoffs add up to 15 minutes, so that jobs survive an outage of a service that they depend on.
DEFAULT_RETRY: Final = Retry(20, backoff=1.0, backoff_max=60.0)
#: Leases in the table never end by time: the host ends those of silent consumers.
_ENDLESS_S: Final = 1e9
DEFAULT_GROUP: Final = "consumers"
_MIB: Final = 1024 * 1024
#: Payload bytes of the jobs in the mailbox: by default, and at most.
JOBS_BYTES: Final = 2 * _MIB
JOBS_BYTES_MAX: Final = 16 * _MIB
CAPACITY_MAX: Final = 16_384
#: Up to this many delayed jobs do not count towards the capacity.
DELAYED_MAX: Final = 4096
#: Room in the state for the metadata of a job, and for new jobs and results.
ENTRY_BYTES: Final = 512
BATCHES_BYTES: Final = 8 * _MIB


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The arguments of `Node.queue`, which documents their errors."""

    name: str
    jobs: Route[Any]
    config: MailboxConfig
    results: Route[Any] | None
    dead_letter_route: Route[Any] | None
    #: groups that keep their jobs while they have no consumers
    groups: tuple[str, ...]
    #: where it begins without a checkpoint; None is the first stored job
    start: ReadOptions | None = None
    #: None keeps what an earlier run was declared with
    corrections: bool | None = None

    @classmethod
    def of(
        cls,
        name: str,
        jobs: Route[Any],
        config: MailboxConfig,
        results: Route[Any] | None,
        dead_letter_route: Route[Any] | None,
        groups: Iterable[str] | None,
        start: ReadOptions | None = None,
        *,
        corrections: bool | None = None,
    ) -> QueueSettings:
        """Fill in the defaults."""
        for route in (jobs, results, dead_letter_route):
            if route is not None and route.placeholders:
                raise WiringError(
                    f"a queue cannot use {route.text}, which has placeholders",
                    fix="use a pipeline to forward its events to a single route",
                    item=route.text,
                )
        config = replace(config, retry=config.retry or DEFAULT_RETRY)
        if groups is None:
            groups = () if config.delivery_mode == "mpmc_replicated" else DEFAULT_GROUP
        return cls(
            name,
            jobs,
            config,
            results,
            dead_letter_route,
            (groups,) if isinstance(groups, str) else tuple(groups),
            start,
            check_corrections(corrections),
        )

    def __post_init__(self) -> None:
        consumer_pattern(self.name)
        given = self.config
        if given.ordering_policy == "latest_only":
            raise WiringError(
                f"{self.name} never overflows, because further jobs wait in {self.jobs.text}",
                fix="choose another ordering_policy",
                item="ordering_policy",
            )
        if given.capacity > CAPACITY_MAX or self.jobs_bytes > JOBS_BYTES_MAX:
            raise WiringError(
                f"a queue holds at most {CAPACITY_MAX} jobs with {JOBS_BYTES_MAX} bytes in memory",
                fix=f"use a lower limit: further jobs wait in {self.jobs.text}",
                item="capacity",
            )
        if self.dead_letter_route is not None:
            require_same_schema(
                self.jobs, self.dead_letter_route, "give dead_letter_route the schema of the jobs"
            )
        if not self.groups and not self.replicated:
            raise WiringError(f"{self.name} has no consumer group", fix="name one in `groups`", item="groups")
        if not to_seconds(given.lease, "lease") > 0:
            raise WiringError(
                f"a lease cannot last {given.lease} s", fix="use a value greater than 0", item="job_lease"
            )
        self.table()

    @property
    def replicated(self) -> bool:
        """Whether a consumer may have a group of its own."""
        return self.config.delivery_mode == "mpmc_replicated"

    @property
    def attempts_max(self) -> int:
        """How often a job is delivered before it becomes a dead letter."""
        return (self.config.retry or DEFAULT_RETRY).times + 1

    @property
    def jobs_bytes(self) -> int:
        """The limit for the payloads in the mailbox."""
        return self.config.max_bytes or JOBS_BYTES

    @property
    def state_bytes(self) -> int:
        """The limit for a commit. Jobs and dead letters can turn into each other, so both count twice."""
        entries = self.config.capacity + DELAYED_MAX
        return 2 * (self.jobs_bytes + DEAD_BYTES_MAX) + entries * ENTRY_BYTES + BATCHES_BYTES

    @property
    def results_schema(self) -> bytes:
        """The description of the schema of the results; empty if there are none."""
        return b"" if self.results is None else self.results.schema.description

    def table(self) -> JobTable:
        """Return an empty mailbox."""
        capacity = self.config.capacity + DELAYED_MAX
        rules = replace(self.config, capacity=capacity, max_bytes=self.jobs_bytes, lease=_ENDLESS_S)
        return JobTable(self.jobs, rules.policy(pauses_by_key=True))

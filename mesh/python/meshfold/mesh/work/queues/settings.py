"""The declaration of a queue."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from meshfold._native import JobTable
from meshfold.core import MailboxDescriptor, Route
from meshfold.core.errors import WiringError
from meshfold.core.model.route import require_same_schema
from meshfold.mesh.member.work_names import work_pattern
from meshfold.mesh.work.queues.dead_letters import DEAD_BYTES_MAX

__all__ = ("QueueSettings",)

DEFAULT_DESCRIPTOR: Final = MailboxDescriptor(capacity=1024, delivery_mode="mpmc_unique")
DEFAULT_GROUP: Final = "consumers"
_MIB: Final = 1024 * 1024
#: Payload bytes of the jobs in the mailbox: by default, and at most.
JOBS_BYTES: Final = 2 * _MIB
JOBS_BYTES_MAX: Final = 16 * _MIB
CAPACITY_MAX: Final = 16_384
#: Room in the state for the metadata of a job, and for new jobs and results.
ENTRY_BYTES: Final = 512
BATCHES_BYTES: Final = 8 * _MIB


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The arguments of `Node.queue`, which says what they raise."""

    name: str
    jobs: Route[Any]
    descriptor: MailboxDescriptor
    results: Route[Any] | None
    poison: Route[Any] | None
    #: groups that keep their jobs while they have no consumers
    groups: tuple[str, ...]

    @classmethod
    def of(
        cls,
        name: str,
        jobs: Route[Any],
        descriptor: MailboxDescriptor | None,
        results: Route[Any] | None,
        poison: Route[Any] | None,
        groups: Iterable[str] | None,
    ) -> QueueSettings:
        """Fill in the defaults."""
        descriptor = descriptor or DEFAULT_DESCRIPTOR
        if groups is None:
            groups = () if descriptor.delivery_mode == "mpmc_replicated" else DEFAULT_GROUP
        return cls(
            name, jobs, descriptor, results, poison, (groups,) if isinstance(groups, str) else tuple(groups)
        )

    def __post_init__(self) -> None:
        work_pattern(self.name)
        given = self.descriptor
        if (
            given.overflow_policy != "block"
            or given.spill is not None
            or given.ordering_policy == "latest_only"
        ):
            raise WiringError(
                f"{self.name} never overflows, because further jobs wait in {self.jobs.text}",
                fix="leave out overflow_policy, spill and latest_only",
                item="descriptor",
            )
        if given.capacity > CAPACITY_MAX or self.jobs_bytes > JOBS_BYTES_MAX:
            raise WiringError(
                f"a queue holds at most {CAPACITY_MAX} jobs with {JOBS_BYTES_MAX} bytes in memory",
                fix=f"use less: further jobs wait in {self.jobs.text}",
                item="capacity",
            )
        if self.poison is not None:
            require_same_schema(self.jobs, self.poison, "give the poison route the schema of the jobs")
        if not self.groups and not self.replicated:
            raise WiringError(f"{self.name} has no consumer group", fix="name one in `groups`", item="groups")
        self.table()

    @property
    def replicated(self) -> bool:
        """Whether a consumer may have a group of its own."""
        return self.descriptor.delivery_mode == "mpmc_replicated"

    @property
    def jobs_bytes(self) -> int:
        """The limit for the payloads in the mailbox."""
        return self.descriptor.max_bytes or JOBS_BYTES

    @property
    def state_bytes(self) -> int:
        """The limit for a commit. Jobs and dead letters can turn into each other, so both count twice."""
        return 2 * (self.jobs_bytes + DEAD_BYTES_MAX) + self.descriptor.capacity * ENTRY_BYTES + BATCHES_BYTES

    @property
    def schemas(self) -> bytes:
        """The ids of the schemas that host and consumers must agree on."""
        return self.jobs.schema.id + (b"" if self.results is None else self.results.schema.id)

    def table(self) -> JobTable:
        """Return an empty mailbox."""
        return JobTable(self.jobs, replace(self.descriptor, max_bytes=self.jobs_bytes).policy())

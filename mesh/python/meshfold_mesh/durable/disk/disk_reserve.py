"""Keeps a local route, which has no quota, out of the last tenth of its disk.

Shortly before that, the route's oldest events are deleted. Those that a running consumer has not processed
stay, so the outbox becomes full instead.
"""

from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.local_rows import LocalOutboxes
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.protocol.store import SIZE_BYTES, SIZE_BYTES_MAX, Retention

__all__ = ("DiskReserve",)

#: This fraction of the disk stays free.
RESERVED_PARTS: Final = 10
#: Deleting begins earlier by this fraction of the disk, which takes the events between two calls of `keep`.
MARGIN_PARTS: Final = 128
#: Whatever else fills the disk, a route may use this fraction of it, up to `SIZE_BYTES`.
GUARANTEED_PARTS: Final = 32
#: One call deletes at most this much, so that the writes behind it do not wait for long.
DELETED_BYTES_MAX: Final = 256 * 1024 * 1024


class DiskReserve:
    """The free space that one outbox leaves."""

    def __init__(
        self, outboxes: LocalOutboxes, outbox: Outbox, route: Route[Any], retention: Retention
    ) -> None:
        self._outboxes = outboxes
        self._outbox = outbox
        self._route = route
        self._limit_bytes = outbox.limit_bytes
        self._subject = f"disk for {outbox.rows.name}"
        #: A start on a disk that is already too full deletes nothing, unless the outbox exceeds this size.
        self._kept_bytes = SIZE_BYTES if retention.size_bytes == SIZE_BYTES_MAX else retention.size_bytes
        #: the size of the outbox at the last call, unless the disk was short of space
        self._checked_bytes: int | None = None
        self._is_first = True

    async def keep(self) -> None:
        """Delete what has no room on the disk, and limit the outbox. Raises the errors of `LocalStore`."""
        outbox = self._outbox
        size_bytes = outbox.size_bytes
        if size_bytes == self._checked_bytes:
            return
        total_bytes, free_bytes = await outbox.rows.store.disk_space()
        margin_bytes = total_bytes // MARGIN_PARTS
        if self._is_first:
            self._is_first = False
            self._kept_bytes = min(self._kept_bytes, size_bytes + margin_bytes)
        allowed_bytes = max(
            size_bytes + free_bytes - total_bytes // RESERVED_PARTS - margin_bytes,
            min(SIZE_BYTES, total_bytes // GUARANTEED_PARTS),
            self._kept_bytes,
        )
        outbox.withheld_bytes = max(0, self._limit_bytes - allowed_bytes - margin_bytes)
        outbox.notify()
        is_short = free_bytes < total_bytes // RESERVED_PARTS + 2 * margin_bytes
        self._checked_bytes = None if is_short else size_bytes
        if size_bytes > allowed_bytes:
            self._outboxes.problems.report(
                self._subject,
                f"the oldest processed events of {self._route.text} are deleted before their retention ends,"
                " because local routes leave a tenth of their disk free",
                fix="free space on that disk, or give the route a shorter retention",
                severity="warning",
            )
            excess_bytes = min(size_bytes - allowed_bytes, DELETED_BYTES_MAX)
            await outbox.evict_oldest(excess_bytes, self._outboxes.unprocessed(self._route))
        elif not is_short:
            self.clear_warning()

    def clear_warning(self) -> None:
        """Clear the warning, if there is one."""
        self._outboxes.problems.clear(self._subject)

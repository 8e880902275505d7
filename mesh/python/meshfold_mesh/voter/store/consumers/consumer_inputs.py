"""Finds a durable consumer by a route that it reads."""

from collections import Counter

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.model.address import Address
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.voter.store.catalog.store_catalog import PREFIX, TASK_RECORD

__all__ = ("ConsumerInputs",)


class ConsumerInputs:
    """An index of the registered tasks. It is updated for as long as the log is open."""

    def __init__(self, log: RaftLog) -> None:
        #: the number of tasks of each consumer, by the pattern of an input
        self._tasks: dict[str, Counter[str]] = {}
        log.state.observe(f"{PREFIX}consumer/", self._count)

    def _count(self, key: str, value: bytes, times: int) -> None:
        task = TASK_RECORD.decode(value)
        for route in () if task.is_removed else task.routes:
            pattern = parse_address(route).pattern
            tasks = self._tasks.setdefault(pattern, Counter())
            tasks[task.name] += times
            if not tasks[task.name]:
                del tasks[task.name]
            if not tasks:
                del self._tasks[pattern]

    def consumer_of(self, address: Address) -> str:
        """Return the name of a consumer whose inputs include a route, or an empty string."""
        patterns = [""]
        for token in address.tokens:
            patterns = [f"{start}.{end}" for start in patterns for end in (token, "*")]
        return min((name for pattern in patterns for name in self._tasks.get(pattern[1:], ())), default="")

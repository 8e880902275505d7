"""Deduplication of retried commands.

`AppliedCommands` records the ids of recently applied commands, so that a retry is not applied twice. The
number of ids is bounded for each writer, so a busy writer cannot evict the ids of the others. The state
depends only on the commands and their order, and is therefore the same on every voter.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

__all__ = ("AppliedCommands",)

#: How many ids are kept of one writer, and of all writers together.
WRITER_MAX: Final = 4096
COMMANDS_MAX: Final = 32_768
#: The first bytes of a command's id identify its writer.
WRITER_BYTES: Final = 8


class AppliedCommands:
    """The log indexes of recently applied commands, by command id."""

    def __init__(self) -> None:
        #: by writer; the writer of the last command is at the end
        self._writers: OrderedDict[bytes, OrderedDict[bytes, int]] = OrderedDict()
        self._count = 0

    def index_of(self, command_id: bytes) -> int | None:
        """Return the index at which the command was applied.

        Returns None if the command was not applied, or if its id has been evicted.
        """
        commands = self._writers.get(command_id[:WRITER_BYTES])
        return None if commands is None else commands.get(command_id)

    def add(self, command_id: bytes, index: int) -> None:
        """Record an applied command."""
        writer = command_id[:WRITER_BYTES]
        commands = self._writers.setdefault(writer, OrderedDict())
        self._writers.move_to_end(writer)
        commands[command_id] = index
        self._count += 1
        if len(commands) > WRITER_MAX:
            self._evict_oldest(writer)
        if self._count > COMMANDS_MAX:
            self._evict_oldest(next(iter(self._writers)))

    def _evict_oldest(self, writer: bytes) -> None:
        commands = self._writers[writer]
        commands.popitem(last=False)
        self._count -= 1
        if not commands:
            del self._writers[writer]

    def dump(self) -> list[tuple[bytes, int]]:
        """Return all ids and indexes, in an order from which `load` restores the same state."""
        return [item for commands in self._writers.values() for item in commands.items()]

    def load(self, dumped: Iterable[tuple[bytes, int]]) -> None:
        """Replace all ids and indexes by those that `dump` returned."""
        self._writers.clear()
        self._count = 0
        for command_id, index in dumped:
            self.add(command_id, index)

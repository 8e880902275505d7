"""A node's copy of the bearer tokens, and its age. Both survive a restart.

tokens.json       the table
tokens-confirmed  when the voters last confirmed a table: wall clock in ms 8 | version of that table
"""

import contextlib
from typing import Final

import msgspec

from meshfold_core.record_codec import Codec
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.tokens import TokenTable
from meshfold_security import CLOCK_MS_MAX

__all__ = ("TokenCopy",)

_SAVED: Final = Codec("member.tokens", TokenTable, "json")


class TokenCopy:
    """Loads the files of an earlier run, and writes them in the background."""

    def __init__(self, me: ThisNode) -> None:
        self._clock = me.clock
        self._files = me.store.restart_state
        self._table_path = self._files.folder / "tokens.json"
        self._time_path = self._files.folder / "tokens-confirmed"
        self.table = TokenTable()
        #: by the monotonic clock: the last confirmation, and the last one that was saved
        self._confirmed_ms: int | None = None
        self._saved_ms: int | None = None
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._load()

    def _load(self) -> None:
        self.table = _SAVED.decode(self._table_path.read_bytes())
        raw = self._time_path.read_bytes()
        age_ms = self._clock.now_ms() - int.from_bytes(raw[:8], "big")
        # A power failure can leave the time of a newer table beside an older table. After the clock was set
        # back, the age is unknown, too.
        if raw[8:] == self.table.version.encode() and age_ms >= -CLOCK_MS_MAX:
            self._confirmed_ms = self._clock.mono_ms() - max(0, age_ms)

    def age_ms(self) -> int | None:
        """Return the time since the last confirmation. None if it is unknown."""
        return None if self._confirmed_ms is None else self._clock.mono_ms() - self._confirmed_ms

    def confirm(self, table: TokenTable, asked_ms: int, save_interval_ms: int) -> bool:
        """Apply a response of the voters, and return whether the table has changed.

        :param asked_ms: when the query was sent, by the monotonic clock
        :param save_interval_ms: how often the time of an unchanged table is saved
        """
        self._confirmed_ms = asked_ms
        has_changed = table.version != self.table.version
        if has_changed:
            self.table = table
            if self._files.writer is not None:
                self._files.writer.put(self._table_path, _SAVED.encode(table))
        if has_changed or self._saved_ms is None or asked_ms - self._saved_ms >= save_interval_ms:
            self.save_time()
        return has_changed

    def save_time(self) -> None:
        """Save the time of the last confirmation."""
        if self._files.writer is not None and (age_ms := self.age_ms()) is not None:
            self._saved_ms = self._confirmed_ms
            time = max(0, self._clock.now_ms() - age_ms).to_bytes(8, "big")
            self._files.writer.put(self._time_path, time + self.table.version.encode())

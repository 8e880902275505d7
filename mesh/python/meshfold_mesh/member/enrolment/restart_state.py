"""The state that a node must persist across restarts to stay secure, as files in its folder.

Each file is replaced atomically and fsynced.

running     locked while a process runs as this node
start       start record of the last incarnation (SR1)
windows     replay windows; present between a clean stop and the next start
policy      the highest policy record this node has seen (PR1)
voter-list  the newest voter list, and the certificates of the issuers
keys        the last complete key packet, and when a voter was last heard
key-updates the later key packets
wrap        record of the newest wrapping key (WR1)
schemas     the schemas with which it has shared live routes
outboxes    empty; tells the next run to look for unsent events in `durable.db`
shredded    epochs of shreddable routes that this node has confirmed to have erased
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_mesh.base.files import FileWriter, write_private
from meshfold_mesh.base.folders import FolderLock
from meshfold_security import Identity, NodeKeys, PolicyRecord, StartRecord, WrapRecord
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = ("RestartState",)

SHREDDED_MAX: Final = 65_536
#: This cap leaves room in the 32-bit counter of wrapping keys even if the clock is far ahead.
WRAP_SECONDS_MAX: Final = 2**32 - 2**24


class RestartState:
    """The files of one node. One process at a time may use them."""

    def __init__(self, folder: Path) -> None:
        #: The folder of the files.
        self.folder = folder
        #: when the incarnation before this one began, or 0
        self.previous_start_hlc = NO_STAMP
        #: writes files in the background; None for a node that changes nothing on disk
        self.writer: FileWriter | None = None
        #: held by the process that runs as this node
        self.lock = FolderLock(
            folder,
            "process that is this node",
            name="running",
            fix="stop that process, or use another name: two processes with one identity count as a clone",
        )

    def acquire(self) -> None:
        """Become the one process that runs as this node. Idempotent.

        :raises ConfigError: if the node is open in this or another process, or the folder cannot be used
        """
        try:
            self.lock.acquire()
        except ConfigError as error:
            if not (error.fields.get("in_use") and self.lock.is_held_by_this_process()):
                raise
            raise ConfigError(
                f"the node with the state directory {self.folder} is already open in this process",
                fix="close it first, by leaving its `with` block or closing the exit stack that has entered"
                " it; in a notebook that no longer has that stack, restart the kernel",
                **error.fields,
            ) from None

    def begin(
        self, keys: NodeKeys, cluster: bytes, incarnation: bytes, at_hlc: Stamp
    ) -> tuple[StartRecord, bytes | None]:
        """Order this incarnation after the last one. The start record is on disk on return.

        :param at_hlc: the time of the start
        :returns: the start record, and the replay windows:
            empty after an unclean stop, None for the first incarnation
        :raises ConfigError: if the last start record is damaged or of another node
        :raises OSError: if the folder cannot be written
        """
        raw = self._read("start")
        predecessor = bytes(8)
        windows = None
        if raw is not None:
            last = self._last_start(raw, keys, cluster)
            # Every later run of a rejected copy must follow the rejected incarnation, because the policy
            # names only that one.
            predecessor = (
                last.predecessor if self._is_refused(last.tag, last.predecessor) else last.incarnation
            )
            windows = self._read("windows") or b""
            self.previous_start_hlc = last.hlc
            at_hlc = max(at_hlc, Stamp(last.hlc + 1))
        record = StartRecord.issue(keys, cluster, incarnation, predecessor, at_hlc)
        (self.folder / "windows").unlink(missing_ok=True)
        # This also syncs the folder, and with it the removal of the windows.
        self._write("start", record.raw)
        return record, windows

    def _is_refused(self, tag: bytes, incarnation: bytes) -> bool:
        try:
            return (tag, incarnation) in PolicyRecord.parse(self.policy() or b"").decided
        except FrameRejected:
            return False

    def _last_start(self, raw: bytes, keys: NodeKeys, cluster: bytes) -> StartRecord:
        path = self.folder / "start"
        try:
            last = StartRecord.parse(raw, cluster=cluster)
        except FrameRejected as error:
            raise ConfigError(
                f"{path} is damaged: {error}",
                fix="restore it; without it the node is treated as a clone",
                item="start",
            ) from None
        if last.node_pub != keys.node_pub:
            raise ConfigError(
                f"{self.folder} holds the state of another node: {last.tag.hex()}, and not {keys.tag.hex()}",
                fix="run each node in its own folder, and never copy one node's files into another's",
                item="start",
            )
        return last

    def save_windows(self, data: bytes) -> None:
        """Write the replay windows of a clean stop. They are on disk on return."""
        self._write("windows", data)

    def policy(self) -> bytes | None:
        """The highest policy record seen."""
        return self._read("policy")

    def save_in_background(self, on_done: Callable[[Path, OSError | None], None]) -> None:
        """Create the `writer`. Without this call `save_policy` does nothing.

        :param on_done: see `FileWriter`
        """
        self.writer = FileWriter(on_done)

    def save_policy(self, raw: bytes) -> None:
        """Write a newer policy record in the background.

        A power failure may restore the previous record. That is safe, because a starting node requests the
        newest record from a voter, and uses its own only during the grace period.
        """
        if self.writer is not None:
            self.writer.put(self.folder / "policy", raw)

    def wrap(self, keys: NodeKeys, cluster: bytes) -> WrapRecord | None:
        """The record of the current wrapping key, if the first one was ever replaced."""
        raw = self._read("wrap")
        return WrapRecord.parse(raw, cluster=cluster, node_pub=keys.node_pub) if raw else None

    def announced_wrap(self, keys: NodeKeys, identity: Identity) -> WrapRecord | None:
        """Like `wrap`, but also repairs a missing record.

        If an earlier run stopped after replacing the key and before writing the record, the record is written
        now.
        """
        last = self.wrap(keys, identity.cluster)
        known = last.wrap_pub if last is not None else Identity.parse(identity.raw).wrap_pub
        return last if keys.wrap_pub == known else self._write_wrap(keys, identity.cluster, last)

    def rotate_wrap(self, keys: NodeKeys, identity: Identity) -> WrapRecord:
        """Replace the wrapping key. Write and return its record."""
        last = self.wrap(keys, identity.cluster)
        keys.rotate_wrap()
        return self._write_wrap(keys, identity.cluster, last)

    def _write_wrap(self, keys: NodeKeys, cluster: bytes, last: WrapRecord | None) -> WrapRecord:
        # Base the counter on the clock, so that a node restored from an image supersedes the records of its
        # lost runs.
        counter = max(last.counter + 1 if last else 1, min(int(time.time()), WRAP_SECONDS_MAX))
        record = WrapRecord.issue(keys, cluster, counter)
        self._write("wrap", record.raw)
        return record

    @property
    def database_path(self) -> Path:
        """The file with the outboxes, the offsets of consumers, and the state of operators."""
        return self.folder / "durable.db"

    @property
    def outboxes_path(self) -> Path:
        """The marker file that exists if the node has durable routes whose outboxes every run must send."""
        return self.folder / "outboxes"

    @property
    def shredded_path(self) -> Path:
        """The file with the erased epochs."""
        return self.folder / "shredded"

    def shredded(self) -> frozenset[str]:
        """The epochs erased here, as `ADDRESS EPOCH`."""
        raw = self._read("shredded")
        return frozenset(raw.decode().split("\n")) if raw else frozenset()

    def record_shredded(self, names: frozenset[str]) -> None:
        """Add epochs that were erased."""
        kept = sorted(self.shredded() | names)[-SHREDDED_MAX:]
        self._write("shredded", "\n".join(kept).encode())

    def _read(self, name: str) -> bytes | None:
        try:
            return (self.folder / name).read_bytes()
        except FileNotFoundError:
            return None

    def _write(self, name: str, data: bytes) -> None:
        write_private(self.folder / name, data)

    def close(self) -> None:
        """Finish background writes, and let another process run as this node. Blocks. Idempotent."""
        if self.writer is not None:
            self.writer.close()
            self.writer = None
        self.lock.release()

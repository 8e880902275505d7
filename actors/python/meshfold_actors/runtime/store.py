"""Persistence of a network, as consistent snapshots that are each written in one transaction.

A tick runs only once its inputs are in a snapshot, and its results are sent only once they are in one,
together with its state. Ticks continue while a snapshot is being written, so one write commits many of them.
Only actors that have changed are written.
"""

import functools
import threading
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_actors.report import NetworkEvent, reason_of
from meshfold_actors.runtime.installed import Host, InstalledActor, Saved
from meshfold_actors.runtime.spool import Rows, Spool
from meshfold_core.errors import MeshfoldError, StoreDamaged, WiringError
from meshfold_core.formats import Format
from meshfold_core.kernel.initial_events import digest_of
from meshfold_core.record_codec import Codec
from meshfold_native import between_turns, is_closed

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.backlog import Backlog, Slot
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_core.model.route import Route
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("Store",)


#: An actor is stored in parts of this size, because a value of a keyspace is limited.
_PART_BYTES: Final = 4 << 20
#: How often to look for changes that nobody announces, such as those of native actors, in seconds.
_POLL_S: Final = 0.5
#: The same while events wait for room.
_WAITING_S: Final = 0.02
_ACTOR: Final = Codec("network.actor", tuple[str, list[bytes], bytes, int, bool])
_EVENT: Final = Codec("network.waiting_event", tuple[str, str, bytes])


class Store:
    """The part of a keyspace that belongs to one network, and the thread that writes it.

    :param actors: the actors that are installed, and `edges` the connections. They change only under `lock`
    :param bell: set when there is something to write
    """

    def __init__(
        self,
        keyspace: Keyspace,
        host: Host,
        backlog: Backlog,
        actors: Mapping[str, InstalledActor],
        edges: Mapping[Any, object],
        bell: threading.Event,
    ) -> None:
        self._keys = keyspace.prefix("network", host.network)
        self._host = host
        self._backlog = backlog
        self._actors = actors
        self._edges = edges
        self._bell = bell
        self.lock = threading.RLock()
        #: changes that were collected but not written, and the numbers to confirm when they are
        self._rows: Rows = {}
        self._marks: dict[LocalStep, int] = {}
        self._failed = False
        self._parts: dict[str, int] = {}
        self._written: dict[str, Saved] = {}
        self._thread: threading.Thread | None = None

    # Reading

    @functools.cached_property
    def crashed(self) -> bool:
        """Whether the last run ended without `close`."""
        return self._keys.get("running") is not None

    def actor(self, name: str, member: Member) -> Saved | None:
        """Return what is stored of an actor.

        :raises StoreDamaged: if it cannot be read
        """
        with self.lock:
            # What this process has written or deleted belongs to an actor that was removed.
            ours = name in self._written or self._keys.full_key(("actor", name, 0)) in self._rows
            parts = [] if ours else [entry.value for entry in self._keys.scan("actor", name)]
            if not parts:
                return None
            data = b"".join(parts)
            self._parts[name] = len(parts)
        form, stages, memory, waiting, queued = self._decode(name, data, _ACTOR)
        try:
            return Saved(form, stages, member.memory.loaded(memory, name), waiting, queued)
        except WiringError as error:
            raise self._damaged(name, error.what) from None

    def waiting(self, members: Mapping[str, Member]) -> list[tuple[Slot, bytes, int]]:
        """Return the values that waited for room, each with its input and its number.

        :raises StoreDamaged: if one cannot be read
        """
        waiting: list[tuple[Slot, bytes, int]] = []
        for entry in self._keys.scan("backlog"):
            name, own, data = self._decode("an event", entry.value, _EVENT)
            waiting.append(((members[name].key if name in members else None, own), data, int(entry.key[1])))
        return waiting

    def is_new(self, port: str, values: Sequence[bytes]) -> bool:
        """Record the initial events of an input. Return False if an earlier run had the same ones."""
        digest = digest_of(values)
        self._rows[self._keys.full_key(("initial", port))] = digest
        return self._keys.get(("initial", port)) != digest

    def spool(self, source: Route[Any], sink: Route[Any]) -> Spool:
        """Attach a durable connection."""
        return Spool(
            self._host.graph, source, sink, self._keys.prefix("spool", source.text, sink.text), self._bell.set
        )

    def _decode[T](self, what: str, data: bytes, codec: Codec[T]) -> T:
        Format.NETWORK_STORE.check(int.from_bytes(data[:1]), self._keys.path)
        if data[:1] != bytes([Format.NETWORK_STORE.version]):
            raise self._damaged(what, "the format is unknown")
        try:
            return codec.decode(data[1:])
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise self._damaged(what, str(error)) from None

    def _damaged(self, what: str, why: str) -> StoreDamaged:
        return StoreDamaged(
            f"the data that {self._host.network} has stored for {what} cannot be read: {why}",
            fix="start the version that wrote it, restore a backup, or use a new store",
            path=str(self._keys.path),
            offset=0,
        )

    # Writing

    def start(self) -> None:
        """Write snapshots from now on."""
        self._rows[self._keys.full_key("running")] = b""
        self._thread = threading.Thread(
            target=self._run, name=f"meshfold store {self._host.network}", daemon=True
        )
        self._bell.set()
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread."""
        thread = self._thread
        self._thread = None
        self._bell.set()
        if thread is not None:
            thread.join()

    def commit(self) -> bool:
        """Write a snapshot, and release whatever was waiting for it. Return whether events were delivered.

        :raises StoreUnavailable: if it cannot be written. The next call tries again
        """
        with self.lock:
            if self._failed:
                # The last write has failed. Without a new snapshot, the queues fill and the producers wait.
                self.write()
            between_turns(self._host.graph, self.collect)
            for step, number in self.write().items():
                step.control("confirm", number)
            spools = [spool for spool in self._spools() if spool.waiting]
            moved = (
                between_turns(self._host.graph, lambda: [spool.deliver() for spool in spools])
                if spools
                else []
            )
            return self._backlog.deliver() or any(moved)

    def collect(self, *, last: bool = False) -> None:
        """Take a snapshot. Call it between two turns.

        :param last: the network stops, and sends nothing more
        """
        if is_closed(self._host.graph):
            return
        key = self._keys.full_key
        for name in self._written.keys() - self._actors.keys():
            self._put_actor(name, b"")
            del self._written[name], self._parts[name]
        for name, actor in self._actors.items():
            saved = actor.save()
            before = self._written.get(name)
            if before is None or saved.stages != before.stages or saved.memory is not before.memory:
                memory = saved.memory.save(name)
                self._put_actor(
                    name, _encode(_ACTOR, (saved.form, saved.stages, memory, saved.waiting, saved.queued))
                )
                self._written[name] = saved
            if actor.step is not None and (number := actor.step.gauges()["unconfirmed"]):
                self._marks[actor.step] = number
        for number, entry in self._backlog.changes().items():
            backlog = None if entry is None else self._backlog.inputs.get(entry[0])
            self._rows[key(("backlog", number))] = (
                _encode(_EVENT, (backlog[0], entry[0][1], entry[1])) if entry and backlog else None
            )
        for spool in self._spools():
            self.take(spool)
        if last:
            self._rows[key("running")] = None

    def _put_actor(self, name: str, data: bytes) -> None:
        count = -(-len(data) // _PART_BYTES)
        for part in range(max(count, self._parts.get(name, 0))):
            piece = data[part * _PART_BYTES : (part + 1) * _PART_BYTES]
            self._rows[self._keys.full_key(("actor", name, part))] = piece or None
        self._parts[name] = count

    def take(self, spool: Spool) -> None:
        """Make the changes of a durable connection part of the next snapshot."""
        self._rows.update(spool.collect())

    def write(self) -> dict[LocalStep, int]:
        """Write what was collected, and return how far each actor is on disk.

        Raises the same errors as `Keyspace.put`.
        """
        self._failed = True
        if self._rows:
            self._keys.apply_all([(key, value, None) for key, value in self._rows.items()])
        self._failed = False
        marks = self._marks
        self._marks = {}
        self._rows = {}
        return marks

    def _spools(self) -> list[Spool]:
        return [edge for edge in [*self._edges.values()] if isinstance(edge, Spool)]

    def _run(self) -> None:
        failure = ""
        while True:
            waits = len(self._backlog) or any(spool.waiting for spool in self._spools())
            self._bell.wait(_WAITING_S if waits and not failure else _POLL_S)
            self._bell.clear()
            if self._thread is None or is_closed(self._host.graph):
                return
            try:
                if self.commit():
                    self._bell.set()
                failure = ""
            except MeshfoldError as error:
                if failure != (failure := reason_of(error)):
                    self._host.reports.add(NetworkEvent(kind="failed", error=failure))


def _encode[T](codec: Codec[T], record: T) -> bytes:
    return bytes([Format.NETWORK_STORE.version]) + codec.encode(record)

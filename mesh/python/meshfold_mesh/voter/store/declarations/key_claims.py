"""Gives each key of a route to the first node whose source reads it.

The record `durable/keys/ADDRESS NODE SOURCE` has the keys of one source. They are named after the node, so
its successor has them, too. They are free once it is retired, or has restarted and does not read them again.
"""

import asyncio
import contextlib
from itertools import batched
from typing import Final
from weakref import WeakValueDictionary

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.source_keys import (
    CLAIMED_KEYS_MAX,
    DIGEST_BYTES,
    SOURCE_CLAIM,
    ClaimKeys,
    TakenKeys,
)
from meshfold_mesh.rpc.request_work import RequestWork
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.catalog.keys_record import KEYS_RECORD, KeysRecord
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.store_catalog import PREFIX
from meshfold_security import Identity

__all__ = ("KeyClaims",)

#: Seconds in which a node that has restarted must read a key again, once another node asks for it.
RECLAIM_S: Final = 600.0
#: The runs of nodes for which that time is counted.
RUNS_MAX: Final = 4096
#: Comparing so many bytes of records is one unit of work.
BYTES_PER_WORK: Final = 64


def _digests(joined: bytes) -> list[bytes]:
    return list(map(bytes, batched(joined, DIGEST_BYTES, strict=True)))


class KeyClaims:
    """Serves `source_claim` on the leading voter."""

    def __init__(
        self, handlers: Handlers, trust: MeshTrust, log: RaftLog, quotas: RecordQuotas, work: RequestWork
    ) -> None:
        self._trust = trust
        self._log = log
        self._quotas = quotas
        self._work = work
        self._locks = WeakValueDictionary[str, asyncio.Lock]()
        #: by a node's tag and incarnation: when another node has first asked for a key of its earlier runs
        self._asked_s = BoundedDict[tuple[bytes, bytes], float](RUNS_MAX)
        handlers.serve(SOURCE_CLAIM, self._claim)

    async def _claim(self, sender: Identity, query: ClaimKeys) -> TakenKeys:
        prefix = f"{PREFIX}keys/{Address.parse(query.route).text} "
        size_bytes = sum(len(saved.value) for saved in self._log.state.snapshot(prefix).values())
        await self._work.throttle(sender, size_bytes // BYTES_PER_WORK)
        async with self._locks.setdefault(prefix, asyncio.Lock()):
            # Proves that this voter leads, and has every record.
            await self._log.get(prefix)
            free = set(query.keys)
            taken: dict[str, list[bytes]] = {}
            for key, saved in self._log.state.snapshot(prefix).items():
                other = KEYS_RECORD.decode(saved.value)
                is_partner = query.failover and other.failover and key.endswith(f" {query.source}")
                if other.node == sender.name or is_partner:
                    continue
                if self._trust.is_retired_tag(other.tag):
                    await self._log.delete(key)
                elif held := self._held(other, free):
                    free -= held
                    taken.setdefault(other.node, []).extend(sorted(held))
            # At its quota, a source still learns which keys belong to others.
            with contextlib.suppress(TooLarge):
                await self._record(f"{prefix}{sender.name} {query.source}", sender, query, free)
        return TakenKeys(taken)

    def _held(self, record: KeysRecord, keys: set[bytes]) -> set[bytes]:
        """Return which of some keys a source still has."""
        held = keys.intersection(_digests(record.keys + record.earlier_keys))
        directory = self._trust.directory
        if not (held and directory.alive(record.tag) and (run := directory.incarnation(record.tag))):
            return held
        current = held.intersection(_digests(record.keys)) if run == record.incarnation else set[bytes]()
        if current == held:
            return held
        now_s = asyncio.get_running_loop().time()
        if (record.tag, run) not in self._asked_s:
            self._asked_s[record.tag, run] = now_s
        return held if now_s < self._asked_s[record.tag, run] + RECLAIM_S else current

    async def _record(self, key: str, sender: Identity, query: ClaimKeys, keys: set[bytes]) -> None:
        saved = self._log.state.values.get(key)
        if saved is None and not keys:
            return
        current: list[bytes] = []
        earlier: list[bytes] = []
        if saved is not None:
            known = KEYS_RECORD.decode(saved.value)
            earlier = _digests(known.earlier_keys)
            if known.incarnation == query.incarnation:
                current = _digests(known.keys)
            else:
                earlier = _digests(known.keys) + earlier
        current = list(dict.fromkeys([*current, *sorted(keys)]))[:CLAIMED_KEYS_MAX]
        # One that it has asked for is either current, or now belongs to another node.
        asked = set(query.keys)
        earlier = [digest for digest in earlier if digest not in asked][:CLAIMED_KEYS_MAX]
        record = KeysRecord(
            sender.name, sender.tag, query.failover, query.incarnation, b"".join(current), b"".join(earlier)
        )
        value = KEYS_RECORD.encode(record, level=5)
        if saved is None or saved.value != value:
            with self._quotas.reserved((key.removeprefix(PREFIX), value)):
                await self._log.put(key, value)

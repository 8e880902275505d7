"""Stores the end of the origins of retired nodes and removed sites, which cannot report that themselves.

The entry follows all events of the writer, so every reader, replay and link sees it at the same place. It is
repeated at intervals that double: a route without other writers has no other source of the time of storage,
by which its last windows close, and a reader may have lagged beyond the retention.

The tasks of a consumer with failover outlast their nodes, so the entry names them. It is stored again when
one of them is removed.
"""

import asyncio
from collections.abc import Container
from typing import Final

from meshfold_core.model.address import Address
from meshfold_mesh.durable.entry import RETIREMENT_SEQ
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.producer_groups import GROUPS_MAX, group_id
from meshfold_mesh.protocol.retirements import RETIRED_MAX, RETIREMENTS, WHOLE_SITE, Retirements
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, is_compacted
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.ledger.voter_entries import VoterEntries
from meshfold_security import Identity

__all__ = ("DAY_MS", "GRACE_MS", "ROUTES_MAX", "RetirementWriter")

#: The first entry follows the retirement by this long, because the writer has to learn of that first.
GRACE_MS: Final = 3000
#: The newest retirement of a route is repeated at least daily, until a window of a year has ended.
DAY_MS: Final = 86_400_000
REPEAT_MS_MAX: Final = 368 * DAY_MS
#: The routes that get an entry in one round, during which the ledger counts nothing.
ROUTES_MAX: Final = 64
_NEVER: Final = 2**63


class RetirementWriter:
    """Writes for the ledgers of one voter."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        catalog: StoreCatalog,
        entries: VoterEntries,
        revocations: RevocationTimes,
    ) -> None:
        self._me = me
        self._trust = trust
        self._catalog = catalog
        self._entries = entries
        self._revocations = revocations
        #: the ledger and the revocations for which the writers were last checked
        self._checked: object = None
        #: by address: when the next entry may be due
        self._due_ms: dict[str, int] = {}
        #: by consumer and address, if a retired node could run it: the producers of its tasks
        self._continued: dict[str, dict[str, list[bytes]]] = {}
        #: the consumers among those whose records have changed since
        self._changed: dict[str, None] = {}
        catalog.observe_sites(self._check_again)
        catalog.observe_consumers(self._record_change)

    def _record_change(self, consumer: str) -> None:
        if consumer in self._continued:
            self._changed[consumer] = None

    def _check_again(self) -> None:
        self._checked = None

    async def store_due(self, ledger: Ledger) -> None:
        """Store the entries that are due. It raises the errors of `VoterEntries.store`."""
        if self._checked != (
            current := (ledger.term, ledger.head.generation, self._trust.book.policy.revoked)
        ):
            self._checked = current
            await self._find_retired(ledger)
        while self._changed:
            self._find_removed_tasks(ledger, self._changed.popitem()[0])
        now_ms = self._me.clock.now_ms()
        for address in [address for address, due_ms in self._due_ms.items() if due_ms <= now_ms][:ROUTES_MAX]:
            if address in ledger.routes and (due_ms := await self._store(ledger, address, now_ms)) < _NEVER:
                self._due_ms[address] = due_ms
            else:
                del self._due_ms[address]

    async def _find_retired(self, ledger: Ledger) -> None:
        self._due_ms = {}
        for address, record in list(ledger.routes.items()):
            if is_compacted(address, record):
                continue
            usage = ledger.usage(address)
            if (parsed := Address.parse(address)).site is not None:
                removed_ms = self._catalog.removed_ms(parsed.variant)
                if removed_ms != usage.writers.retired.get(WHOLE_SITE, (0, 0))[0]:
                    usage.writers.retired = {WHOLE_SITE: (removed_ms, 0)} if removed_ms else {}
            else:
                for writer in self._catalog.writers(address).values():
                    if self._trust.is_retired(identity := Identity.parse(writer.identity)):
                        retired_ms = (
                            self._revocations.revoked_ms(identity.node_pub) or self._me.clock.now_ms()
                        )
                        usage.writers.retired.setdefault(identity.tag, (retired_ms, 0))
                        for consumer in filter(None, self._groups(address, identity.tag).values()):
                            known = self._continued.setdefault(consumer, {})
                            known.setdefault(address, self._catalog.failover_producers(consumer, parsed))
            if usage.writers.retired:
                self._due_ms[address] = 0
            await asyncio.sleep(0)

    def _groups(self, address: str, writer: bytes) -> dict[bytes, str]:
        """Return `GroupMembership.consumer` of each group that a writer has joined."""
        record = self._catalog.groups(address, writer)
        return {joined.group: joined.consumer for joined in (record.memberships if record else ())}

    def _find_removed_tasks(self, ledger: Ledger, consumer: str) -> None:
        known = self._continued[consumer]
        for address, before in list(known.items()):
            if address not in ledger.routes:
                del known[address]
                continue
            known[address] = self._catalog.failover_producers(consumer, Address.parse(address))
            if not set(before) <= set(known[address]):
                retired = ledger.usage(address).writers.retired
                tags = [tag for tag in retired if consumer in self._groups(address, tag).values()]
                retired |= {tag: (retired[tag][0], 0) for tag in tags}
                self._due_ms[address] = 0

    def _content(self, address: str, times_ms: dict[bytes, int], retired: Container[bytes]) -> Retirements:
        """Return an entry for as many of these writers as fit."""
        times_ns: dict[bytes, int] = {}
        groups: dict[bytes, str] = {}
        for tag, time_ms in list(times_ms.items())[:RETIRED_MAX]:
            if len(joined := groups | self._groups(address, tag)) > GROUPS_MAX:
                break
            times_ns[tag] = time_ms * 10**6
            groups = joined
        others = map(bytes.fromhex, self._catalog.writers(address) if "" in groups.values() else ())
        in_use = {group for tag in others if tag not in retired for group in self._groups(address, tag)}
        parsed = Address.parse(address)
        continued = {
            group_id(self._me.mesh_fingerprint, group): self._catalog.failover_producers(name, parsed)
            if name
            else []
            for group, name in groups.items()
            if name or group not in in_use
        }
        return Retirements(times_ns, continued, list(filter(self._catalog.has_nothing_unsent, times_ns)))

    async def _store(self, ledger: Ledger, address: str, now_ms: int) -> int:
        """Store an entry for the writers that are due. Return when the next one is."""
        retired = ledger.usage(address).writers.retired
        if due := {tag: retired[tag][0] for tag, due_ms in _schedule(retired).items() if due_ms <= now_ms}:
            content = self._content(address, due, retired)
            encoded = RETIREMENTS.encode(content)
            await self._entries.store(ledger, address, RETIREMENT_SEQ, encoded)
            # The usage is saved when the entry has been counted.
            retired |= {tag: (retired[tag][0], now_ms) for tag in content.times_ns}
        return min(_schedule(retired).values(), default=_NEVER)


def _schedule(retired: dict[bytes, tuple[int, int]]) -> dict[bytes, int]:
    """Return when the next entry is due for each retired writer that gets one."""
    newest_ms = max((retired_ms for retired_ms, _ in retired.values()), default=0)
    due_ms: dict[bytes, int] = {}
    for tag, (retired_ms, stored_ms) in retired.items():
        if not stored_ms:
            due_ms[tag] = retired_ms + GRACE_MS
        elif (age_ms := stored_ms - retired_ms) < REPEAT_MS_MAX:
            due_ms[tag] = stored_ms + (min(age_ms, DAY_MS) if retired_ms == newest_ms else age_ms)
    return due_ms

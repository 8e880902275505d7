"""The results that rewinds have superseded.

Each account that has rewound a writer of a route has a record under `durable/superseded/ADDRESS/ACCOUNT`, and
pays for it. See `RecordQuotas`. A mirror also has the empty record `durable/recomputing/ADDRESS` while it
lacks results of a rewind at its site.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

import msgspec

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.supersessions import Supersession, Supersessions
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas, account_for
from meshfold_mesh.voter.store.catalog.store_catalog import PREFIX

__all__ = ("SupersessionRecords",)

_RECORDS: Final = f"{PREFIX}superseded/"
_RECOMPUTING: Final = f"{PREFIX}recomputing/"
#: What a rewind adds for one task and one output: an entry for the old state, and one for the new.
REWIND_BYTES: Final = 80
#: An entry is kept for this long beyond the retention of its route, for the results in an offline outbox.
OUTBOX_NS: Final = 9 * 86_400 * 10**9


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    supersession: Supersession
    #: the Unix time of its last change
    at_s: int


_RECORD: Final = Codec("control.supersessions", dict[bytes, _Entry])


def _key(address: str, node: str) -> str:
    return f"{_RECORDS}{address}/{account_for(address, node)}"


def _address_of(key: str) -> str:
    return key.removeprefix(_RECORDS).rpartition("/")[0]


class SupersessionRecords:
    """Reads this voter's copy of the records. Changes raise the same errors as `ControlLog.put`.

    :param expired_ns: returns when the newest expired message of the route with an address was stored
    """

    def __init__(self, log: RaftLog, quotas: RecordQuotas, expired_ns: Callable[[Address], int]) -> None:
        self._log = log
        self._quotas = quotas
        self._expired_ns = expired_ns

    def _entries(self, key: str) -> dict[bytes, _Entry]:
        saved = self._log.state.values.get(key)
        return {} if saved is None else _RECORD.decode(saved.value)

    def addresses(self) -> list[str]:
        """Return the addresses of the routes that have a record."""
        return list(dict.fromkeys(map(_address_of, self._log.state.snapshot(_RECORDS))))

    def of(self, routes: Iterable[Address]) -> Supersessions:
        """Return the records of some routes, which may have placeholders."""
        addresses: list[str] = []
        for route in routes:
            candidates = self.addresses() if route.placeholders else [route.text]
            addresses += (text for text in candidates if route.covers(parse_address(text)))
        return {address: states for address in addresses if (states := self.of_address(address))}

    def of_address(self, address: str) -> dict[bytes, Supersession]:
        """Return the records of one route, merged."""
        states: dict[bytes, Supersession] = {}
        for key in self._log.state.snapshot(f"{_RECORDS}{address}/"):
            for name, entry in self._entries(key).items():
                states[name] = entry.supersession.merged(states.get(name, entry.supersession))
        return states

    def recomputing_mirrors(self) -> list[str]:
        """Return the addresses of the mirrors that lack results of a rewind."""
        return [key.removeprefix(_RECOMPUTING) for key in self._log.state.snapshot(_RECOMPUTING)]

    async def mark_mirror(self, address: str, *, is_recomputing: bool) -> bool:
        """Record whether a mirror lacks results of a rewind. Return whether that has changed."""
        key = _RECOMPUTING + address
        if is_recomputing == (key in self._log.state.values):
            return False
        await (self._log.put(key, b"") if is_recomputing else self._log.delete(key))
        return True

    async def add(self, address: str, node: str, states: Mapping[bytes, Supersession]) -> bool:
        """Merge records into those of a route, and return whether they have changed. Calls must not overlap.

        :param node: the node that reports them. It pays for them, or its site does if the route is a mirror
        :raises TooLarge: if that account would exceed its quota
        """
        try:
            return await self._add(address, node, states)
        except TooLarge:
            await self._remove_expired()
            return await self._add(address, node, states)

    async def _add(self, address: str, node: str, states: Mapping[bytes, Supersession]) -> bool:
        known = self.of_address(address)
        changed = {
            name: _Entry(merged, int(time.time()))
            for name, new in states.items()
            if (merged := new.merged(old := known.get(name, Supersession()))) != old
        }
        if changed:
            key = _key(address, node)
            value = _RECORD.encode(self._entries(key) | changed)
            with self._quotas.reserved((key.removeprefix(PREFIX), value)):
                await self._log.put(key, value)
        return bool(changed)

    async def _remove_expired(self) -> None:
        for key in self._log.state.snapshot(_RECORDS):
            before_s = (self._expired_ns(parse_address(_address_of(key))) - OUTBOX_NS) // 10**9
            entries = self._entries(key)
            kept = {name: entry for name, entry in entries.items() if entry.at_s >= before_s}
            if not kept:
                await self._log.delete(key)
            elif len(kept) < len(entries):
                await self._log.put(key, _RECORD.encode(kept))

    async def require_room(self, outputs: Collection[tuple[str, Address]]) -> None:
        """Remove the entries whose results have expired, and check that a rewind can be recorded.

        :param outputs: the node and the address for each output of each task
        :raises TooLarge: if one of the nodes has no room for it
        """
        await self._remove_expired()
        needed_bytes = Counter[str]()
        for node, address in outputs:
            needed_bytes[account_for(address.text, node)] += len(_key(address.text, node)) + REWIND_BYTES
        for account, size_bytes in needed_bytes.items():
            self._quotas.require_rewind(account, size_bytes)

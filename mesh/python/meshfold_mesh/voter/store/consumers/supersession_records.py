"""The results that the rewinds of release 0.5 and earlier have superseded, here or at a linked site.

Each account that has rewound a writer of a route has a record under `durable/superseded/ADDRESS/ACCOUNT`, and
pays for it. See `RecordQuotas`.
"""

import time
from collections.abc import Callable, Iterable, Mapping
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
#: An entry is kept for this long beyond the retention of its route, for the results in an offline outbox.
OUTBOX_NS: Final = 9 * 86_400 * 10**9


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    supersession: Supersession
    #: the Unix time of its last change
    at_s: int


_RECORD: Final = Codec("control.supersessions", dict[bytes, _Entry])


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

    async def add(self, address: str, states: Mapping[bytes, Supersession]) -> None:
        """Merge records into those of a mirror. Calls must not overlap.

        :raises TooLarge: if its site would exceed its quota
        """
        try:
            await self._add(address, states)
        except TooLarge:
            await self._remove_expired()
            await self._add(address, states)

    async def _add(self, address: str, states: Mapping[bytes, Supersession]) -> None:
        known = self.of_address(address)
        changed = {
            name: _Entry(merged, int(time.time()))
            for name, new in states.items()
            if (merged := new.merged(old := known.get(name, Supersession()))) != old
        }
        if changed:
            key = f"{_RECORDS}{address}/{account_for(address, '')}"
            value = _RECORD.encode(self._entries(key) | changed)
            with self._quotas.reserved((key.removeprefix(PREFIX), value)):
                await self._log.put(key, value)

    async def _remove_expired(self) -> None:
        for key in self._log.state.snapshot(_RECORDS):
            before_s = (self._expired_ns(parse_address(_address_of(key))) - OUTBOX_NS) // 10**9
            entries = self._entries(key)
            kept = {name: entry for name, entry in entries.items() if entry.at_s >= before_s}
            if not kept:
                await self._log.delete(key)
            elif len(kept) < len(entries):
                await self._log.put(key, _RECORD.encode(kept))

"""The results that rewinds have superseded: one record for each route, under `durable/superseded/ADDRESS`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.site_names import account_of, is_mirror
from meshfold_mesh.protocol.supersessions import Supersession, Supersessions
from meshfold_mesh.voter.store.store_catalog import PREFIX

__all__ = ("SupersessionRecords",)

_RECORDS: Final = f"{PREFIX}superseded/"
#: No further rewind is accepted once the records of this site's routes have this size. The mirrors have as
#: much again, of which a site may use half of what the others leave free. A reader may get all in a response.
BYTES_MAX: Final = 384 * 1024
#: An entry is kept for this long beyond the retention of its route, for the results in an offline outbox.
OUTBOX_NS: Final = 9 * 86_400 * 10**9


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    supersession: Supersession
    #: the Unix time of its last change
    at_s: int


_RECORD: Final = Codec("control.supersessions", dict[bytes, _Entry])


class SupersessionRecords:
    """Reads this voter's copy of the records. Changes raise the same errors as `ControlLog.put`.

    :param expired_ns: returns when the newest expired message of the route with an address was stored
    """

    def __init__(self, log: RaftLog, expired_ns: Callable[[Address], int]) -> None:
        self._log = log
        self._expired_ns = expired_ns

    def _entries(self, address: str) -> dict[bytes, _Entry]:
        saved = self._log.state.values.get(_RECORDS + address)
        return {} if saved is None else _RECORD.decode(saved.value)

    def addresses(self) -> list[str]:
        """Return the addresses of the routes that have a record."""
        return [key.removeprefix(_RECORDS) for key in self._log.state.snapshot(_RECORDS)]

    def of(self, routes: Iterable[Address]) -> Supersessions:
        """Return the records of some routes, which may have placeholders."""
        addresses: list[str] = []
        for route in routes:
            candidates = self.addresses() if route.placeholders else [route.text]
            addresses += (text for text in candidates if route.covers(parse_address(text)))
        return {address: states for address in addresses if (states := self.of_address(address))}

    def of_address(self, address: str) -> dict[bytes, Supersession]:
        """Return the record of one route."""
        return {name: entry.supersession for name, entry in self._entries(address).items()}

    def _merged(self, address: str, states: Mapping[bytes, Supersession]) -> bytes:
        """Return the record of a route with further states, or nothing if they do not change it."""
        entries = self._entries(address)
        changed = {
            name: _Entry(merged, int(time.time()))
            for name, new in states.items()
            if (merged := new.merged((old := entries.get(name, _Entry(Supersession(), 0))).supersession))
            != old.supersession
        }
        return _RECORD.encode(entries | changed) if changed else b""

    async def add(self, address: str, states: Mapping[bytes, Supersession]) -> bool:
        """Merge records into those of a route. Return whether that has changed them."""
        if value := self._merged(address, states):
            await self._log.put(_RECORDS + address, value)
        return bool(value)

    async def add_of_site(self, mirror: Address, states: Mapping[bytes, Supersession]) -> bool:
        """Like `add`, for the route of another site. Calls must not overlap.

        :raises TooLarge: if the site would exceed its share
        """
        if not self._fits(mirror.text, states):
            await self._remove_expired(filter(is_mirror, self.addresses()))
        if not self._fits(mirror.text, states):
            raise TooLarge(
                f"{mirror.variant} has reported the results of too many rewinds",
                fix="shorten the retention of its routes with such results at both sites,"
                " or remove them with `meshfold route purge`",
                item=mirror.short,
            )
        return await self.add(mirror.text, states)

    def _fits(self, address: str, states: Mapping[bytes, Supersession]) -> bool:
        if not (value := self._merged(address, states)):
            return True
        sizes = self._sizes()
        growth_bytes = len(_RECORDS + address) + len(value) - sizes.get(address, 0)
        used_bytes = Counter[str]()
        for mirror in filter(is_mirror, sizes):
            used_bytes[account_of(mirror, "")] += sizes[mirror]
        own_bytes = used_bytes.pop(account_of(address, ""), 0) + growth_bytes
        return growth_bytes <= 0 or own_bytes <= (BYTES_MAX - used_bytes.total()) // 2

    def _sizes(self) -> dict[str, int]:
        saved = self._log.state.snapshot(_RECORDS)
        return {key.removeprefix(_RECORDS): len(key) + len(record.value) for key, record in saved.items()}

    async def _remove_expired(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            before_s = (self._expired_ns(parse_address(address)) - OUTBOX_NS) // 10**9
            entries = self._entries(address)
            kept = {name: entry for name, entry in entries.items() if entry.at_s >= before_s}
            if not kept:
                await self._log.delete(_RECORDS + address)
            elif len(kept) < len(entries):
                await self._log.put(_RECORDS + address, _RECORD.encode(kept))

    async def require_room(self) -> None:
        """Remove the entries of this site's routes whose results have expired.

        :raises TooLarge: if too many are left for a further rewind
        """
        await self._remove_expired(address for address in self.addresses() if not is_mirror(address))
        sizes = {address: size for address, size in self._sizes().items() if not is_mirror(address)}
        if sum(sizes.values()) >= BYTES_MAX:
            largest = parse_address(max(sizes, key=sizes.__getitem__)).short
            raise TooLarge(
                f"the store has the results of too many rewinds, most of all on {largest}",
                fix="shorten the retention of that route, or remove it with `meshfold route purge`",
                item=largest,
            )

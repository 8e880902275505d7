"""After the end of the stream is lost, lets the next generation continue from the last intact position.

There are three versions of each usage: the current one, the one that was saved before the loss, and the copy
of `EarlierUsages`. Each route continues with the newest version that has counted no lost message. In any
other case, and if the leader stops in between, the generation counts from the first message. The lost entries
cannot be subtracted instead, because their labels are lost with them. The copies are in the control log,
because a power failure often stops the voter together with the broker.
"""

import asyncio

from msgspec import structs

from meshfold_core.concurrency.tasks import all_of
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.voter.store.catalog.store_catalog import (
    USAGE_RECORD,
    StoreCatalog,
    StreamHead,
    decode_usage,
)
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger.ledger import AT_ONCE, Ledger

__all__ = ("LedgerRecovery",)


class LedgerRecovery:
    """Replaces one ledger whose stream is not intact.

    :param head: the one that was last saved for that ledger
    """

    def __init__(self, catalog: StoreCatalog, stream: StoreStream, ledger: Ledger, head: StreamHead) -> None:
        self._catalog = catalog
        self._stream = stream
        self._ledger = ledger
        self._head = head
        #: by address, newest first
        self._versions: dict[str, list[RouteUsage]] = {}
        #: the lost end begins after this message
        self._intact_seq = 0

    async def begin(self, head: StreamHead) -> StreamHead:
        """Save the head of the next generation, as far advanced as possible, and return it.

        Raises the same errors as `StoreStream` and `StoreCatalog`.
        """
        is_same_stream = head.stream == self._head.stream
        head = structs.replace(head, has_lost_end=not is_same_stream or await self._has_lost_end())
        usages: dict[str, bytes] = {}
        checkpoint = None
        if is_same_stream and head.has_lost_end and not self._ledger.damaged:
            checkpoint = await self._roll_back(head.generation, usages)
        # Each step leaves a valid state, because a usage may be ahead of its head.
        await self._catalog.put_head(head)
        if checkpoint is not None:
            await self._catalog.put_encoded_usages(usages)
            head = structs.replace(head, counted=checkpoint)
            await self._catalog.put_head(head)
        return head

    async def close_ledger(self) -> None:
        """Save what the ledger has counted, before `begin`. It raises the errors of `StoreCatalog`."""
        self._ledger.purger.stop()
        routes = self._ledger.routes
        earlier = self._catalog.encoded_usages(routes, is_earlier=True)
        saved = self._catalog.encoded_usages(routes)
        await self._ledger.save_usages()
        for address, current in self._catalog.encoded_usages(routes).items():
            versions = current, saved.get(address), earlier.get(address)
            self._versions[address] = [decode_usage(value, self._head.generation) for value in versions]
            await asyncio.sleep(0)

    async def _has_lost_end(self) -> bool:
        """Find the last known message that the stream still has. Return whether later ones were counted."""
        head = self._head
        known = {self._ledger.counted, head.counted, head.earlier}
        for versions in self._versions.values():
            spans = (span for usage in versions for span in usage.messages.spans[-1:])
            floor_seq = versions[0].messages.floor_seq
            known.update(
                StreamOffset(span.last_seq, span.last_ns) for span in spans if span.last_seq >= floor_seq
            )
        end_seq = (await self._stream.info(head.stream)).state.last_seq
        offsets = sorted((at for at in known if 0 < at.seq <= end_seq), key=lambda at: (at.seq, at.time_ns))
        while offsets:
            middle = len(offsets) // 2
            message = await self._stream.message(head.stream, seq=offsets[middle].seq)
            if message is None:
                # It may have been removed on purpose, which says nothing about the others.
                del offsets[middle]
            elif message.time_ns == offsets[middle].time_ns:
                self._intact_seq = message.seq
                del offsets[: middle + 1]
            else:
                del offsets[middle:]
        return self._intact_seq < max(at.seq for at in known)

    async def _roll_back(self, generation: str, usages: dict[str, bytes]) -> StreamOffset | None:
        """Fill `usages` for the next generation. Return where it resumes, or None if it cannot use them."""
        head = self._head
        intact_seq = self._intact_seq
        checkpoint = head.counted if head.counted.seq <= intact_seq else head.earlier
        # The broker may have lost the removal of a route, too. Only counting finds those messages.
        if max(checkpoint.seq, self._catalog.last_removal_seq(head.generation)) > intact_seq:
            return None
        intact: dict[str, RouteUsage] = {}
        for address, versions in self._versions.items():
            if (usage := next((own for own in versions if own.highest_seq <= intact_seq), None)) is None:
                return None
            intact[address] = usage
            checkpoint = head.earlier if usage is versions[-1] else checkpoint

        async def continue_route(address: str) -> bool:
            usage = await self._continued(address, intact[address], generation)
            usages[address] = USAGE_RECORD.encode(usage)
            return (
                not usage.messages.entries
                or await self._stream.entries(head.stream, address) >= usage.messages.entries
            )

        addresses = list(intact)
        for start in range(0, len(addresses), AT_ONCE):
            if not all(await all_of(map(continue_route, addresses[start : start + AT_ONCE]))):
                return None
        return checkpoint

    async def _continued(self, address: str, intact: RouteUsage, generation: str) -> RouteUsage:
        current, _, earlier = self._versions[address]
        if current.messages.floor_seq > intact.messages.floor_seq:
            # Keep what the broker has not removed, because the snapshot that replaces it may be lost.
            subject = self._stream.entries_subject(address)
            first = await self._stream.message(
                self._head.stream, seq=max(1, intact.messages.floor_seq), next_by_subj=subject
            )
            floor_seq = min(current.messages.floor_seq, self._intact_seq + 1)
            intact.trim(floor_seq if first is None else min(floor_seq, first.seq))
            intact.refund()
            if self._ledger.routes[address].delivery == "latest":
                # The outboxes may have values that only such a snapshot had.
                intact.stored.writers.clear()
        # The broker may have lost its recent purges, so they are repeated.
        for prefix, (first_seq, last_seq) in earlier.index.subjects.items():
            known = intact.index.subjects.get(prefix, (first_seq, last_seq))
            intact.index.subjects[prefix] = min(first_seq, known[0]), known[1]
        return current.continued_in(generation, intact)

"""Stores the entries that a voter itself signs: retirements and route statements."""

from meshfold_core.model.address import Address
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, VOTER_SCHEMA_TAG, EntryHeader, pack
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.jetstream.stream import CALL_S, StoreStream
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_security.stored import stored_address

__all__ = ("VoterEntries",)


class VoterEntries:
    """Writes for the ledgers of one voter."""

    def __init__(
        self, me: ThisNode, trust: MeshTrust, sealing: Sealing, catalog: StoreCatalog, stream: StoreStream
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._catalog = catalog
        self._stream = stream

    async def store(self, ledger: Ledger, address: str, first_seq: int, content: bytes) -> int:
        """Store a progress report that is not encrypted, and return the number of its entry.

        It raises the errors of `StoreStream` and `StoreCatalog`.

        :param first_seq: the kind of the report
        """
        me = self._me
        await self._catalog.put_voter(me.identity)
        frame = self._sealing.sealer.events(
            stored_address(Address.parse(address)),
            schema_id=PROGRESS_SCHEMA,
            first_seq=first_seq,
            count=0,
            meta=EntryHeader().wrap(content),
            payload=b"",
            hlc=me.clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            secrecy="none",
        )
        subject = self._stream.entries_subject(address)
        declared = ledger.declared(address, me.identity.tag)
        seq, _ = await self._stream.jetstream.store(
            subject, pack([frame.whole()]), 0, declared, CALL_S, schema_tag=VOTER_SCHEMA_TAG
        )
        return seq

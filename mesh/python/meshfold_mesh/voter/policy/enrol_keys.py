"""The secrets from which the voters derive link keys, link tokens and the key for stored invites.

Only voters have them. The first is the issuer's `enrol.key`. Each removal of a voter and each rebuild
generates a new one. The voters exchange them like all other keys (`shared_keys`), and the control log names
the current one. Everything that is created uses the current key, and records its id.

Invariant: a key becomes current only if it was generated after the last removal, and a majority of the voters
has it on disk.
"""

from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import KeyMissing
from meshfold_security import Issuer, KeyStore
from meshfold_security.derived_keys import EnrolKey

__all__ = ("CURRENT_KEY", "FIRST_ID", "EnrolKeys")

#: The log key with the id of the current enrol key.
CURRENT_KEY: Final = "voters/enrol-key"
FIRST_ID: Final = 0


class EnrolKeys:
    """The enrol keys on one voter."""

    def __init__(self, issuer: Issuer, store: KeyStore, log: RaftLog) -> None:
        self._issuer = issuer
        self._store = store
        self._log = log

    @property
    def current_id(self) -> int:
        """The id of the key for all that is created now, as far as this voter has applied the log."""
        saved = self._log.state.values.get(CURRENT_KEY)
        return FIRST_ID if saved is None else int(saved.value)

    def has(self, key_id: int) -> bool:
        """Return whether this voter has a key.

        The leader lacks one only after a rebuild from a voter that had missed it.
        """
        return key_id == FIRST_ID or key_id in self._store.enrol_keys()

    def issuer(self, key_id: int) -> Issuer:
        """Return this voter's issuer with an enrol key.

        :raises KeyMissing: if this voter does not have it
        """
        if key_id == FIRST_ID:
            return self._issuer
        key = self._store.enrol_keys().get(key_id)
        if key is None:
            raise KeyMissing(f"this voter does not have the enrol key {key_id}", key_class="enrol")
        return self._issuer.with_enrol_key(key)

    def voucher_keys(self) -> list[X25519PrivateKey]:
        """Return the voucher key of each enrol key.

        A remote site encrypts vouchers for the key that was current when it was linked.
        """
        later = map(EnrolKey, self._store.enrol_keys().values())
        return [key.voucher_private for key in (self._issuer.enrol_key, *later)]

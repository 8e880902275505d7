"""`Partition`: the part of a fleet whose entries the broker delivers to one partition of a consumer.

The subject of an entry has the **hash slot** of its route's owner. A partition has a fixed set of slots.
"""

from typing import Annotated

import msgspec

from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import Record
from meshfold_native import HASH_SLOTS, hash_slot

__all__ = ("Partition",)


class Partition(Record, frozen=True, array_like=True):
    """One of `total` partitions."""

    number: Annotated[int, msgspec.Meta(ge=0, lt=64)]
    total: Annotated[int, msgspec.Meta(ge=1, le=64)]

    @property
    def slots(self) -> range:
        """Its hash slots."""
        return range(self.number, HASH_SLOTS, self.total)

    def has(self, address: Address) -> bool:
        """Return whether the entries of a route belong to it."""
        return hash_slot(address.owner) % self.total == self.number

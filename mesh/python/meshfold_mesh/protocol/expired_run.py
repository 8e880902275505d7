"""`ExpiredRun`: lets a reader recognise events that were stored again after they had expired."""

from meshfold_mesh.base.producer_keys import RunKey
from meshfold_mesh.protocol.call import Record
from meshfold_security.stamps import Stamp

__all__ = ("ExpiredRun",)


class ExpiredRun(Record, frozen=True, array_like=True):
    """The last frame of a route's most recent run whose entries have all expired.

    An outbox is sent in order, so a later entry with events up to this frame is a copy of an expired one.
    """

    source: RunKey
    last_seq: int
    hlc: Stamp

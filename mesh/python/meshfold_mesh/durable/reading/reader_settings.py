"""`ReaderSettings`: what one reader of durable routes returns, and whom it tells about unusable frames."""

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from meshfold_core.model.route import Route
from meshfold_security import Header

__all__ = ("ReaderSettings",)


class ReaderSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a reader share these settings. `DurableLog.follow` explains those without a comment."""

    #: Whether the offset is saved. It must then not grow with the runs of a producer.
    lasting: bool = False
    own: bool = True
    progress: bool = False
    in_home_order: bool = False
    ordered: Collection[Route[Any]] = ()
    counts_rejections: bool = True
    #: Whether the progress reports that have gaps are returned even without `progress`.
    gaps: bool = False
    #: Whether payloads are decrypted, if this node may read them.
    payloads: bool = True
    #: The arguments of `filter_batch`. The events that it does not select may lack their payloads.
    selection: tuple[int | None, int | None, str | None] | None = None

    #: Called for each frame of events whose key this node does not get.
    on_unreadable: Callable[[Route[Any], Header], object] | None = None
    #: Called for those of them whose key has never existed.
    on_forged_key: Callable[[Header], object] | None = None
    #: Called for each frame of a mirror that shows that events were lost on their way.
    on_link_loss: Callable[[Route[Any]], object] | None = None
    #: Called for each rejected frame that may have had events, with its entry's number and its header.
    on_rejected: Callable[[Route[Any], int, Header | None], object] | None = None

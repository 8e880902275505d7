"""Receipts, with which a client settles fetched jobs on any node, like the receipt handles of Amazon SQS."""

import base64
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.queues import BATCH_MEMBER

__all__ = ("Receipt", "group_receipts")


class Receipt(msgspec.Struct, array_like=True):
    """Names the batch member of one fetch, and one of its tickets."""

    group: Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
    member: Annotated[str, msgspec.Meta(pattern=BATCH_MEMBER.pattern)]
    incarnation: Annotated[bytes, msgspec.Meta(max_length=8)]
    ticket: Count

    def encode(self) -> str:
        """Return the text that the client gets."""
        return base64.urlsafe_b64encode(_RECEIPT.encode(self)).decode()

    @classmethod
    def decode(cls, text: str) -> Receipt:
        """Parse the result of `encode`. Raises `WiringError` if it is malformed."""
        try:
            return _RECEIPT.decode_untrusted(base64.urlsafe_b64decode(text))
        except ValueError, FrameRejected:
            fix = "pass the receipt of a fetched job, unchanged"
            raise WiringError(f"{text!r:.40} is not a receipt", fix=fix, item="receipts") from None


_RECEIPT: Final = Codec("queue.receipt", Receipt)


def group_receipts(receipts: Iterable[str]) -> dict[tuple[str, str, bytes], dict[int, str]]:
    """Return receipts by batch and ticket. Settling them takes one query and one commit for each batch.

    :raises WiringError: if a receipt is malformed
    """
    batches: dict[tuple[str, str, bytes], dict[int, str]] = {}
    for text in receipts:
        receipt = Receipt.decode(text)
        batches.setdefault((receipt.group, receipt.member, receipt.incarnation), {})[receipt.ticket] = text
    return batches

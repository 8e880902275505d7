"""Checks the headers of stored messages, which any member can choose, and returns their labels."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import LABEL_HEADER, REFILL_HEADER, EntryLabel, EntryRows
from meshfold_mesh.voter.store.catalog.store_catalog import RouteRecord
from meshfold_native import check_labels

__all__ = ("labelled", "size_of")

#: Bytes that the server stores with each message, besides subject, headers and data.
MESSAGE_BYTES: Final = 34
#: The headers of a labelled message: the label, the size and the expected stream.
HEADERS: Final = frozenset((LABEL_HEADER, REFILL_HEADER, "Nats-Msg-Size", "Nats-Expected-Stream"))
_SIZE_HEADER_BYTES: Final = len("Nats-Msg-Size: \r\n")


def labelled(
    messages: Sequence[StreamMessage], routes: Mapping[str, RouteRecord], stream: str
) -> Iterator[tuple[StreamMessage, str, EntryLabel | None]]:
    """Yield each message with the address in its subject, and its label.

    The label is None if no writer of the route has created one for this message, or if the route is removed
    before the message is yielded.

    :param stream: the name of the stream
    """
    addresses = [message.subject.split(".", 4)[-1] for message in messages]
    claims = [
        _claim(message, routes.get(address), stream)
        for message, address in zip(messages, addresses, strict=True)
    ]
    for message, address, claim, valid in zip(messages, addresses, claims, check_labels(claims), strict=True):
        record = routes.get(address)
        if claim is None or valid is None or record is None or record.secret != claim[1]:
            yield message, address, None
        else:
            fields, rows = valid
            yield message, address, EntryLabel._make((*fields, rows and EntryRows._make(rows)))


def _claim(
    message: StreamMessage, record: RouteRecord | None, stream: str
) -> tuple[str, bytes, str, int] | None:
    """Return an item for `check_labels`, or None if the headers are not those of a writer."""
    headers = message.headers
    size = headers.get("Nats-Msg-Size", "")
    if record is None or not (size.isdecimal() and len(size) < 10):
        return None
    # The server appends the size header. After an unterminated line it becomes part of another header,
    # and `size` is then whatever the writer claims.
    if not HEADERS.issuperset(headers) or headers.get("Nats-Expected-Stream", stream) != stream:
        return None
    return headers.get(LABEL_HEADER, ""), record.secret, message.subject, int(size)


def size_of(message: StreamMessage) -> int:
    """Return the bytes that a message with a valid label takes in the stream.

    The header with its size is not stored.
    """
    size = message.headers["Nats-Msg-Size"]
    headers_bytes = message.headers_bytes - _SIZE_HEADER_BYTES - len(size)
    return MESSAGE_BYTES + len(message.subject.encode()) + headers_bytes + int(size)

"""The query for a chunk of a lazy payload that the broker stores."""

import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, OnRoutes
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.live import ChunkQuery

__all__ = ("DURABLE_CHUNK", "ChunkWriter", "FetchChunk", "chunk_id")


class FetchChunk(Record, frozen=True):
    """The query `durable_chunk`: have the broker send a stored chunk to the sender's inbox.

    The broker sends the first message after the given number that contains the chunk.
    """

    chunk: ChunkQuery
    producer: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    after: Count
    #: the last two tokens of the subject
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{8}\.[0-9A-Za-z_-]{11}\Z")]


class ChunkWriter(Record, frozen=True):
    """The identity record of the producer of a chunk."""

    identity: bytes


def chunk_id(producer: bytes, chunk: ChunkQuery) -> bytes:
    """Return the id of a chunk among the stored chunks of its route."""
    name = f"{chunk.reference} {chunk.number} {chunk.offset}"
    return hashlib.sha256(producer + name.encode()).digest()[:16]


DURABLE_CHUNK: Final = Call(
    "durable_chunk",
    FetchChunk,
    ChunkWriter,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(OnRoutes(Action.PAYLOAD_OPEN, "chunk.route"), scope="A grant with limits gets no chunks"),
)

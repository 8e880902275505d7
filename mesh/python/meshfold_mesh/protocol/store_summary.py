"""The response to `durable_store`: the settings and sizes of the streams."""

from meshfold_mesh.protocol.call import Record

__all__ = ("StoreSummary", "StreamSummary")


class StreamSummary(Record, frozen=True, kw_only=True):
    """The settings and size of a stream. Nothing is set if it does not exist."""

    #: the stream's name
    stream: str | None = None
    replicas: int | None = None
    max_bytes: int | None = None
    size_bytes: int = 0
    #: the servers whose replica has not been active recently
    offline: tuple[str, ...] = ()


class StoreSummary(StreamSummary, frozen=True):
    """The default stream, the other ones by their aliases, and the counts of the whole store."""

    #: how many routes are durable, and how often the broker has lost data
    routes: int
    losses: int
    other_streams: dict[str, StreamSummary] = {}

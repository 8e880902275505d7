"""Encrypts and signs the batches of one route, and publishes their event and metadata frames."""

from collections.abc import Callable
from typing import Any

from meshfold_core.errors import TooLarge
from meshfold_core.kernel.tracing import Tracing
from meshfold_core.model.route import Route
from meshfold_mesh.live.audience import Audience
from meshfold_mesh.live.sent_frames import SentFrame, SentFrames
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_security import EventFrame
from meshfold_security.seal import BatchFields
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = ("FrameWriter",)

#: A larger batch, which consists of one large event, is sent in chunks, because the broker accepts at most 1
#: MiB including headers.
INLINE_BYTES_MAX = 900 * 1024
#: Metadata is sent for this long after a reader has requested retained metadata. After that, the reader's
#: heartbeats decide.
META_REQUESTED_NS = 5_000_000_000


class FrameWriter:
    """Writes the frames of one outgoing bridge.

    :param sent: keeps the frames that were sent
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        route: Route[Any],
        audience: Audience,
        sent: SentFrames,
    ) -> None:
        self._trust = trust
        self._hops = diagnostics.recorder.hops
        self._transport = connection.transport
        self._sealer = sealing.sealer
        self._clock = me.clock
        self._tracing = Tracing(me.graph)
        self._route = route
        self._audience = audience
        self._sent = sent
        self._whole_subject = connection.subjects.route("d", route.addr)
        self._meta_subject = connection.subjects.route("m", route.addr)
        self._meta_requested_ns: int | None = None
        #: Number of frames that were sent, and of frames that were resent.
        self.frames = 0
        self.repeated = 0
        #: events that were too large even for chunks
        self.too_large = 0

    def write(self, batch: Any, stamp: Stamp) -> bool:
        """Encrypt, sign and publish a batch. Return False if it is too large; readers then see a gap."""
        try:
            frames, metadata = self._sealed(batch, stamp)
            headers = self._hops.headers(batch) if batch.sampled else None
            for frame in frames:
                self._publish(self._whole_subject, frame.whole(), batch.last_seq, stamp, headers)
                headers = None
            if self._sends_metadata():
                self._publish(self._meta_subject, metadata().meta_only(), batch.last_seq, stamp)
            self.frames += len(frames)
            error = None
        except TooLarge as too_large:
            self.too_large += batch.count
            error = too_large.code
        if batch.sampled:
            self._tracing.bridged(batch, error)
        return error is None

    def repeat(self, frames: list[SentFrame]) -> None:
        """Publish frames again."""
        for frame in frames:
            self._transport.send(frame.subject, frame.data)
        self.repeated += len(frames)

    def standing(self) -> tuple[int, int]:
        """The generation and the counter of the next frame."""
        return self._sealer.standing(self._route.addr)

    def _publish(
        self, subject: str, data: bytes, last_seq: int, stamp: Stamp, headers: dict[str, str] | None = None
    ) -> None:
        self._transport.send(subject, data, headers=headers)
        self._sent.add(SentFrame(subject, data, last_seq, stamp_ms(stamp)))

    def metadata_requested(self) -> None:
        """Start sending metadata, because a reader has requested it and its heartbeat may still be in
        flight.
        """
        self._meta_requested_ns = self._clock.mono_ns()

    def _sends_metadata(self) -> bool:
        requested_ns = self._meta_requested_ns
        if requested_ns is not None and self._clock.mono_ns() - requested_ns < META_REQUESTED_NS:
            return True
        return self._audience.wants_metadata(self._route.addr.text)

    def _sealed(self, batch: Any, stamp: Stamp) -> tuple[list[EventFrame], Callable[[], EventFrame]]:
        """Return the frame or chunks of a batch, and a function that creates its metadata frame.

        :raises TooLarge: if the batch is too large even for chunks
        """
        schema = self._route.schema
        fields: BatchFields = {
            "schema_id": schema.id,
            "first_seq": batch.first_seq,
            "count": batch.count,
            "hlc": stamp,
            "policy_epoch": self._trust.policy_epoch,
            "compress": bool(self._route.compress) and not batch.mixed_sources,
            "secrecy": self._trust.secrecy.of(self._route),
        }
        sealer = self._sealer
        address = self._route.addr
        meta = batch.meta
        payload = batch.payload
        if len(meta) + len(payload) <= INLINE_BYTES_MAX:
            frame = sealer.events(address, meta=meta, payload=payload, **fields)
            return [frame], lambda: frame
        chunks = sealer.chunks(address, meta=meta, payload=payload, **fields)
        # Readers of metadata get a frame without the payload.
        return chunks, lambda: sealer.events(address, meta=meta, payload=b"", **fields)

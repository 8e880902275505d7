"""Verifies and decrypts the incoming frames of one route.

Invariants:
- Only frames that pass every check of the opener are delivered.
- A rejected frame is counted by reason.
- The frames of one sender stay in order, even while one of them waits for its key.
"""

from collections.abc import Callable
from typing import Any, Final, Literal

from meshfold_core.errors import (
    FrameRejected,
    KeyMissing,
)
from meshfold_core.model.route import Route
from meshfold_core.ports.transport import Message
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.load_shedder import LARGE_FRAME_BYTES, LoadShedder
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.secrecy import SecrecyPolicy
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_security import Opened, Opener
from meshfold_security.frame import FIRST_SEQ, HLC, N_EVENTS, SENDER, SENDER_TAG
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = ("FrameVerifier",)

#: Duplicate frames are expected for this long after this node has reported its offset to a producer.
DUPLICATES_MS: Final = 10_000
#: Maximum number of producers of large frames whose delay is tracked.
LARGE_PRODUCERS_MAX: Final = 64


class FrameVerifier:
    """The first stage of one incoming bridge.

    :param on_opened: called with each frame that has passed verification
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        opener: Opener,
        subjects: Subjects,
        refusals: Refusals,
        policy_sync: PolicySync,
        secrecy: SecrecyPolicy,
        route: Route[Any],
        form: Literal["d", "m"],
        on_opened: Callable[[Opened], None],
    ) -> None:
        self._opener = opener
        self._clock = me.clock
        self._subjects = subjects
        self._reject = refusals.reject
        self._policy_sync = policy_sync
        self._secrecy = secrecy
        self._route = route
        self._form: Literal["d", "m"] = form
        self._on_opened = on_opened
        #: The sender and incarnation in the header of this node's own frames.
        self._own = me.graph.producer + me.graph.incarnation
        #: The last subject that was verified to belong to this route.
        self._subject = ""
        #: Until this time, a duplicate frame does not indicate a replay attack.
        self._duplicates_until_ms = 0
        self._closed = False
        self._shedders: dict[bytes, LoadShedder] = {}
        #: events of frames whose key never arrived
        self.epoch_unknown = 0

    def is_too_late(self, frame: bytes) -> bool:
        """Return whether a frame that has just arrived should be skipped; see `LoadShedder`."""
        if len(frame) < LARGE_FRAME_BYTES:
            return False
        if frame[SENDER] not in self._shedders and len(self._shedders) >= LARGE_PRODUCERS_MAX:
            self._shedders.clear()
        lateness = self._shedders.setdefault(frame[SENDER], LoadShedder())
        sent_ms = stamp_ms(Stamp(int.from_bytes(frame[HLC])))
        return lateness.skips(int.from_bytes(frame[FIRST_SEQ]), sent_ms, len(frame), self._clock.mono_ms())

    def take(self, message: Message) -> None:
        """Verify and decrypt a frame, buffer it until its key arrives, or reject it."""
        if message.data[SENDER] == self._own:
            return  # our own frame: this node also shares the route
        if self._policy_sync.pending.holds(self._route.address, message.data[SENDER_TAG]):
            # An earlier frame of this sender waits for its key, so this one waits behind it.
            self._wait(message)
            return
        try:
            if message.subject != self._subject:
                self._check_subject(message.subject)
            secrecy = self._secrecy.of(self._route)
            opened = self._opener.open_events(
                self._form,
                self._route.addr,
                message.data,
                allow_plain=secrecy == "none",
                allow_unsigned=secrecy == "group",
            )
        except FrameRejected as error:
            if error.reason != "replay" or self._clock.mono_ms() > self._duplicates_until_ms:
                self._reject(error.reason, self._route.text)
        except KeyMissing as error:
            if error.because == "epoch":
                self._wait(message)
            else:
                self._reject("epoch", self._route.text)
        else:
            self._on_opened(opened)

    def _check_subject(self, subject: str) -> None:
        if self._subjects.address_of(self._form, subject) != self._route.addr:
            raise FrameRejected("route", "the subject of another route")
        self._subject = subject

    def _wait(self, message: Message) -> None:
        """Buffer a frame until its key arrives."""
        if self._closed:
            return
        sender = message.data[SENDER_TAG]
        now_ms = self._clock.mono_ms()
        self._policy_sync.pending.add(self._route.address, sender, message, now_ms, self.take, self._drop)
        self._policy_sync.request_keys()

    def _drop(self, message: Message) -> None:
        """Count the events of a frame whose key did not arrive."""
        self.epoch_unknown += int.from_bytes(message.data[N_EVENTS])
        self._reject("epoch", self._route.text)

    def accepts(self, producer: Producer) -> bool:
        """Whether the opener accepts frames of this incarnation."""
        return self._opener.replay.takes(*producer)

    def first_waiting_seq(self, producer: Producer) -> int | None:
        """Return the first sequence number of a producer that is waiting for its key, or None."""
        waiting = self._policy_sync.pending.first(self._route.address, producer.tag)
        return None if waiting is None else int.from_bytes(waiting.data[FIRST_SEQ])

    def expect_duplicates(self) -> None:
        """For `DUPLICATES_MS`, drop duplicate frames without counting them as rejected."""
        self._duplicates_until_ms = self._clock.mono_ms() + DUPLICATES_MS

    def close(self) -> None:
        """Stop buffering frames whose key is missing."""
        self._closed = True

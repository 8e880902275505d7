"""Verification and decryption of received frames.

Cheap checks run first, so that invalid input costs little. Replay windows and other state change only after
every check has passed.
"""

import contextlib
import hashlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, Literal

import msgspec

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action, FrameKind
from meshfold_core.ports.access import AccessDecider, Decision, Reason
from meshfold_core.ports.clock import Clock
from meshfold_native import SectionKey, WriterKeys, verify_frame
from meshfold_security.capacity import MESH_MEMBERS_MAX, MESH_ROUTES_MAX
from meshfold_security.chunks import Chunk, Reassembler
from meshfold_security.compress import unpack
from meshfold_security.epochs import ZERO, unpack_vector
from meshfold_security.fork import ForkGuarded
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags, Header
from meshfold_security.freshness import CLOCK_MS_MAX
from meshfold_security.grant_rate_limiter import GrantRateLimiter
from meshfold_security.identity import Identity
from meshfold_security.incarnations import IncarnationRegistry
from meshfold_security.key_tree import unwrap
from meshfold_security.keyring import Keyring
from meshfold_security.keys import NodeKeys, verify, verifying_key
from meshfold_security.opened import Opened
from meshfold_security.policy_tracker import PolicyTracker
from meshfold_security.prediction import FIXED, PREDICTED_BYTES_MAX, Prediction
from meshfold_security.replay import ReplayGuard
from meshfold_security.seal import SIG_DOMAIN, box_info, section_aad, signed_bytes, subkey
from meshfold_security.stamps import stamp_ms
from meshfold_security.stored import stored_address

__all__ = ("RESTARTED", "OpenedControl", "Opener")

#: The exclusive upper bound of sequence numbers.
SEQ_MAX: Final = 2**64 - 1
#: Incarnations whose tallies are kept, so that frames sent before a revocation are still accepted.
TALLIES_MAX: Final = MESH_MEMBERS_MAX
#: The routes of one incarnation whose counters are kept, which is twice what a node can share at a time.
TALLIED_ROUTES_MAX: Final = 32_768
INCARNATIONS_EACH_MAX: Final = 16
DIGEST_BYTES: Final = 32
#: Subkeys of senders that are cached.
SUBKEYS_MAX: Final = 2 * MESH_ROUTES_MAX
PREDICTIONS_MAX: Final = 4096
#: Why a frame with a recent timestamp is stale: this node may have opened it before an unclean stop.
RESTARTED: Final = "restarted"
_SEALED: Final = Flags.ENC | Flags.SIG
#: Returns key and commitment for a class, a route and its epochs.
_KeyOf = Callable[[str, Address, tuple[int, ...]], tuple[bytes, bytes]]


class OpenedControl(msgspec.Struct, frozen=True):
    """A valid control frame.

    `stale` is empty if the timestamp shows that the frame is recent, and otherwise the reason why it does
    not. Only `open_box` with `any_time` returns a stale frame.
    """

    header: Header
    sender: Identity
    body: bytes
    stale: str = ""


class Opener(ForkGuarded):
    """Opens the frames that this node may read.

    An invalid frame raises `FrameRejected` with a reason. The rejection is counted by reason;
    no other state changes.
    """

    def __init__(
        self,
        *,
        keyring: Keyring,
        keys: NodeKeys,
        cluster: bytes,
        directory: Callable[[bytes], Identity | None],
        access: AccessDecider,
        clock: Clock,
        keeper: PolicyTracker | None = None,
        starts: IncarnationRegistry | None = None,
    ) -> None:
        super().__init__()
        self._keyring = keyring
        self._keys = keys
        self._cluster = cluster
        self._directory = directory
        self._access = access
        self._clock = clock
        self._keeper = keeper
        self._ciphers: dict[tuple[object, ...], SectionKey] = {}
        #: by route digest and sender
        self._predictions: dict[bytes, Prediction] = {}
        self._rejected: Counter[str] = Counter()
        self._budgets = GrantRateLimiter()
        #: (sender, incarnation) -> route digest -> (generation,
        #: counter) that the sender reported while it could own the route
        self._covered: OrderedDict[tuple[bytes, bytes], dict[bytes, tuple[int, int]]] = OrderedDict()
        #: until this monotonic time in ms, a recent timestamp does not prove that a box is new:
        #: after an unclean stop, the boxes that were opened before it are not known
        self._stale_until_ms = 0
        self.replay = ReplayGuard()
        #: chunks of incomplete batches
        self.chunks = Reassembler()
        self.starts = starts or IncarnationRegistry()

    def restore_windows(self, saved: bytes | None) -> None:
        """Restore the replay windows that the last run saved.

        Call it before the first frame; see `ReplayGuard.restore`.
        """
        self.replay.restore(saved)
        if self.replay.guarded:
            self._stale_until_ms = self._now_ms()[1] + 2 * CLOCK_MS_MAX

    def _now_ms(self) -> tuple[int, int]:
        """Return the wall clock and the monotonic clock, in ms."""
        wall_ns, mono_ns = self._clock.now()
        return wall_ns // 1_000_000, mono_ns // 1_000_000

    def record_tallies(
        self, sender: bytes, incarnation: bytes, floors: Mapping[Address, tuple[int, int]]
    ) -> None:
        """Record the counters that a producer reports for its routes.

        Routes that it may not own now are ignored.

        After a revocation, frames below the recorded counters are still accepted.
        So a revocation does not lose events in flight, and the revoked producer cannot add new ones.

        :param floors: (generation, next counter) of each route
        """
        if not floors:
            return
        if (sender, incarnation) not in self._covered:
            # The bound is per sender: a node that restarts often cannot displace the tallies of others.
            lives = [life for life in self._covered if life[0] == sender]
            for life in lives[: max(0, len(lives) - INCARNATIONS_EACH_MAX + 1)]:
                del self._covered[life]
        held = self._covered.pop((sender, incarnation), {})
        for address, floor in floors.items():
            if self._access.decide(sender, Action.OWN, address).allowed:
                held.pop(address.digest, None)
                held[address.digest] = floor
        for digest in list(islice(held, max(0, len(held) - TALLIED_ROUTES_MAX))):
            del held[digest]
        if held:
            self._covered[sender, incarnation] = held
        if len(self._covered) > TALLIES_MAX:
            self._covered.popitem(last=False)

    def _was_covered(self, header: Header, address: Address) -> bool:
        """Return whether the sender reported this frame's counter before it was revoked."""
        floors = self._covered.get((header.sender_tag, header.incarnation), {})
        return (header.generation, header.frame_ctr) < floors.get(address.digest, (0, 0))

    def counters(self) -> dict[str, int]:
        """Return the number of rejected frames by reason."""
        return dict(self._rejected)

    def fingerprint(self) -> bytes:
        """Return a digest of all state that an accepted frame changes. Rejected frames do not change it."""
        return self.replay.fingerprint() + self.chunks.fingerprint()

    def open_events(
        self,
        form: Literal["d", "m"],
        address: Address,
        frame: bytes,
        *,
        allow_plain: bool = False,
        allow_unsigned: bool = False,
    ) -> Opened:
        """Open a live event frame.

        :param form: the class of the subject on which the frame arrived:
            `d` with payload, `m` with metadata only
        :param address: the route that the subject names
        :param allow_plain: accept plaintext, because this node declares the route with `secrecy="none"`
        :param allow_unsigned: accept a missing signature,
            because this node declares the route with `secrecy="group"`
        :raises FrameRejected: with the reason of the first check that failed
        :raises KeyMissing: if this node has no key for the frame. If `because` is `epoch`, only the key
            of this epoch is missing: the rejection is not counted, and the same frame can be opened once
            the key has arrived
        """
        try:
            opened = self._predicted(address, frame) if form == "d" else None
            return opened or self._events(form, address, frame, allow_plain, allow_unsigned)
        except FrameRejected as error:
            self._rejected[error.reason] += 1
            if error.fields.get("ended"):
                header = Header.parse(frame)
                with contextlib.suppress(FrameRejected):
                    meta, rest, signature = self._split(header, form, frame)
                    digest = rest if form == "m" else (hashlib.sha256(rest).digest() if rest else b"")
                    signed_data = signed_bytes(address.digest, frame[:HEADER_BYTES], meta, digest)
                    self._notice_clone(header, signed_data, signature)
            raise
        except KeyMissing as error:
            if error.because != "epoch":
                self._rejected["epoch"] += 1
            raise

    def open_stored(
        self,
        address: Address,
        frame: bytes,
        sender: Identity,
        secrecy: str,
        *,
        payloads: bool,
        key_of: _KeyOf | None = None,
        form: Literal["d", "m"] = "d",
    ) -> Opened:
        """Open a frame of a durable route, of any age. Chunks are returned one by one.

        The caller must check that `sender` was entitled to store it, and detect duplicates.

        :param secrecy: as this node declares the route; only `none` accepts plaintext
        :param payloads: False opens the metadata only
        :param key_of: gives the keys of a frame from another mesh
        :param form: `m` if the frame has the digest of its payload in place of the payload
        :raises FrameRejected: with the reason of the first check that failed
        :raises KeyMissing: if the frame is authentic, and this node has no key for it
        """
        header = self.verify_stored(address, frame, sender, secrecy, form)
        keys = self.keys_of_writer(address, header, sender, payloads=payloads and form == "d", key_of=key_of)
        return Opened(header, sender, *keys.decrypt(frame))

    def own_metadata(self, address: Address, frame: bytes, header: Header, me: Identity) -> bytes:
        """Decrypt the metadata of a stored frame that has never left this node.

        The signature is not verified. It raises the errors of `open_stored`.
        """
        return self.keys_of_writer(address, header, me, payloads=False).decrypt(frame)[0]

    def keys_of_writer(
        self,
        address: Address,
        header: Header,
        sender: Identity,
        *,
        payloads: bool,
        key_of: _KeyOf | None = None,
    ) -> WriterKeys:
        """Return the keys of an authentic stored frame, with which `OpenedFrames` also opens the next ones.

        :raises KeyMissing: if this node does not have them
        """
        bound = stored_address(address)

        def bound_key(key_class: str) -> tuple[SectionKey, bytes] | None:
            if not header.flags & Flags.ENC:
                return None
            cipher, associated, slot = self._section_key(
                key_class, bound, header, sender, key_of or self._keyring.recorded_key
            )
            self._ciphers[slot] = cipher
            return cipher, associated

        signer = bound.digest, sender.tag, verifying_key(sender.node_pub)
        meta_key = bound_key("m")
        payload_key = bound_key("d") if payloads and header.payload_len else None
        return WriterKeys(header.encode(), signer, meta_key, payload_key, payloads, unpack)

    def verify_stored(
        self, address: Address, frame: bytes, sender: Identity, secrecy: str, form: Literal["d", "m"] = "d"
    ) -> Header:
        """Run the checks of `open_stored` that need no key."""
        header = Header.parse(frame)
        signer = stored_address(address).digest, sender.tag, verifying_key(sender.node_pub)
        verify_frame(frame, signer, secrecy == "none", form == "m")
        return header

    def _whole(
        self,
        address: Address,
        header: Header,
        sender: Identity,
        meta: bytes,
        payload: bytes | None,
    ) -> Opened:
        """Return the batch of a frame.

        For a chunk, return the whole batch once all its chunks have arrived.
        """
        if header.kind is not FrameKind.CHUNK or payload is None:
            return Opened(header, sender, meta, payload)
        key = address.digest, sender.tag, header.incarnation, header.first_seq
        complete = self.chunks.add(key, Chunk(meta, payload, bool(header.flags & Flags.LAST)))
        return (
            Opened(header, sender, *complete) if complete else Opened(header, sender, b"", None, partial=True)
        )

    def _owner(
        self, address: Address, frame: bytes, plain_ok: bool, unsigned_ok: bool
    ) -> tuple[Header, Identity, Decision]:
        """Check the header of an event frame and whether its sender may own the route."""
        header = Header.parse(frame)
        if header.kind not in (FrameKind.EVENT, FrameKind.CHUNK):
            raise FrameRejected("kind", header.kind.name)
        self._check_flags(header, plain_ok, unsigned_ok)
        if header.flags & Flags.LINKED:
            raise FrameRejected("flags", "the flag LINKED on a live frame")
        if header.address_tag != address.tag:
            raise FrameRejected("route", "the frame belongs to another route")
        sender = self._sender(header)
        decision = self._access.decide(sender.tag, Action.OWN, address)
        if not decision.allowed:
            revoked = decision.reason is Reason.REVOKED
            if not (revoked and self._was_covered(header, address)):
                raise FrameRejected(
                    "revoked" if revoked else "role",
                    f"{sender.name} does not own {address.short}: {decision.because}",
                )
        if header.first_seq == 0 or header.n_events == 0:
            raise FrameRejected("replay", "the frame has no events, or its first sequence number is 0")
        if header.first_seq + header.n_events > SEQ_MAX:
            raise FrameRejected("limit", f"a sequence number above {SEQ_MAX}")
        return header, sender, decision

    @staticmethod
    def _check_signature(
        address: Address,
        sender: Identity,
        form: str,
        frame: bytes,
        meta: bytes,
        rest: bytes,
        signature: bytes,
    ) -> None:
        if signature:
            digest = rest if form == "m" else (hashlib.sha256(rest).digest() if rest else b"")
            signed_data = signed_bytes(address.digest, frame[:HEADER_BYTES], meta, digest)
            verify(sender.node_pub, SIG_DOMAIN, signed_data, signature)

    def _sections(
        self,
        form: str,
        address: Address,
        header: Header,
        frame: bytes,
        sender: Identity,
        sealed: tuple[bytes, bytes],
    ) -> tuple[bytes, bytes | None]:
        """Decrypt and decompress both sections. The payload is None in the metadata-only form."""

        def decrypt(key_class: str, section: bytes, counter: int) -> bytes:
            cipher, bound, slot = self._section_key(key_class, address, header, sender, self._keyring.key_at)
            opened = cipher.open(counter, section, b"MF1" + key_class.encode() + frame[:HEADER_BYTES] + bound)
            if opened is None:
                raise FrameRejected("tag", f"the section {key_class} cannot be decrypted")
            self._ciphers[slot] = cipher
            return opened

        meta, rest = sealed
        if header.flags & Flags.ENC:
            meta = decrypt("m", meta, header.frame_ctr)
            if form == "d" and rest:
                rest = decrypt("d", rest, header.frame_ctr + 1)
        if header.flags & Flags.ZSTD_META:
            meta = unpack(meta)
        if form != "d":
            return meta, None
        return meta, unpack(rest) if header.flags & Flags.ZSTD_PAYLOAD else rest

    def _events(
        self, form: Literal["d", "m"], address: Address, frame: bytes, plain_ok: bool, unsigned_ok: bool
    ) -> Opened:
        header, sender, decision = self._owner(address, frame, plain_ok, unsigned_ok)
        wall_ms, mono_ms = self._now_ms()
        if stale := self._stale(header, wall_ms):
            raise FrameRejected(*stale)
        self.starts.check(header.sender_tag, header.incarnation, header.hlc, wall_ms, mono_ms)
        if self._keeper is not None:
            self._keeper.check_sender(header.policy_epoch, mono_ms)
        standing = self._classify_epochs(header, address, wall_ms)
        meta, rest, signature = self._split(header, form, frame)
        generation = header.generation.to_bytes(4, "big")
        replay = (form.encode(), address.digest, sender.tag, header.incarnation, generation)
        self.replay.check(replay, header.frame_ctr, header.first_seq)
        self._check_signature(address, sender, form, frame, meta, rest, signature)
        if standing == "next":
            raise KeyMissing(
                f"the next key epoch of {address.short} has not been announced here yet", because="epoch"
            )
        meta, payload = self._sections(form, address, header, frame, sender, (meta, rest))
        if decision.limits:
            events = header.n_events if header.kind is FrameKind.EVENT or header.flags & Flags.LAST else 0
            now_ns = self._clock.now()[1]
            self._budgets.spend(decision, events=events, size_bytes=len(frame), now_ns=now_ns)
        opened = self._whole(address, header, sender, meta, payload)
        self.replay.commit(replay, header.frame_ctr, header.first_seq + header.n_events - 1)
        if payload and len(frame) <= PREDICTED_BYTES_MAX and decision.allowed and not decision.limits:
            self._predict(address, frame, opened, decision, replay)
        return opened

    def _predict(
        self, address: Address, frame: bytes, opened: Opened, decision: Decision, window: tuple[bytes, ...]
    ) -> None:
        """Cache the keys and header fields of an accepted frame, for the fast path in `_predicted`."""
        header = opened.header
        sender = opened.sender
        ring = self._keyring
        vector, _, until_ms = ring.epochs.span(address.tokens, stamp_ms(header.hlc))
        sealed = header.kind is FrameKind.EVENT and header.flags & _SEALED == _SEALED
        if not sealed or vector != unpack_vector(header.key_epochs):
            return
        if len(self._predictions) >= PREDICTIONS_MAX:
            self._predictions.clear()
        self._predictions[address.digest + sender.tag] = Prediction(
            header=header,
            fixed=FIXED.unpack_from(frame),
            sender=sender,
            decision=decision,
            revision=ring.revision,
            until_ms=until_ms,
            window=window,
            public=verifying_key(sender.node_pub),
            signed=SIG_DOMAIN + b"\0" + address.digest,
            meta=self._section_key("m", address, header, sender, ring.key_at)[:2],
            payload=self._section_key("d", address, header, sender, ring.key_at)[:2],
        )

    def _predicted(self, address: Address, frame: bytes) -> Opened | None:
        """Open a frame that is as predicted, with the same result as `_events`. Return None for any other."""
        tag = frame[16:24]
        known = self._predictions.get(address.digest + tag)
        if (
            known is None
            or known.revision != self._keyring.revision
            or self._directory(tag) is not known.sender
        ):
            return None
        wall_ms, mono_ms = self._now_ms()
        header = known.match(frame, wall_ms)
        if header is None:
            return None
        if self._access.decide(tag, Action.OWN, address) is known.decision:
            self.starts.check(tag, header.incarnation, header.hlc, wall_ms, mono_ms)
            if self._keeper is not None:
                self._keeper.check_sender(header.policy_epoch, mono_ms)
            self.replay.check(known.window, header.frame_ctr, header.first_seq)
            if sections := known.open(header, frame):
                self.replay.commit(known.window, header.frame_ctr, header.first_seq + header.n_events - 1)
                return Opened(header, known.sender, *sections)
        # Otherwise each forged frame would be verified twice.
        del self._predictions[address.digest + tag]
        return None

    @staticmethod
    def _check_flags(header: Header, plain_ok: bool, unsigned_ok: bool) -> None:
        plain = not header.flags & Flags.ENC
        if not header.flags & Flags.SIG and (plain or not unsigned_ok):
            raise FrameRejected("unsigned", "an event frame without a signature")
        if header.flags & Flags.LAST and header.kind is not FrameKind.CHUNK:
            raise FrameRejected("flags", "the flag LAST on a frame that is not a chunk")
        if plain and not plain_ok:
            raise FrameRejected("flags", "plaintext on an encrypted route")

    def _classify_epochs(self, header: Header, address: Address, now_ms: int) -> Literal["known", "next"]:
        """Return whether this node knows the key epochs of a frame, or expects them next.

        :raises FrameRejected: with reason `epoch` if the epochs are unknown or have ended, and `suite` if the
            frame uses another cipher suite than the mesh
        """
        if header.suite != self._keyring.suite:
            raise FrameRejected("suite", f"the mesh uses cipher suite {self._keyring.suite}")
        vector = unpack_vector(header.key_epochs)
        if not header.flags & Flags.ENC:
            if vector != ZERO:
                raise FrameRejected("epoch", "epochs of a frame without a key")
            return "known"
        verdict = self._keyring.epochs.classify(address.tokens, vector, stamp_ms(header.hlc), now_ms)
        if verdict == "no":
            raise FrameRejected(
                "epoch", f"the key epochs {vector} are not currently valid for {address.short}"
            )
        return verdict

    def _sender(self, header: Header) -> Identity:
        sender = self._directory(header.sender_tag)
        if sender is None:
            raise FrameRejected("member", f"unknown sender {header.sender_tag.hex()}")
        return sender

    def _stale(self, header: Header, now_ms: int) -> tuple[str, str] | None:
        """Return the reason and detail of a rejection if the frame's timestamp is too far from now."""
        ahead_ms = stamp_ms(header.hlc) - now_ms
        if ahead_ms > CLOCK_MS_MAX or stamp_ms(header.hlc) == 0:
            return "clock", f"{ahead_ms} ms ahead"
        return ("age", f"{-ahead_ms} ms old") if -ahead_ms > CLOCK_MS_MAX else None

    @staticmethod
    def _split(header: Header, form: str, frame: bytes) -> tuple[bytes, bytes, bytes]:
        """Split a frame into its metadata, its payload or payload digest, and its optional signature.

        :raises FrameRejected: if the frame is shorter or longer than its header says
        """
        if header.kind is FrameKind.CHUNK and form != "d":
            raise FrameRejected("kind", "a chunk on the metadata subject")
        tail = header.payload_len if form == "d" else (DIGEST_BYTES if header.payload_len else 0)
        header.check_length(frame, tail)
        middle = HEADER_BYTES + header.meta_len
        return frame[HEADER_BYTES:middle], frame[middle : middle + tail], frame[middle + tail :]

    def _section_key(
        self, key_class: str, address: Address, header: Header, sender: Identity, key_of: _KeyOf
    ) -> tuple[SectionKey, bytes, tuple[object, ...]]:
        """Return a section's subkey, its associated data after the header, and its cache key."""
        key, kc = key_of(key_class, address, unpack_vector(header.key_epochs))
        slot = (
            key_class,
            kc + address.digest,
            sender.node_pub,
            header.incarnation,
            header.generation,
            header.suite,
        )
        cipher = self._ciphers.get(slot)
        if cipher is None:
            if len(self._ciphers) >= SUBKEYS_MAX:
                self._ciphers.clear()
            cipher = SectionKey(
                header.suite,
                subkey(
                    key,
                    key_class,
                    address.digest,
                    sender.node_pub,
                    header.incarnation,
                    header.generation,
                    FrameKind.EVENT,
                ),
            )
        return cipher, section_aad(key_class, b"", address.digest, sender.node_pub, kc)[4:], slot

    def open_box(self, frame: bytes, subject: str, *, any_time: bool = False) -> OpenedControl:
        """Open a control frame that was encrypted for this node.

        :param subject: the subject on which the frame arrived; the frame is bound to it
        :param any_time: accept a frame whose timestamp is not recent. The caller must have another proof that
            the frame is new, or must not need one. `OpenedControl.stale` contains the result of the check
        :raises FrameRejected: with the reason of the first check that failed
        """
        return self._control(frame, subject, boxed=True, any_time=any_time)

    def open_members(self, frame: bytes, subject: str) -> OpenedControl:
        """Open a control frame that was encrypted with the members' key.

        :param subject: the subject on which the frame arrived; the frame is bound to it
        :raises FrameRejected: with the reason of the first check that failed
        :raises KeyMissing: if this node does not have the members' key of the frame's epoch
        """
        return self._control(frame, subject, boxed=False, any_time=False)

    def _control(self, frame: bytes, subject: str, *, boxed: bool, any_time: bool) -> OpenedControl:
        try:
            header = Header.parse(frame)
            if header.flags != Flags.ENC | Flags.SIG:
                raise FrameRejected("flags", "a control frame that is not encrypted or not signed")
            if len(frame) != HEADER_BYTES + header.meta_len + SIGNATURE_BYTES:
                raise FrameRejected("short", "the length of a control frame does not match its header")
            if boxed and header.address_tag != self._keys.tag:
                raise FrameRejected("address", "the frame is for another node")
            sender = self._sender(header)
            stale = self._check_control(header, boxed, any_time)
            replay = (b"c", sender.tag, header.incarnation)
            self.replay.check(replay, header.frame_ctr)
            raw = frame[:HEADER_BYTES]
            sealed = frame[HEADER_BYTES:-SIGNATURE_BYTES]
            info = box_info(raw, subject)
            verify(sender.node_pub, SIG_DOMAIN, info + sealed, frame[-SIGNATURE_BYTES:])
            body = self._unbox(sealed, info) if boxed else self._unseal(sealed, info, header, sender)
        except FrameRejected as error:
            self._rejected[error.reason] += 1
            if error.fields.get("ended"):
                signed_data = box_info(frame[:HEADER_BYTES], subject) + frame[HEADER_BYTES:-SIGNATURE_BYTES]
                self._notice_clone(Header.parse(frame), signed_data, frame[-SIGNATURE_BYTES:])
            raise
        self.replay.commit(replay, header.frame_ctr)
        return OpenedControl(header, sender, body, stale)

    def _notice_clone(self, header: Header, signed_data: bytes, signature: bytes) -> None:
        """Report a frame of an incarnation that has ended.

        A valid signature can mean that a clone is running with the same keys.
        """
        with contextlib.suppress(FrameRejected):
            verify(self._sender(header).node_pub, SIG_DOMAIN, signed_data, signature)
            self.starts.record_stale_frame(
                header.sender_tag, header.incarnation, header.hlc, self._now_ms()[0]
            )

    def _check_control(self, header: Header, boxed: bool, any_time: bool) -> str:
        """Check suite, epochs, timestamp and incarnation of a control frame.

        Returns an empty string if the frame is recent. With `any_time`, returns the reason why it is not.
        """
        if header.suite != self._keyring.suite:
            raise FrameRejected("suite", f"the mesh uses cipher suite {self._keyring.suite}")
        if unpack_vector(header.key_epochs)[boxed ^ 1 :] != ZERO[boxed ^ 1 :]:
            raise FrameRejected("epoch", "a control frame names key epochs that it cannot have")
        stale = self._stale(header, self._now_ms()[0])
        if boxed and stale is None and self._now_ms()[1] < self._stale_until_ms:
            reason = RESTARTED if any_time else "age"
            stale = reason, "timestamps are not accepted shortly after an unclean stop"
        if stale is not None and not any_time:
            raise FrameRejected(*stale)
        hlc = None if any_time else header.hlc
        self.starts.check(header.sender_tag, header.incarnation, hlc, *self._now_ms())
        return "" if stale is None else stale[0]

    def _unbox(self, sealed: bytes, info: bytes) -> bytes:
        return unwrap(sealed, self._keys.wrap_privates, info + self._cluster, "the frame")

    def _unseal(self, sealed: bytes, info: bytes, header: Header, sender: Identity) -> bytes:
        members = self._keyring.members_at(unpack_vector(header.key_epochs)[0])
        key = subkey(members, "h", bytes(32), sender.node_pub, header.incarnation, 0, header.kind)
        opened = SectionKey(header.suite, key).open(header.frame_ctr, sealed, info)
        if opened is None:
            raise FrameRejected("tag", "the frame cannot be decrypted with the members' key")
        return opened

    def erase(self) -> None:
        """Erase every subkey."""
        self._ciphers.clear()
        self._predictions.clear()

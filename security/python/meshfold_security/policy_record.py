"""The policy record (PR1): revocations, key epochs, decisions about clones, and parts of the rules.

A record is valid only if a majority of the voters has signed it. Its layout, with sizes in bytes:

    record: head | body_len 4 | body | n_signatures 1
            | n x (voter tag 8, signature 64 over "MF1 policy" NUL head)
    head:   magic 'PR' | level 1 | suite 1 | cluster 16 | voters_hash 32 | log_index 8 | policy_epoch 4
            | digest 32 (SHA-256 of body)
    body:   n_revoked 4 | n x 32 | n_rotations 2 | rotations (`KeyRotation`) | n_decided 2
            | n x (tag 8, incarnation 8) | grace_ms 4 | n_budgets 2
            | n x (parties and name, each with a length byte | amount 8 | until_ms 8)
            | n_secrecy 2 | n x (secrecy 1 | pattern with a length byte | until_epoch 4)
            | n_gateways 2 | n x digest 32

All lists but the rotations are sorted and unique, so a policy has exactly one encoding.
`voters_hash` identifies the voters whose majority is required, and a record from a former set of voters is
rejected. `level` is the mesh's format level. Every release must be able to parse the record, to learn that it
is too old for its mesh.
"""

import hashlib
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.record_codec import FIRST_LEVEL
from meshfold_security.codec import Reader
from meshfold_security.epochs import Epochs, KeyRotation
from meshfold_security.frame import SUITES
from meshfold_security.grant_store import Policy
from meshfold_security.identity import Identity
from meshfold_security.keys import NodeKeys, verify
from meshfold_security.secrecy_rules import SecrecyRule

__all__ = ("CONFIRMATION", "PolicyRecord", "RaisedBudget", "voters_hash")

DOMAIN: Final = b"MF1 policy"
RECORD_BYTES_MAX: Final = 900 * 1024
REVOKED_MAX: Final = 16_384
DECIDED_MAX: Final = 4096
#: The first bytes of `PolicyRecord.confirmation`.
CONFIRMATION: Final = b"PC"
VOTERS_MAX: Final = 16
#: How long routes keep working without a voter: by default, at least, and at most.
GRACE_MS: Final = 3_600_000
GRACE_MS_MIN: Final = 15_000
GRACE_MS_MAX: Final = 30 * 86_400_000
_HEAD: Final = struct.Struct(">2sBB16s32sQI32s")


def voters_hash(voters: Iterable[Identity]) -> bytes:
    """Return a hash that identifies a set of voters."""
    return hashlib.sha256(b"MF1 voters\0" + b"".join(sorted(voter.node_pub for voter in voters))).digest()


class RaisedBudget(NamedTuple):
    """A budget that the rules set above its default."""

    #: the name of a member or `@SITE`, where `*` matches any characters
    parties: str
    name: str
    amount: int
    #: when it expires, as Unix time in milliseconds
    until_ms: int = 2**63 - 1

    def encode(self) -> bytes:
        """Return its bytes in the policy record."""
        texts = (self.parties.encode(), self.name.encode())
        return b"".join(bytes([len(text)]) + text for text in texts) + struct.pack(
            ">QQ", self.amount, self.until_ms
        )


@dataclass(frozen=True)
class PolicyRecord:
    """A version of the policy. A record with a higher (policy_epoch, log_index) replaces one with a lower."""

    cluster: bytes
    voters: bytes
    log_index: int
    policy_epoch: int
    revoked: frozenset[bytes] = frozenset()
    epochs: Epochs = field(default_factory=Epochs)
    #: (node tag, incarnation) of the copies that an operator rejected after a clone was found
    decided: tuple[tuple[bytes, bytes], ...] = ()
    suite: int = 1
    signatures: tuple[tuple[bytes, bytes], ...] = ()
    #: how long routes keep working without a voter
    grace_ms: int = GRACE_MS
    budgets: tuple[RaisedBudget, ...] = ()
    secrecy: tuple[SecrecyRule, ...] = ()
    #: the level at which all nodes write; see `meshfold_core.record_codec`
    format_level: int = FIRST_LEVEL
    #: the digest of the gateway files of each role that has some
    gateways: frozenset[bytes] = frozenset()

    @property
    def rank(self) -> tuple[int, int]:
        """The value by which records are ordered."""
        return self.policy_epoch, self.log_index

    @property
    def policy(self) -> Policy:
        """The revocations, for a `GrantStore`."""
        return Policy(self.policy_epoch, self.revoked)

    @cached_property
    def _body(self) -> bytes:
        revoked = sorted(self.revoked)
        rotations = self.epochs.rotations
        out = struct.pack(">I", len(revoked)) + b"".join(revoked)
        out += struct.pack(">H", len(rotations)) + b"".join(rotation.encode() for rotation in rotations)
        decided = sorted(self.decided)
        out += struct.pack(">H", len(decided)) + b"".join(tag + inc for tag, inc in decided)
        out += struct.pack(">IH", self.grace_ms, len(self.budgets))
        out += b"".join(budget.encode() for budget in sorted(self.budgets))
        out += struct.pack(">H", len(self.secrecy))
        out += b"".join(rule.encode() for rule in sorted(self.secrecy))
        return out + struct.pack(">H", len(self.gateways)) + b"".join(sorted(self.gateways))

    def head(self) -> bytes:
        """Return the part of the record that the voters sign."""
        return _HEAD.pack(
            b"PR",
            self.format_level,
            self.suite,
            self.cluster,
            self.voters,
            self.log_index,
            self.policy_epoch,
            hashlib.sha256(self._body).digest(),
        )

    def encode(self) -> bytes:
        """Return the record with its signatures as bytes.

        :raises FrameRejected: with reason `limit` if the record has too many entries
        """
        body = self._body
        if len(self.revoked) > REVOKED_MAX or len(body) > RECORD_BYTES_MAX or len(self.decided) > DECIDED_MAX:
            raise FrameRejected("limit", "the policy has too many entries")
        signatures = b"".join(tag + signature for tag, signature in self.signatures)
        return self.head() + struct.pack(">I", len(body)) + body + bytes([len(self.signatures)]) + signatures

    def sign(self, keys: NodeKeys) -> tuple[bytes, bytes]:
        """Sign the record as a voter. Returns (tag of the voter, signature)."""
        return keys.tag, keys.sign(DOMAIN, self.head())

    def head_digest(self) -> bytes:
        """Return a hash that distinguishes this record from others with the same rank."""
        return hashlib.sha256(self.head()).digest()

    def confirmation(self) -> bytes:
        """Return what a voter publishes instead of this record while it is unchanged."""
        return CONFIRMATION + self.head_digest()[:16]

    def check_signature(self, voter: Identity, signature: bytes) -> None:
        """Check the signature of a voter for this record.

        :raises FrameRejected: with reason `sig` if it is not valid
        """
        verify(voter.node_pub, DOMAIN, self.head(), signature)

    @classmethod
    def parse(cls, raw: bytes) -> PolicyRecord:
        """Parse a record. Call `verify` to check its signatures.

        :raises FrameRejected: if the record is malformed, or not in its canonical encoding
        """
        if len(raw) > RECORD_BYTES_MAX:
            raise FrameRejected(
                "size", f"a policy record of {len(raw)} bytes; the maximum is {RECORD_BYTES_MAX}"
            )
        reader = Reader(raw)
        magic, level, suite, cluster, voters, index, epoch, digest = reader.unpack(_HEAD.format)
        if magic != b"PR":
            raise FrameRejected("magic", "not a policy record")
        if level < FIRST_LEVEL:
            raise FrameRejected("version", f"the mesh has format level {level}, which is no longer supported")
        if suite not in SUITES:
            raise FrameRejected("suite", f"unknown cipher suite {suite}")
        (size,) = reader.unpack(">I")
        body = reader.take(size)
        (count,) = reader.unpack(">B")
        if count > VOTERS_MAX:
            raise FrameRejected("limit", f"a policy record with more than {VOTERS_MAX} signatures")
        signatures = tuple((reader.take(8), reader.take(64)) for _ in range(count))
        reader.end()
        if hashlib.sha256(body).digest() != digest:
            raise FrameRejected("format", "the body of the policy record does not match its head")
        head = cls(cluster, voters, index, epoch, suite=suite, signatures=signatures, format_level=level)
        return _with_body(head, body)

    def verify(self, cluster: bytes, voters: Mapping[bytes, Identity]) -> None:
        """Check the mesh, the set of voters, and that a majority of them signed the record.

        :raises FrameRejected: with reason `cluster`, `member` or `sig`
        """
        if self.cluster != cluster:
            raise FrameRejected("cluster", "the policy belongs to another mesh")
        if self.voters != voters_hash(voters.values()):
            raise FrameRejected("member", "the policy is from another set of voters")
        signed: set[bytes] = set()
        for tag, signature in self.signatures:
            voter = voters.get(tag)
            if voter is None:
                raise FrameRejected("member", "a signature of the policy is not from a voter")
            self.check_signature(voter, signature)
            signed.add(tag)
        if 2 * len(signed) <= len(voters):
            raise FrameRejected(
                "sig",
                f"only {len(signed)} of {len(voters)} voters signed the policy, which is not a majority",
            )


def _with_body(record: PolicyRecord, body: bytes) -> PolicyRecord:
    reader = Reader(body)
    (count,) = reader.unpack(">I")
    if count > REVOKED_MAX:
        raise FrameRejected("limit", f"the policy has more than {REVOKED_MAX} revocations")
    revoked = [reader.take(32) for _ in range(count)]
    (count,) = reader.unpack(">H")
    rotations = tuple(KeyRotation.read(reader) for _ in range(count))
    (count,) = reader.unpack(">H")
    decided = [(reader.take(8), reader.take(8)) for _ in range(count)]
    grace_ms, count = reader.unpack(">IH")
    if not GRACE_MS_MIN <= grace_ms <= GRACE_MS_MAX:
        raise FrameRejected("format", f"a policy that states a grace period of {grace_ms} ms")
    budgets = [RaisedBudget(reader.text(), reader.text(), *reader.unpack(">QQ")) for _ in range(count)]
    (count,) = reader.unpack(">H")
    secrecy = [SecrecyRule.read(reader) for _ in range(count)]
    (count,) = reader.unpack(">H")
    gateways = [reader.take(32) for _ in range(count)]
    reader.end()
    lists: tuple[list[Any], ...] = (revoked, decided, budgets, secrecy, gateways)
    if any(entries != sorted(set(entries)) for entries in lists):
        raise FrameRejected("format", "the entries of the policy are repeated or not sorted")
    return replace(
        record,
        revoked=frozenset(revoked),
        epochs=Epochs(rotations),
        decided=tuple(decided),
        grace_ms=grace_ms,
        budgets=tuple(budgets),
        secrecy=tuple(secrecy),
        gateways=frozenset(gateways),
    )

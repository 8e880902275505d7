"""The exception classes of all Meshfold packages.

Applications import them from `meshfold.core.errors`.
"""

from typing import ClassVar

__all__ = (
    "CallFailed",
    "ClockSkew",
    "ConfigError",
    "ConsensusError",
    "CoreError",
    "Deadlock",
    "DecodeError",
    "EffectDenied",
    "EncodeError",
    "Fenced",
    "FrameRejected",
    "GrantDenied",
    "GrantExpired",
    "GrantRevoked",
    "KeyMissing",
    "LeaseExpired",
    "MeshError",
    "MeshfoldError",
    "NoQuorum",
    "NotLeader",
    "PackRejected",
    "PayloadDamaged",
    "PayloadGone",
    "QueueFull",
    "Rejected",
    "SchemaMismatch",
    "SecurityError",
    "StoreDamaged",
    "StoreUnavailable",
    "StreamClosed",
    "StreamFailed",
    "TaintExceeded",
    "TooLarge",
    "TransportClosed",
    "TransportTimeout",
    "UnsupportedFormat",
    "VersionConflict",
    "WiringError",
    "WouldBlock",
)


class MeshfoldError(Exception):
    """The base class of all Meshfold errors.

    `retryable` says that repeating the call can help, and publishes no event twice. An error with the field
    `pending` is never retryable, whatever its class: the call has had an effect, or still continues.

    :param what: what happened, and to which route, file or setting
    :param fix: what the user can do to resolve the error
    :param fields: structured details, available as attributes with the same names
    """

    code: ClassVar[str] = "meshfold"
    retryable: ClassVar[bool] = False

    def __init__(self, what: str, *, fix: str = "", **fields: object) -> None:
        super().__init__(f"{what}; {fix}" if fix else what)
        self.what = what
        self.fix = fix
        self.fields = fields
        if fields.get("pending"):
            vars(self)["retryable"] = False

    def __getattr__(self, name: str) -> object:
        fields = self.__dict__.get("fields", {})
        if name in fields:
            return fields[name]
        raise AttributeError(name)


class CoreError(MeshfoldError):
    """The base class of errors raised by the local graph and its routes, schemas and stores."""

    code = "core"


class SecurityError(MeshfoldError):
    """The base class of errors about grants, keys, certificates and frames."""

    code = "security"


class ConsensusError(MeshfoldError):
    """The base class of errors about reading or changing the control state."""

    code = "consensus"


class MeshError(MeshfoldError):
    """The base class of errors about the network, the broker and the configuration."""

    code = "mesh"


class SchemaMismatch(CoreError):
    """Two schemas do not match, or a schema cannot be created as declared.

    Fields: `route`, `expected`, `found`.
    """

    code = "core.schema_mismatch"


class EncodeError(CoreError):
    """A value does not match the schema of its route. Nothing was stored, and no sequence number was used.

    Fields: `route`, `schema`.
    """

    code = "core.encode"


class DecodeError(CoreError):
    """The bytes cannot be decoded as a value of the schema, or as a batch.

    Fields: `reason` (one of REJECT_REASONS), `schema`.
    """

    code = "core.decode"


class WouldBlock(CoreError):
    """The call would have to wait until a full queue or a budget has free capacity.

    Fields: `route` for a queue; `party` and `budget` for a budget.
    """

    code = "core.would_block"
    retryable = True


class QueueFull(CoreError):
    """A queue is full and rejects further events. Fields: `route`, `capacity`."""

    code = "core.queue_full"
    retryable = True


class Rejected(CoreError):
    """Raise this from your own code for an event that would fail on every retry.

    The event is dead-lettered immediately, without further attempts.
    """

    code = "core.rejected"


class Deadlock(CoreError):
    """Waiting for queue capacity would block forever, because the code that drains the queue is blocked too.

    Fields: `route`, `queues`.
    """

    code = "core.deadlock"


class WiringError(CoreError):
    """A route, edge or operator cannot be created with the given arguments. Fields: `item`."""

    code = "core.wiring"


class TaintExceeded(CoreError):
    """An event carries a taint that its route's taint bound does not allow. Fields: `route`, `taints`."""

    code = "core.taint_exceeded"


class EffectDenied(CoreError):
    """An actor tried to use a path, host or program that the `Effects` of its network do not allow.

    Fields: `effect`, `target`.
    """

    code = "core.effect_denied"


class PayloadGone(CoreError):
    """The payload was evicted, or was never sent to this reader. Fields: `event`, `route`."""

    code = "core.payload_gone"


class PayloadDamaged(CoreError):
    """A fetched payload does not match the digest of the published one. Fields: `route`, `digest`."""

    code = "core.payload_damaged"


class StreamClosed(CoreError):
    """A byte stream accepts no more data, because it has ended or has no readers left. Fields: `route`."""

    code = "core.stream_closed"


class StreamFailed(CoreError):
    """A byte stream is incomplete.

    Fields: `route`, `because` (`writer`, `gap`, `timeout`, `overflow`, `stopped`).
    """

    code = "core.stream_failed"


class StoreDamaged(CoreError):
    """A file of a durable store is corrupt in a region that was already acknowledged.

    Fields: `path`, `offset`.
    """

    code = "core.store_damaged"


class UnsupportedFormat(CoreError):
    """A file, a folder or a record was written by a newer version of Meshfold, or before format level 3.

    The data was left unchanged. Fields: `path`, `version`, `supported`.
    """

    code = "core.unsupported_format"


class StoreUnavailable(CoreError):
    """A durable store is unavailable. The call stored nothing, unless `because` is `unsure`.

    Fields: `path`, `because` (`full`, `locked`, `unreadable`, `unsure`, `closed`, `files`).
    """

    code = "core.store_unavailable"
    retryable = True


class LeaseExpired(CoreError):
    """A delivery was acknowledged after its lease had expired.

    The entry has been leased to another consumer, or is waiting for redelivery.

    Fields: `event`, `ticket`, `current` (the ticket of the current lease, or None).
    """

    code = "core.lease_expired"


class VersionConflict(CoreError):
    """Another writer changed the key first.

    The transaction was not applied. Fields: `key`, `expected`, `found`.
    """

    code = "core.version_conflict"
    retryable = True


class GrantDenied(SecurityError):
    """No grant allows the action. Fields: `principal`, `action`, `route`, `because`."""

    code = "security.grant_denied"


class GrantExpired(GrantDenied):
    """The grant that allowed the action has expired.

    Fields: `principal`, `action`, `route`, `not_after_ms`.
    """

    code = "security.grant_expired"


class GrantRevoked(GrantDenied):
    """The grant that allowed the action, or a grant that it was delegated from, was revoked.

    Fields: `principal`, `action`, `route`.
    """

    code = "security.grant_revoked"


class KeyMissing(SecurityError):
    """This node does not have the key that is required to encrypt or decrypt a frame.

    Fields: `route`, `key_class`, `because`.
    """

    code = "security.key_missing"
    retryable = True


class FrameRejected(SecurityError):
    """A frame, grant or key packet was rejected. Fields: `reason` (one of REJECT_REASONS), `detail`."""

    code = "security.frame_rejected"

    def __init__(self, reason: str, detail: str = "", **fields: object) -> None:
        super().__init__(f"refused ({reason})" + (f": {detail}" if detail else ""))
        self.fields = {"reason": reason, "detail": detail, **fields}
        self.reason = reason
        self.detail = detail


class PackRejected(SecurityError):
    """A pack cannot be loaded or used.

    Fields: `reason` (`missing`, `format`, `size`, `path`, `abi`, `digest`, `signature`, `key`,
    `version`, `code`).
    """

    code = "security.pack_rejected"


class ClockSkew(SecurityError):
    """The clock of a peer differs too much from the clock of this node.

    Fields: `skew_ms`, `limit_ms`, `peer`.
    """

    code = "security.clock_skew"
    retryable = True


class NotLeader(ConsensusError):
    """This node is not the leader of the group. Send the request to `leader`. Fields: `group`, `leader`."""

    code = "consensus.not_leader"
    retryable = True


class Fenced(ConsensusError):
    """The fencing token is stale: another holder has a newer one. Fields: `name`, `token`, `highest`."""

    code = "consensus.fenced"


class NoQuorum(ConsensusError):
    """A majority of the voters cannot be reached. Fields: `group`."""

    code = "consensus.no_quorum"
    retryable = True


class TransportClosed(MeshError):
    """The connection to the broker is closed. Fields: `address`, `because`."""

    code = "mesh.transport_closed"
    retryable = True


class TransportTimeout(MeshError):
    """No response arrived before the timeout. Fields: `subject`, `timeout_s`.

    For a lazy payload, the field `because` is `payload`.
    """

    code = "mesh.transport_timeout"
    retryable = True


class CallFailed(MeshError):
    """The handler of a call raised an exception whose class is not available to the caller.

    Fields: `kind`, `node`.
    """

    code = "mesh.call_failed"


class TooLarge(MeshError):
    """A message or value exceeds its size limit. Fields: `size_bytes`, `limit_bytes`, `item`."""

    code = "mesh.too_large"


class ConfigError(MeshError):
    """The configuration or a command-line argument is not valid. Fields: `item`."""

    code = "mesh.config"

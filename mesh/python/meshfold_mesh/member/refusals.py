"""Records what a node has rejected or denied, and what it was denied.

Each case is counted for `status` and the metrics, written to the audit log, and recorded as a span.
"""

from collections import Counter, deque
from typing import Any, Final

from meshfold_core.errors import GrantDenied, MeshfoldError, NotLeader, SecurityError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.ports.access import Decision
from meshfold_core.ports.transport import TransportEvent
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.producer_faults import ProducerFaults
from meshfold_mesh.member.withdrawals import Withdrawals
from meshfold_mesh.protocol.node_queries import Denial
from meshfold_mesh.telemetry import Recorder
from meshfold_security import Identity

__all__ = ("Refusals",)

#: The number of this node's recent denials that the `refusals` query lists.
RECENT_MAX: Final = 256
#: The characters of a schema mismatch that `status` shows.
MISMATCH_CHARS_MAX: Final = 400
#: Queries that arrive many times a second. They are written to the audit log only if they were denied.
FREQUENT_QUERIES: Final = frozenset(
    (
        "clock",
        "invoke",
        "durable_state",
        "election_keep",
        "challenge",
        "raft_channel",
        "log_watch",
        "durable_writer",
        "durable_entry",
        "durable_groups",
        "durable_generation",
        "durable_check",
        "durable_changes",
        "durable_acknowledge",
        "durable_offset",
        "durable_trim",
        "durable_tombstone",
        "durable_rows",
        "durable_progress",
        "durable_chunk",
        "durable_pull",
        "durable_release",
        "payload",
        "consumer_roster",
        "queue_lease",
        "queue_settle",
    )
)


class Refusals:
    """Counts and records rejected frames and denied actions."""

    def __init__(
        self, node: str, directory: Directory, audit: AuditLog, recorder: Recorder, producers: ProducerFaults
    ) -> None:
        self._node = node
        self._directory = directory
        self._audit = audit
        self.recorder = recorder
        self._producers = producers
        self.withdrawals = Withdrawals()
        #: rejected frames by reason
        self.rejected: Counter[str] = Counter()
        #: actions denied for lack of a grant: to this node, or by it
        self.denials = 0
        #: the last actions that this node was denied
        self.recent: deque[Denial] = deque(maxlen=RECENT_MAX)

    def reject(self, reason: str, where: str) -> None:
        """Record that a frame was rejected."""
        self.rejected[reason] += 1
        self._audit.record("", "frame", where, False, reason)
        self.recorder.rejected(reason, where)

    def reject_values(self, producer: bytes, route: str, mismatch: str = "") -> None:
        """Record that a frame of a producer has values that fail validation.

        :param mismatch: why its schema is incompatible, if it is
        """
        self.reject("schema", route)
        where = f"{route}: {mismatch[:MISMATCH_CHARS_MAX]}" if mismatch else route
        self._producers.record(producer, "invalid", where)

    def record_corrections(self, signer: bytes, corrections: list[Event[Any]]) -> None:
        """Record corrections that a reader has got."""
        self.withdrawals.record(self._directory.name_of(signer), corrections)

    def omit_fields(self, producer: bytes, route: str, fields: list[str]) -> None:
        """Record that a sink has omitted fields from the values of a producer."""
        self._producers.record(producer, "fields", f"{route}: {repr(fields)[1:-1]:.{MISMATCH_CHARS_MAX}}")

    def denied_to_us(self, route: str, action: str, error: str) -> None:
        """Record that this node was denied an action."""
        self.recent.append(Denial(self._node, route, action, error))
        self.denials += 1
        self.recorder.denied(action, route, self._node)

    def denied_by_us(self, error: GrantDenied) -> None:
        """Record that this node denied another one an action."""
        self.denials += 1
        fields = {name: str(error.fields.get(name, "")) for name in ("action", "route", "principal")}
        self.recorder.denied(**fields)

    def on_decision(self, principal: bytes, action: Action, address: Address, decision: Decision) -> None:
        """Write a decision of the grant store to the audit log."""
        identity = self._directory.lookup(principal)
        self._audit.record(
            identity.name if identity is not None else principal.hex(),
            action.name or str(int(action)),
            address.short,
            decision.allowed,
            decision.because,
            decision.grant.hex(),
        )

    def on_query(self, sender: Identity, command: str, error: MeshfoldError | None) -> None:
        """Write another node's query to the audit log, with its error if it had one.

        A retryable error is logged as a failure, not as a denial. Redirects to the leader are not logged.
        """
        refused = error is not None and (isinstance(error, SecurityError) or not error.retryable)
        if isinstance(error, NotLeader) or (not refused and command in FREQUENT_QUERIES):
            return
        because = "" if error is None else str(error) if refused else f"it failed: {error}"
        self._audit.record(sender.name, f"ask {command}", "", not refused, because[:200])

    def on_transport_event(self, event: TransportEvent) -> None:
        """Count the denials and malformed messages that the connection reports."""
        if event.kind == "permission":
            self.denied_to_us("", "broker", event.detail)
        elif event.kind == "malformed":
            self.rejected["header"] += 1
        elif event.kind == "handler_error":
            self.rejected["format"] += 1

"""Calls that distribute the gateway files of the rules.

The leader notifies a node of a new revision. The node fetches it, and reports the outcome with the same call.
It starts only files whose digest is in the policy record.
"""

import hashlib
from functools import cached_property
from typing import Annotated, Any, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access, Administers, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record

__all__ = (
    "GATEWAY_CHANGED",
    "GATEWAY_CHECK",
    "GATEWAY_SYNC",
    "MESSAGES_MAX",
    "PERMISSIONS_MAX",
    "REASON_CHARS_MAX",
    "GatewayAssignment",
    "GatewayCheck",
    "GatewayFiles",
    "GatewayMode",
    "GatewayState",
    "NeededPermission",
    "RolloutState",
)

REASON_CHARS_MAX: Final = 1000
MESSAGES_MAX: Final = 8
PERMISSIONS_MAX: Final = 256
_Messages = Annotated[list[str], msgspec.Meta(max_length=MESSAGES_MAX)]
#: `pending`: the node has not tried the current revision yet. `disabled`: its machine has not opted in.
RolloutState = Literal["unassigned", "pending", "running", "rejected", "disabled"]


class GatewayFiles(Record, frozen=True, dict=True):
    """What one revision of the rules assigns to the nodes of one role."""

    revision: Count
    #: the names of these nodes, as in `[nodes]`, and the exact names that get another role's file instead
    nodes: list[str]
    excluded: list[str]
    #: The path and the text of the gateway file, and then of the files that it refers to. The paths are
    #: relative to the folder of the gateway file.
    files: Annotated[list[tuple[str, str]], msgspec.Meta(min_length=1)]
    #: the tables of `[variables]` that can apply to these nodes
    variables: dict[str, dict[str, Any]]

    @cached_property
    def digest(self) -> bytes:
        """The hash of all fields, as the policy record lists it."""
        parts = self.revision, self.nodes, self.excluded, self.files, self.variables
        return hashlib.sha256(b"MF1 gateway files\0" + msgspec.json.encode(parts)).digest()


class GatewayState(ChangeRequest, frozen=True):
    """What a node runs."""

    running: Count | None = None
    #: the digest of the newest files that it has received
    received: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    #: why it does not run them. It is empty until the node knows
    rejected: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""
    #: whether it runs them. The number does not tell, because restored voters use numbers again
    runs_received: bool = False


class GatewayAssignment(Record, frozen=True):
    """What a node should run."""

    is_assigned: bool
    #: None if the node has received them already
    files: GatewayFiles | None = None


class GatewayMode(Record, frozen=True):
    """Whether a node runs the gateway files that the rules assign."""

    is_enabled: bool


class NeededPermission(Record, frozen=True):
    """A permission that a gateway file needs, as in `rules.toml`, and whether the node has it now."""

    verb: str
    target: str
    is_held: bool


class GatewayCheck(Record, frozen=True):
    """What a node would do with a revision."""

    is_enabled: bool = True
    #: why it would reject the revision
    errors: _Messages = []
    notes: _Messages = []
    permissions: Annotated[list[NeededPermission], msgspec.Meta(max_length=PERMISSIONS_MAX)] = []


GATEWAY_SYNC: Final = Call(
    "gateway_sync",
    GatewayState,
    GatewayAssignment,
    answered_by="leader",
    timeout_s=30.0,
    repeatable=True,
    changes_mesh=True,
    work=50_000,
    access=Access(scope="Only the sender's own gateway file and state"),
)
#: Only a voter may send it.
GATEWAY_CHANGED: Final = Call(
    "gateway_changed",
    Empty,
    GatewayMode,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    needs_grants=False,
    access=Access(Voter()),
)
#: Only an administrator may send it. It starts nothing.
GATEWAY_CHECK: Final = Call(
    "gateway_check",
    GatewayFiles,
    GatewayCheck,
    answered_by="node",
    timeout_s=30.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("check a gateway file")),
)

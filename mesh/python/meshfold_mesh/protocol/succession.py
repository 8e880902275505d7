"""What a node inherits from the retired members that had its name.

The issuer names those members in a role of the successor's identity. Every reader, also at another site, can
therefore check that it may correct their results.
"""

from collections.abc import Sequence
from typing import Final

from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_mesh.protocol.access import Access, OnConsumer, When
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record
from meshfold_mesh.protocol.consumers import ConsumerKind, EncodedResumePoint, TaskId
from meshfold_mesh.protocol.field_types import ElectionName
from meshfold_security import Identity

__all__ = ("CONSUMER_INHERIT", "InheritTask", "InheritedTask", "own_roles", "replaced_tags", "successor_role")

_ROLE: Final = "replaces:"
#: The predecessors that fit into a role.
REPLACED_MAX: Final = 15
_TAG_BYTES: Final = 8


def successor_role(tags: Sequence[bytes]) -> str:
    """Return the role of a node that continues the work of some members, of which the newest is the last."""
    return _ROLE + b"".join(tags[-REPLACED_MAX:]).hex()


def own_roles(identity: Identity) -> list[str]:
    """Return the other roles of an identity."""
    return [role for role in identity.roles if not role.startswith(_ROLE)]


def replaced_tags(identity: Identity) -> list[bytes]:
    """Return the tags of the members whose work a node continues."""
    text = next((role.removeprefix(_ROLE) for role in identity.roles if role.startswith(_ROLE)), "")
    try:
        tags = bytes.fromhex(text)
    except ValueError:
        return []
    return [tags[at : at + _TAG_BYTES] for at in range(0, len(tags), _TAG_BYTES)]


class InheritTask(ChangeRequest, frozen=True):
    """The query `consumer_inherit`: a successor is going to run a task for the first time."""

    name: ElectionName
    task: TaskId
    kind: ConsumerKind
    failover: bool


class InheritedTask(Record, frozen=True):
    """What a predecessor has left of a task."""

    #: without failover: the last `TaskResumePoint` that it has reported, unless it was stolen
    resume: EncodedResumePoint = b""
    #: with failover: whether it was stolen, and has saved the last checkpoint. A rewind is then pending
    is_untrusted: bool = False


CONSUMER_INHERIT: Final = Call(
    "consumer_inherit",
    InheritTask,
    InheritedTask,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=CORRECTIONS_LEVEL,
    response_since=CORRECTIONS_LEVEL,
    access=Access(
        When("failover", OnConsumer("name")),
        scope="Only a task that a predecessor of the sender has run last",
    ),
)

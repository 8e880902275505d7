"""Replicas: several processes that run under the name of one member.

A **replica** is a separate member with its own keys. Its name consists of the name of **its member**, `~`,
and eight hex digits of its tag. A member and its replicas form a **family**.

Only the voters assign such a name, and only at the member's request. A replica has its member's permissions,
uses its member's quota, and is retired with it.
"""

import re
from typing import Final

from meshfold_mesh.protocol.access import Access
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record

__all__ = ("REPLICAS_MAX", "REPLICA_ADMIT", "AdmitReplica", "AdmittedReplica", "member_of", "replica_name")

#: The maximum replicas in one state directory. The voters admit as many as the budget `replicas` allows.
REPLICAS_MAX: Final = 1024
_SUFFIX: Final = re.compile(r"~[0-9a-f]{8}\Z")


def replica_name(member: str, tag: bytes) -> str:
    """Return the name of the replica with a tag."""
    return f"{member}~{tag.hex()[:8]}"


def member_of(name: str) -> str:
    """Return the member name for a replica name. Any other name is returned unchanged."""
    return _SUFFIX.sub("", name) if "~" in name else name


class AdmitReplica(ChangeRequest, frozen=True):
    """Requests the identity of a new replica of the sender. The fields are those of `ReplicaKeys`."""

    node_pub: bytes
    wrap_pub: bytes
    channel_pub: bytes
    login_pub: bytes
    node_signature: bytes
    login_signature: bytes


class AdmittedReplica(Record, frozen=True):
    """The response for a joining replica: an encoded `JoinDocument`."""

    document: bytes


REPLICA_ADMIT: Final = Call(
    "replica_admit",
    AdmitReplica,
    AdmittedReplica,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    work=5000,
    access=Access(scope="Only a replica of the sender, which must not be a voter, a link node or a replica"),
)

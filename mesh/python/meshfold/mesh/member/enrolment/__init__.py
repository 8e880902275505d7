"""How a node gets its identity, grants and login: from a local authority, or with a join token."""

from meshfold.mesh.enrolment.attenuate import attenuate_from
from meshfold.mesh.enrolment.authority_folder import AuthorityFolder, RootLock
from meshfold.mesh.enrolment.enrolment import Enrolment, EnrolmentStore
from meshfold.mesh.enrolment.local_enrolment import (
    capabilities_for,
    enrol_locally,
    identity_of,
    local_identity,
    local_voters,
)
from meshfold.mesh.enrolment.member_folder import MemberFolder

__all__ = (
    "AuthorityFolder",
    "Enrolment",
    "EnrolmentStore",
    "MemberFolder",
    "RootLock",
    "attenuate_from",
    "capabilities_for",
    "enrol_locally",
    "identity_of",
    "local_identity",
    "local_voters",
)

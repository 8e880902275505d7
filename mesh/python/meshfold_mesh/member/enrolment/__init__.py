"""How a node gets its identity, grants and login: from a local authority, or with a join token."""

from meshfold_mesh.member.enrolment.attenuate import attenuate_from
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.enrolment import Enrolment, EnrolmentStore
from meshfold_mesh.member.enrolment.local_enrolment import (
    capabilities_for,
    enrol_locally,
    identity_of,
    local_identity,
    local_voters,
)
from meshfold_mesh.member.enrolment.member_folder import MemberFolder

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

"""Finds the keys, identity and grants with which a node starts."""

from meshfold_core.errors import ConfigError
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.enrolment import Enrolment
from meshfold_mesh.member.enrolment.local_enrolment import enrol_locally
from meshfold_mesh.member.enrolment.member_folder import MemberFolder

__all__ = ("find_enrolment",)


def find_enrolment(context: Context, name: str) -> Enrolment:
    """Return a node's enrolment. In the folder where the mesh was created, a new name is enrolled now.

    :raises ConfigError: if the context is the folder of another node
    """
    if context.authority_dir is not None and name != context.member:
        return enrol_locally(context, name, SystemClock().now()[0] // 1_000_000)
    if name != context.member:
        raise ConfigError(
            f"{context.path} is the folder of {context.member}, and not of {name}",
            fix=f"omit the name, or use {context.member}",
            item="name",
        )
    return MemberFolder.open(context.state_dir).enrolment()

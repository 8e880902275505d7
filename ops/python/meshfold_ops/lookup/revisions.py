"""The revision of a member's gateway, for people."""

from meshfold_mesh.protocol.members import RecordedMember

__all__ = ("revision_text",)


def revision_text(member: RecordedMember) -> str:
    """Return the end of a member's line in a listing. It is empty for a member without a gateway file."""
    runs = "no revision" if member.revision is None else f"revision {member.revision}"
    return {
        "unassigned": "" if member.revision is None else f"  {runs}, no longer assigned",
        "running": f"  {runs}",
        "pending": f"  {runs}, update pending",
        "rejected": f"  {runs}, update rejected" + (member.rejected and f": {member.rejected}"),
        "disabled": "  not started with --app gateway",
    }[member.gateway]

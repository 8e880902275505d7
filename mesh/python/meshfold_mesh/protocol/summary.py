"""What a node at the low reporting rate says about itself in its heartbeats, to spare it queries."""

from typing import Annotated

import msgspec

from meshfold_mesh.protocol.call import Count, Record
from meshfold_mesh.protocol.field_types import Int64, VersionText

__all__ = ("NodeSummary",)


class NodeSummary(Record, frozen=True, omit_defaults=True):
    """The fields that a `Report` also has mean the same."""

    incarnation: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    pid: Int64
    server: Annotated[str, msgspec.Meta(max_length=256)]
    version: VersionText
    app: VersionText = ""
    app_version: VersionText = ""
    revision: Int64 | None = None
    #: changes with its problems; 0 if it has none
    problems_digest: Count = 0
    #: whether it runs consumers, whose lag only its report has
    has_consumers: bool = False

    @property
    def is_healthy(self) -> bool:
        """Whether its report would add nothing to the state of the mesh."""
        return not (self.problems_digest or self.has_consumers)

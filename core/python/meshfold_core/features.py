"""A bundle of all features of one graph, used by manifests and queries."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshfold_core.access.access import Access
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.links.links import Links
    from meshfold_core.shapes.join_plan import Joins
    from meshfold_core.writes.writes import Writes

__all__ = ("Features",)


@dataclass(frozen=True, slots=True)
class Features:
    """A kernel and all features of its graph."""

    kernel: Kernel
    settings: FlowSettings
    writes: Writes
    links: Links
    joins: Joins
    access: Access

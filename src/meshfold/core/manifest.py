"""Manifests: the wiring of a graph as a document that can be compared, planned, applied and drawn."""

from meshfold_core.manifest.document import BindingEntry as BindingEntry
from meshfold_core.manifest.document import ConnectionEntry as ConnectionEntry
from meshfold_core.manifest.document import InputEntry as InputEntry
from meshfold_core.manifest.document import Manifest, read_manifest
from meshfold_core.manifest.document import OperatorEntry as OperatorEntry
from meshfold_core.manifest.document import RetentionEntry as RetentionEntry
from meshfold_core.manifest.document import RouteEntry as RouteEntry
from meshfold_core.manifest.document import SideEntry as SideEntry
from meshfold_core.manifest.document import StageEntry as StageEntry
from meshfold_core.manifest.plan import Difference as Difference
from meshfold_core.manifest.plan import Plan as Plan
from meshfold_core.manifest.plan import diff

__all__ = (
    "Manifest",
    "diff",
    "read_manifest",
)

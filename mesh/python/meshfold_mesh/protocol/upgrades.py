"""The calls that show and raise the format level of a mesh. See `meshfold_core.record_codec`."""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, Administers, Holds, RunsLinks
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.field_types import FormatLevel, Name
from meshfold_mesh.protocol.policy import SignedChange

__all__ = (
    "BEHIND_MAX",
    "UPGRADE_FINISH",
    "UPGRADE_SITE",
    "UPGRADE_STATUS",
    "AnnouncedLevel",
    "FinishUpgrade",
    "ReportSiteLevel",
    "UpgradeQuery",
    "UpgradeStatus",
)

#: The maximum members and sites that a status lists.
BEHIND_MAX: Final = 1000


class AnnouncedLevel(Record, frozen=True):
    """The newest format level that a member, or every member of a linked site, can read."""

    name: Name
    kind: Literal["voter", "member", "site"]
    level: FormatLevel
    #: None for a site
    online: bool | None = None


class UpgradeQuery(Record, frozen=True):
    """The query `upgrade_status`."""

    #: the newest level of the sender's release
    newest: FormatLevel


class UpgradeStatus(Record, frozen=True, kw_only=True):
    """The progress of an upgrade."""

    #: the level at which the mesh writes
    level: FormatLevel
    #: the newest level of a voter or of the requester
    target: FormatLevel
    #: the newest level that all members of this site can read
    readable: FormatLevel
    #: the number of members and sites, how many of them can read the target, and the first of the others
    total: Count
    ready: Count
    behind: Annotated[list[AnnouncedLevel], msgspec.Meta(max_length=BEHIND_MAX)]


class FinishUpgrade(ChangeRequest, frozen=True):
    """The query `upgrade_finish`: raise the mesh's level to the target of `UpgradeStatus`."""

    newest: FormatLevel
    #: whether to raise it although members or sites are behind
    force: bool = False


class ReportSiteLevel(ChangeRequest, frozen=True):
    """The query `upgrade_site`: forwards the level that a linked site has announced."""

    site: Name
    level: FormatLevel


UPGRADE_STATUS: Final = Call(
    "upgrade_status",
    UpgradeQuery,
    UpgradeStatus,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    work=1000,
    access=Access(Holds(Action.META_READ, "see the progress of an upgrade")),
)
UPGRADE_FINISH: Final = Call(
    "upgrade_finish",
    FinishUpgrade,
    SignedChange[UpgradeStatus],
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("finish an upgrade")),
)
UPGRADE_SITE: Final = Call(
    "upgrade_site",
    ReportSiteLevel,
    Empty,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(RunsLinks()),
)

"""The other sites of a mesh, and the state of the link to each."""

import contextlib
from typing import TYPE_CHECKING

from meshfold_core.errors import TransportTimeout
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.links import LINK_SITES
from meshfold_mesh.protocol.report import REPORT, ReportQuery

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("LinkListing", "ListedLink", "list_links")


class ListedLink(Record, frozen=True):
    """A site as the voters know it, and the state of its link."""

    link: str
    fingerprint: str
    summary: LinkSummary


class LinkListing(Record, frozen=True):
    """What `meshfold link ls` prints."""

    #: of this site
    fingerprint: str
    #: the node that runs the links
    runner: str | None
    links: list[ListedLink]


async def list_links(node: Node) -> LinkListing:
    """Return all other sites.

    Their links are `stopped` while no node runs them. Raises the same errors as `NodeAdmin.query`.
    """
    known = await node.admin.query(LINK_SITES, NOTHING)
    summaries: dict[str, LinkSummary] = {}
    if known.runner is not None:
        # A node that has died leads until its lease ends.
        with contextlib.suppress(TransportTimeout):
            report = await node.admin.query(REPORT, ReportQuery(elections=False), node=known.runner)
            summaries = {summary.site: summary for summary in report.links}
    rows = [
        ListedLink(
            row.link, row.fingerprint, summaries.get(row.site, LinkSummary(site=row.site, state="stopped"))
        )
        for row in known.sites
    ]
    return LinkListing(known.fingerprint, known.runner, rows)

"""Determines the leaders of the control log and of each election from the voters' reports.

The report of any other node is trusted only about that node itself.
"""

from collections.abc import Collection, Mapping
from typing import Literal

from msgspec import structs

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.report import Report, VoterReport
from meshfold_mesh.protocol.subjects import GROUP

__all__ = ("GroupState", "control_of", "groups_of", "responding_voters")


class GroupState(Record, frozen=True, omit_defaults=True):
    """The voters' combined view of a `GroupRow`, or an election that has only `candidates`."""

    group: str
    kind: Literal["log", "election"]
    leader: str | None
    term: int
    commit: int
    token: str | None
    voters: tuple[str, ...] = ()
    candidates: tuple[str, ...] = ()


def responding_voters(reports: Mapping[str, Report], voters: Collection[str]) -> dict[str, VoterReport]:
    """Return the reports of the voters that hold the control log, by name.

    :param voters: the voters' names, taken from their signed identities
    """
    return {
        name: report.voter
        for name, report in sorted(reports.items())
        if name in voters and report.voter is not None
        if any(row.group == GROUP for row in report.voter.groups)
    }


def groups_of(reports: Mapping[str, Report], voters: Collection[str]) -> list[GroupState]:
    """Return the state of the control log, and then of each election."""
    answering = responding_voters(reports, voters)
    rows: dict[str, list[GroupRow]] = {}
    for voter in answering.values():
        for row in voter.groups:
            rows.setdefault(row.group, []).append(row)
    groups = {group: _newest(of_group) for group, of_group in rows.items()}
    control = groups.pop(GROUP, GroupState(GROUP, "log", None, 0, 0, None))
    if 2 * len(answering) <= len(voters) or control.leader not in answering:
        # The other voters may still name a leader that has stopped.
        control = structs.replace(control, leader=None, token=None)
    led = {name: group for name, group in groups.items() if not _has_ended(group, reports)}
    candidates: dict[str, list[str]] = {}
    for name, report in sorted(reports.items()):
        for election in sorted(report.campaigns.keys() - led.keys() - {GROUP}):
            candidates.setdefault(election, []).append(name)
    leaderless = [
        GroupState(election, "election", None, 0, 0, None, candidates=tuple(names))
        for election, names in sorted(candidates.items())
    ]
    return [control, *led.values(), *leaderless]


def control_of(groups: list[GroupState]) -> GroupState:
    """Return the control log's entry from the result of `groups_of`."""
    return groups[0]


def _newest(rows: list[GroupRow]) -> GroupState:
    row = max(rows, key=lambda row: (row.term, row.leader is not None, row.commit))
    return GroupState(row.group, row.kind, row.leader, row.term, row.commit, row.token, row.voters)


def _has_ended(group: GroupState, reports: Mapping[str, Report]) -> bool:
    """Return whether an election's leader itself reports that it does not lead, as after a restart.

    The voters learn this only later.
    """
    report = reports.get(group.leader or "")
    return report is not None and group.group not in report.leads

"""The state of each consensus group, from the `status` answers of its voters. Other nodes only speak for themselves."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.subjects import GROUP

__all__ = ("groups_of", "problems_of")

#: Seconds after which an election with candidates and no leader is a problem.
LEADERLESS_S: Final = 5.0
_NO_LEADER: Final = {"leader": None, "term": 0, "commit": 0, "token": None}


def groups_of(
    answers: Mapping[str, Mapping[str, Any]], voters: Collection[str]
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the state of each group, and the problems of voters and elections.

    :param answers: `status` answers by node
    :param voters: names of the voters, from their signed identities
    """
    groups, wrong = _known_to_voters(answers, voters)
    groups = [group for group in groups if not _has_ended(group, answers)]
    campaigns = {name: document.get("campaigns", {}) for name, document in sorted(answers.items())}
    elections = {election for own in campaigns.values() for election in own}
    for election in sorted(elections - {group["group"] for group in groups}):
        waits_s = {name: own[election] for name, own in campaigns.items() if election in own}
        groups.append({"group": election, "kind": "election", "candidates": list(waits_s), **_NO_LEADER})
        wrong += [
            f"{name}: has waited {wait_s:.0f} s for a leader of {election}; check that the voters run and are not overloaded"
            for name, wait_s in waits_s.items()
            if wait_s >= LEADERLESS_S
        ]
    return groups, wrong


def _has_ended(group: Mapping[str, Any], answers: Mapping[str, Mapping[str, Any]]) -> bool:
    """Whether the leader of an election says that it does not lead, as after a restart. The voters learn that later."""
    leads = answers.get(group["leader"], {}).get("leads")
    return group.get("kind") == "election" and leads is not None and group["group"] not in leads


def _known_to_voters(
    answers: Mapping[str, Mapping[str, Any]], voters: Collection[str]
) -> tuple[list[dict[str, Any]], list[str]]:
    """The leader of the newest term counts, and only if it answers itself: others may name one that has stopped."""
    lines: dict[str, list[dict[str, Any]]] = {}
    voting: list[str] = []
    for name in sorted(set(voters) & set(answers)):
        document = answers[name]
        for line in document["groups"]:
            lines.setdefault(line["group"], []).append(line)
            if line["group"] == GROUP:
                voting.append(name)
    if GROUP not in lines:
        # Without a voter there is no leader.
        nobody = {"group": GROUP, **_NO_LEADER}
        return [*(newest(line) for line in lines.values()), nobody], ["no voter of the control log answers"]
    found = {group: newest(of_group) for group, of_group in lines.items()}
    control = found[GROUP]
    wrong = [f"voter {name} does not answer" for name in sorted(set(voters) - set(voting))]
    if 2 * len(voting) <= len(voters) or control["leader"] not in voting:
        control |= {"leader": None, "token": None}
    if control["leader"] is None:
        wrong.append(f"{GROUP} has no leader: {len(voting)} of {len(voters)} voters answer")
    elif all(line.get("without_elections") for line in lines[GROUP]):
        wrong.append(
            f"the leaders of elections are unknown: no majority answered {control['leader']} in time; try again"
        )
    control.pop("without_elections", None)
    return list(found.values()), wrong


def problems_of(answers: Mapping[str, Mapping[str, Any]], voters: Collection[str]) -> set[str]:
    """Return the problems in the `status` answers by node, and the tasks that no node runs.

    Voters may report problems of other nodes. A problem that any other node reports gets its name in front, because it may be false.
    """
    reported = {
        _reworded(problem, name, answers)
        if name in voters
        else f"{name}: {problem.removeprefix(f'{name}: ')}"
        for name, document in answers.items()
        for problem in document["problems"]
    }
    return reported | set(_idle_tasks(answers, voters))


def _reworded(problem: str, voter: str, answering: Collection[str]) -> str:
    """Return a voter's problem. It is reworded if it calls a node silent that has answered this command."""
    name, is_silent, _ = problem.partition(" is silent: ")
    if is_silent and name in answering:
        return f"{voter} gets no heartbeats from {name}, although {name} answers; unless it has just started, check the network between them"
    return problem


def _idle_tasks(answers: Mapping[str, Mapping[str, Any]], voters: Collection[str]) -> list[str]:
    """Return a problem for each task that has a saved state, but no leader and no candidate."""
    journals = [
        journal
        for name, document in answers.items()
        if name in voters and not any(line.get("without_elections") for line in document.get("groups", ()))
        for journal in document.get("journals", ())
    ]
    taken = {group["group"] for group in groups_of(answers, voters)[0]} if journals else set[str]()
    return [
        f"no node is known to run {task.text}: unless one is starting, start a node that declares the work;"
        f" only if the work has ended for good, remove its state: `meshfold route purge {journal} --yes`"
        for journal in journals
        if (task := TaskName.of_journal(journal)) and task.election not in taken
    ]


def newest(lines: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the state with the newest term, leader and commit index."""
    return dict(max(lines, key=lambda line: (line["term"], line["leader"] is not None, line["commit"])))

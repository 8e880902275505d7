"""The warnings that follow from the voters' records of consumers."""

from collections.abc import Container, Iterator, Sequence
from typing import Final

from meshfold_mesh.protocol.consumers import ListedTask, command_name
from meshfold_mesh.protocol.problem import LISTED_MAX, Problem, ProblemKind

__all__ = ("consumer_findings",)

#: A consumer that runs should have applied a command after this time.
OVERDUE_MS: Final = 60_000
#: Nodes that a warning names.
NAMED_MAX: Final = 5


def consumer_findings(
    running: Sequence[ListedTask], stopped: Sequence[ListedTask], declared: Container[str], now_ms: int
) -> list[Problem]:
    """Return warnings about overdue commands, doubled or abandoned results, and input that expires unread.

    A running task reports the events that it has missed itself.

    :param declared: the consumers that a running node declares
    """
    overdue = (task for task in running if task.command and now_ms - task.command.at_ms > OVERDUE_MS)
    warnings = [*map(_overdue, overdue), *map(_doubled, _with_same_results(running))]
    warnings += [_expired(task) for task in stopped if any(map(task.expired_unread, task.progress.inputs))]
    abandoned = (task for task in stopped if task.failover and task.is_retired and task.progress.outputs)
    warnings += [_abandoned(task) for task in abandoned if task.name not in declared]
    return list(dict.fromkeys(warnings))[:LISTED_MAX]


def _with_same_results(tasks: Sequence[ListedTask]) -> Iterator[list[ListedTask]]:
    """Yield the tasks of several consumers that have the same name and inputs, and an output in common."""
    groups: dict[tuple[str, frozenset[str], bytes], list[ListedTask]] = {}
    for task in tasks:
        inputs = frozenset(count.route for count in task.progress.inputs)
        for output in task.progress.outputs:
            groups.setdefault((task.name, inputs, output), []).append(task)
    return (
        group for group in groups.values() if len({"" if task.failover else task.node for task in group}) > 1
    )


def _overdue(task: ListedTask) -> Problem:
    assert task.command is not None
    if task.command.follows_upstream:
        return Problem(
            ProblemKind.CONSUMERS,
            task.node,
            f"command of {task.name}",
            f"{task.node}: the consumer {task.name} is corrected only when a rewind upstream has ended",
            "`meshfold consumer ls` shows which consumers are stopped, or still rewinding",
            "warning",
        )
    return Problem(
        ProblemKind.CONSUMERS,
        task.node,
        f"command of {task.name}",
        (
            f"{task.node}: the consumer {task.name} runs, but its command "
            f"{command_name(task.command.action)} has"
            " been pending"
            " for more than a minute"
        ),
        (
            f"it can take effect at any time; to cancel it, run `meshfold consumer cancel {task.name}"
            f" --node {task.node}`"
        ),
        "warning",
    )


def _expired(task: ListedTask) -> Problem:
    return Problem(
        ProblemKind.CONSUMERS,
        task.node,
        f"expired input of {task.name}",
        f"{task.node}: the consumer {task.name} is offline,"
        " and events after its last reported offset have expired",
        f"start it, or run `meshfold consumer unregister {task.name}` if it is no longer needed",
        "warning",
    )


def _abandoned(task: ListedTask) -> Problem:
    return Problem(
        ProblemKind.CONSUMERS,
        "",
        f"outputs of {task.name}",
        f"the last node of the consumer {task.name} is retired, and windows over its outputs wait for it",
        f"start it on another node, or run `meshfold consumer unregister {task.name}` to end the wait",
        "warning",
    )


def _doubled(tasks: Sequence[ListedTask]) -> Problem:
    name = tasks[0].name
    nodes = ", ".join(sorted({task.node for task in tasks})[:NAMED_MAX])
    return Problem(
        ProblemKind.CONSUMERS,
        "",
        f"results of {name}",
        (
            f"the results of {name} are published more than once: consumers of that name on {nodes} have"
            " the same inputs and output"
        ),
        "keep it on one node, or declare it with failover=True on all of them",
        "warning",
    )

"""The lifecycle and failure reports of a network."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import route
from meshfold_core.schema import Schema
from meshfold_core.text import encodable

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.problems import Problems

__all__ = (
    "REPORT",
    "NetworkEvent",
    "Reports",
    "clear_retry",
    "clear_stop",
    "reason_of",
    "report_retry",
    "report_stop",
)

#: How many reports wait for a reader of `Network.events`.
_REPORTS_MAX: Final = 1024
#: The longest text of an error in a report, in characters.
_REASON_MAX: Final = 2000
#: A port that stays full is reported this often, in seconds.
_FULL_EVERY_S: Final = 10.0
#: The subject of the problem of an actor that has stopped.
_STOPPED: Final = "stopped by a failure"
_RETRYING: Final = "retrying"


class NetworkEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A report from a network. Read reports with `Network.events`.

    :param kind: `started` or `stopped` for the network. `tick` for each attempt to run one, if the network
        has `report_ticks`. `failed` for a tick, and then what its policy did: `retried`, `restarted`,
        `dead_letter` or `stopped`. `abandoned`: a thread did not finish its tick in time. `full`: a sender is
        waiting for credit. `dropped`: an edit has removed queued events
    :param actor: the actor. Empty if it is about the whole network
    :param port: the port that is full
    :param tick: the id of the tick
    :param attempt: the number of the attempt, starting at 1
    :param error: the type and message of the exception, or what was lost
    :param inputs: the ids of the events that the tick had
    """

    kind: Literal[
        "started",
        "tick",
        "failed",
        "retried",
        "restarted",
        "dead_letter",
        "abandoned",
        "full",
        "dropped",
        "stopped",
    ]
    actor: str = ""
    port: str = ""
    tick: str = ""
    attempt: int = 0
    error: str = ""
    inputs: tuple[str, ...] = ()


#: The schema of reports and of dead letters.
REPORT: Final = Schema.json(NetworkEvent)


def reason_of(error: BaseException) -> str:
    """Return an exception as a string of bounded length that can be encoded."""
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001 - its `__str__` is the actor's code
        text = type(error).__name__
    return encodable(text, _REASON_MAX)


def report_stop(problems: Problems, reason: str) -> None:
    """Report the problem that a failure has stopped the actor."""
    fix = "remove the cause, then resume or replace the actor, or restart its network"
    problems.report(_STOPPED, f"the actor has stopped: {reason}", fix=fix)


def clear_stop(problems: Problems) -> None:
    """Clear the problem that the actor has stopped."""
    problems.clear(_STOPPED)


def report_retry(problems: Problems, failure: NetworkEvent) -> None:
    """Report the problem that the actor is waiting to retry a tick."""
    what = f"the event {failure.inputs[-1]}" if failure.inputs else "a tick"
    problems.report(
        _RETRYING, f"it has failed for {what} (attempt {failure.attempt}), and tries again: {failure.error}"
    )


def clear_retry(problems: Problems) -> None:
    """Clear the problem that the actor is retrying."""
    problems.clear(_RETRYING)


class Reports:
    """The debug route of a network, and the queue behind `Network.events`.

    Reporting never waits and never raises.
    """

    def __init__(self, graph: Kernel, network: str, *, ticks: bool = False) -> None:
        #: whether each tick is reported
        self.ticks = ticks
        self._graph = graph
        self._route = route(network, "network", "events", schema=REPORT, plane="debug", variant="debug")
        self._queue = graph.stream(
            self._route, replay_latest=False, capacity=_REPORTS_MAX, overflow="drop_oldest"
        )
        self._unreported = 0
        self._full: set[tuple[str, str]] = set()
        self._full_since = time.monotonic()

    def add(self, event: NetworkEvent) -> None:
        """Publish a report."""
        try:
            self._graph.try_publish(self._route, event)
        except MeshfoldError:
            self._unreported += 1

    def full(self, actor: str, port: str) -> None:
        """Report that a port has no credit, unless that was reported a moment ago."""
        if time.monotonic() - self._full_since > _FULL_EVERY_S:
            self._full = set()
            self._full_since = time.monotonic()
        if (actor, port) not in self._full:
            self._full.add((actor, port))
            self.add(NetworkEvent(kind="full", actor=actor, port=port))

    def read(self, timeout: float | None) -> Iterator[NetworkEvent]:
        """Iterate over the reports, until there was none for `timeout` seconds or the graph is closed."""
        for event in self._queue.blocking(timeout):
            yield event.value

    @property
    def missed(self) -> int:
        """The number of reports that were lost."""
        return self._unreported + sum(self._queue.counters.dropped.values())

"""The hooks through which actor networks delegate to the consumer that runs their graph.

The consumer owns the checkpoint, the default retry policy and the dead letters. It starts the actors only
after it has restored their state, so a graph that is merely inspected starts no threads or processes.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from meshfold_core.model.event import Event
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.route import Route

__all__ = ("ConsumerHooks", "FailedTick", "RemotePort")


class FailedTick(NamedTuple):
    """A tick that has failed permanently."""

    #: the number of the actor's operator
    actor: int
    #: its events, in the order of the ports. Empty if it cannot be retried
    events: tuple[Event[Any], ...]
    reason: str
    attempts: int
    #: whether a lazy payload could not be fetched
    is_unfetched: bool = False


class RemotePort(NamedTuple):
    """The route of a port that is connected to another node. It is an input or an output of the consumer."""

    #: includes the route's storage options
    route: Route[Any]
    is_output: bool
    #: for an output: the node that it waits for, and the maximum lag of that node in events
    window: tuple[str, int] | None = None


class ConsumerHooks:
    """The hooks of one graph. Set them before installing anything.

    :param retry: the policy of actors that have none
    """

    def __init__(self, retry: Retry) -> None:
        self.retry = retry
        #: set by a gateway, whose revisions may discard state that cannot be rebuilt
        self.accepts_state_loss = False
        #: start the actors of a network, and fail its byte streams so that their ticks end
        self.starts: list[Callable[[], None]] = []
        self.interrupts: list[Callable[[], None]] = []
        #: the initial events of each input, encoded
        self.initial: dict[Route[Any], list[bytes]] = {}
        #: the routes and the queues that byte streams need, by their edges
        self.stream_routes: set[Route[Any]] = set()
        self.stream_queues: set[int] = set()
        #: added by the placements of the networks
        self.remote_ports: list[RemotePort] = []
        #: the dead letters that the consumer has not collected yet. They may be added during or between turns
        self.failed_ticks = deque[FailedTick]()
        #: the operators of the actors that wait to retry a tick
        self.retrying: dict[int, Callable[[], None]] = {}
        #: for the current step: the exception of each failed tick, keyed by its message, and the rollback
        #: callbacks
        self.raised: dict[str, BaseException | None] = {}
        self.undo: list[Callable[[], object]] = []
        #: for the current step: returns a lazy payload, and whether that has raised `PayloadPending`
        self.fetch: Callable[[Event[Any]], bytes] | None = None
        self.has_pending_payload = False
        #: called in any thread: with the source of an exception,
        #: and when an actor has done something outside of a step
        self.on_exception: Callable[[str, BaseException], object] = _ignore
        self.on_change: Callable[[], object] = _ignore

    def announce_change(self) -> None:
        """Call `on_change`."""
        self.on_change()


def _ignore(*_: object) -> None:
    pass

"""Control loops: in each epoch, read a consistent set of values, run a function, and write its results."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import WiringError
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.schema import Schema
from meshfold_core.writes.guarded_write import epoch_after
from meshfold_native import edges, frozen, now_ns, operators, publish_owned

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("ControlLoop", "Frame", "LoopRun", "ReadThenWriteNextEpochStep")

Missing = Literal["hold", "skip", "expire"]
#: Maximum number of waiting results of a next-epoch step.
WAITING_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class Frame(Mapping[Route[Any], Any]):
    """The inputs of a control loop in one epoch, all from the same moment. Maps each route to its value."""

    epoch: int
    events: Mapping[Route[Any], Event[Any]]

    def __getitem__(self, r: Route[Any]) -> Any:
        return self.events[r].value

    def __iter__(self) -> Iterator[Route[Any]]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)


@dataclass(frozen=True, slots=True)
class LoopRun:
    """The result of one epoch of a control loop.

    `missing` contains the routes without a value, or those that were too old.
    `busy` means that the previous epoch was still running.
    """

    epoch: int
    outcome: Literal["ran", "missing", "expired", "busy", "failed"]
    writes: tuple[Event[Any], ...] = ()
    missing: tuple[str, ...] = ()
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class LoopStatus:
    """The number of epochs of a control loop by outcome."""

    epoch: int
    ran: int
    skipped: int
    expired: int
    busy: int
    failed: int


@dataclass
class ControlLoop(Closing):
    """A function that runs once in each epoch. Created by `graph.writes.control_loop`.

    In epoch n the loop freezes its inputs, calls `step`, and publishes the results, tagged with n.
    The loop itself reads them in epoch n + 1 at the earliest.

    :param step: a function of a `Frame` that returns the values to write, by route.
        It must depend only on the frame
    :param missing: what happens if an input has no value. `skip`: the epoch does not run. `hold`: it runs
        with the last known value, if there was one. `expire`: as `skip`, and inputs older than `max_age`
        count as missing
    :param max_age: seconds after which an input is too old, for `expire`
    """

    graph: Kernel
    name: str
    reads: tuple[Route[Any], ...]
    writes: tuple[Route[Any], ...]
    step: Callable[[Frame], Mapping[Route[Any], Any]]
    missing: Missing = "skip"
    max_age: float | None = None
    #: the loops of the graph by name; a closed loop removes itself
    loops: dict[str, ControlLoop] = field(default_factory=dict[str, "ControlLoop"])
    _held: dict[Route[Any], Event[Any]] = field(default_factory=dict[Route[Any], "Event[Any]"])
    _counts: Counter[str] = field(default_factory=Counter[str])
    _running: threading.Lock = field(default_factory=threading.Lock)
    _followed: list[tuple[Route[int], Edge]] = field(default_factory=list[tuple[Route[int], Edge]])
    _epoch: int = 0
    _open: bool = True

    def run(self, epoch: int | None = None) -> LoopRun:
        """Run one epoch.

        Epochs never run at the same time. If another epoch is running,
        this one is skipped and counted as `busy`.

        :param epoch: the number of the epoch. The default is the next one
        :raises WiringError: if the number is not greater than the last one, or the loop was closed
        """
        if not self._open:
            raise WiringError(f"the loop {self.name} was closed", fix="create a new loop", item=self.name)
        if not self._running.acquire(blocking=False):
            self._counts["busy"] += 1
            return LoopRun(epoch or self._epoch, "busy")
        try:
            now = self._epoch = epoch_after(self._epoch, epoch)
            done = self._run(now)
        finally:
            self._running.release()
        self._counts[done.outcome] += 1
        return done

    def _run(self, epoch: int) -> LoopRun:
        inputs = dict(zip(self.reads, frozen(self.graph, self.reads), strict=True))
        events: dict[Route[Any], Event[Any]] = {r: e for r, e in inputs.items() if e is not None}
        if self.missing == "hold":
            self._held.update(events)
            events = dict(self._held)
        old = [r.text for r, event in events.items() if self._too_old(event)]
        lacking = [r.text for r in self.reads if r not in events]
        if lacking:
            return LoopRun(epoch, "missing", missing=tuple(lacking))
        if old:
            return LoopRun(epoch, "expired", missing=tuple(old))
        frame = Frame(epoch, events)
        try:
            values = self.step(frame)
            encoded = [(r, self._checked(r, value)) for r, value in values.items()]
        except Exception as error:  # noqa: BLE001 - a failing loop is counted and continues with the next epoch
            return LoopRun(epoch, "failed", error=error)
        parents = list(events.values())
        guard = [f"not_before_epoch:{epoch + 1}"]
        writes = [
            publish_owned(
                self.graph, r, value, parents=parents, epoch=epoch, guards=guard, taints=["SCHED_GATED"]
            )
            for r, value in encoded
        ]
        return LoopRun(epoch, "ran", tuple(writes))

    def _too_old(self, event: Event[Any]) -> bool:
        if self.missing != "expire" or self.max_age is None:
            return False
        return now_ns(self.graph) - event.ingest_time > int(self.max_age * 1e9)

    def _checked(self, r: Route[Any], value: Any) -> Any:
        if r not in self.writes:
            raise WiringError(
                f"{self.name} does not declare that it writes {r.text}", fix="add it to writes=", item=r.text
            )
        # Encoding all values first ensures that either all or none are written.
        r.encode_value(value)
        return value

    def status(self) -> LoopStatus:
        """Return the number of epochs by outcome."""
        runs = self._counts
        return LoopStatus(
            self._epoch, runs["ran"], runs["missing"], runs["expired"], runs["busy"], runs["failed"]
        )

    def follow(self, epochs: Route[int]) -> Edge:
        """Run an epoch whenever the int on `epochs` grows. Skipped numbers are epochs that do not run."""

        def run(event: Event[int]) -> None:
            if event.value > self._epoch:
                done = self.run(event.value)
                if done.error is not None:
                    raise done.error

        edge = self.graph.observe(epochs, run)
        self._followed.append((epochs, edge))
        return edge

    def follows(self) -> list[Route[int]]:
        """Return the epoch routes that this loop follows."""
        there = {row.id for row in edges(self.graph)}
        return [r for r, edge in self._followed if edge.number in there]

    def close(self) -> None:
        """Remove the loop from the graph. An epoch that is running finishes. Idempotent."""
        self._open = False
        for _, edge in self._followed:
            edge.close()
        self._followed.clear()
        if self.loops.get(self.name) is self:
            del self.loops[self.name]


@dataclass(frozen=True)
class ReadThenWriteNextEpochStep[T, U]:
    """Reads a route in one epoch and publishes the transformed values in the next.

    All observers of `output` see the same events in the same order.
    Each has the epoch of its input plus one, and is published when `epochs` reaches that epoch.
    """

    name: str
    read: Route[T]
    output: Route[U]
    transform: Callable[[T], U]
    epochs: Route[int]

    def __post_init__(self) -> None:
        require_plain("a control loop", self.transform)

    @classmethod
    def map(
        cls, name: str, read: Route[T], output: Route[U], transform: Callable[[T], U]
    ) -> ReadThenWriteNextEpochStep[T, U]:
        """Return a step with its own epoch route, which `advance` moves."""
        addr = output.addr
        epochs = route(
            addr.owner,
            addr.family,
            f"{addr.stream}-epoch",
            schema=Schema.int(),
            plane="state",
            layer="internal",
            variant="state",
        )
        return cls(name, read, output, transform, epochs)

    def install(self, graph: Kernel) -> Operator:
        """Install the step. Installing it again returns the same operator.

        :raises WiringError: if another operator with this name is installed
        """
        for info in operators(graph):
            if info.name == self.name:
                if info.sink == self.output and info.label == "epoch step":
                    return Operator(graph, info.id)
                raise WiringError(f"{self.name} is installed already", fix="use another name", item=self.name)
        pipe: Pipeline[T, Operator] = Pipeline(graph, self.read, label="epoch step")
        stage = Stage("next_epoch", {"waiting_max": WAITING_MAX}, (Port(1, self.epochs, replay=True),))
        return pipe.map(self.transform).stage(stage).into(self.output, name=self.name)

    def advance(self, graph: Kernel, epoch: int) -> None:
        """Begin an epoch. The results of earlier epochs are published."""
        graph.publish(self.epochs, epoch, epoch=epoch)

"""Write bindings: the routes of one device parameter, and the device shadow that relates them.

    request --> desired      what was requested
    reported --> effective   what the device reports, and the value that is therefore in effect

The id of a request identifies the write, and a report or acknowledgement has the request as its last parent.
A device may therefore report a value other than the requested one, for example because it clamps it, and a
late response to an older request is still recognized.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, fields_to_seconds, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route, route
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.schema import Schema
from meshfold_native import operators, own, publish_owned

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("Shadow", "ShadowState", "WriteBinding")

I = TypeVar("I")
O = TypeVar("O")


@dataclass(frozen=True)
class WriteBinding(Generic[I, O]):
    """The routes of one device parameter.

    Create one with `WriteBinding.logical`, and install it with `graph.writes.bind`.

    >>> setpoint = WriteBinding.logical("kiln-7", "thermal", "setpoint", schema=Schema.float())
    >>> shadow = graph.writes.bind(setpoint)
    >>> request = shadow.request(1200.0)
    >>> report = shadow.report(1150.0, cause=request)
    >>> graph.latest(setpoint.effective).value
    1150.0

    :param reconcile: converts a reported value to the schema of requests. Required if the schemas differ
    :param write_ids: whether the device identifies the request that it responds to. If not, responses are
        matched by value
    :param fire_and_forget: the device never reports. The desired value counts as effective and stays tainted
        COHERENCE_WRITE_PENDING
    :param report_within: seconds after a request without a report until the reported value counts as stale
    :raises WiringError: if the routes do not belong together,
        or the schemas differ and there is no `reconcile`
    """

    request: Route[I]
    desired: Route[I]
    reported: Route[O]
    effective: Route[I]
    override: Route[I]
    ack: Route[bool] | None = None
    reconcile: Callable[[O], I] | None = None
    write_ids: bool = True
    fire_and_forget: bool = False
    report_within: Duration | None = None

    def __post_init__(self) -> None:
        fields_to_seconds(self, "report_within")
        require_plain("a write binding", self.reconcile)
        routes: list[Route[Any]] = [self.request, self.desired, self.reported, self.effective]
        if len({(r.addr.owner, r.addr.family, r.addr.stream) for r in routes}) > 1:
            raise WiringError(
                "the routes of a write binding belong to different streams",
                fix="use the same owner, family and stream for all of them",
                item=self.request.text,
            )
        if len({r.schema.id for r in (self.request, self.desired, self.effective)}) > 1:
            raise WiringError(
                f"request, desired and effective of {self.request.text} have different schemas",
                fix="use the schema of the request for all three",
                item=self.request.text,
            )
        if self.reconcile is None and self.reported.schema.id != self.request.schema.id:
            raise WiringError(
                f"{self.reported.text} reports {self.reported.schema.name}, not {self.request.schema.name}",
                fix="pass reconcile=, a function that converts a reported value to a requested one",
                item=self.reported.text,
            )

    @classmethod
    def logical(
        cls,
        owner: str,
        family: str,
        stream: str,
        *,
        schema: Schema[I],
        observation_schema: Schema[Any] | None = None,
        acknowledged: bool = True,
        **options: Any,
    ) -> WriteBinding[I, Any]:
        """Return a binding with the usual routes:
        the request on the logical layer, the others on the shadow layer.

        :param schema: the schema of requested values
        :param observation_schema: the schema of reported values. The default is the same
        :param acknowledged: whether there is an acknowledgement route
        :param options: `reconcile`, `write_ids`, `fire_and_forget`, `report_within`
        :raises WiringError: in the same cases as `WriteBinding`
        """

        def at(variant: str, of: Schema[Any], layer: str = "shadow") -> Route[Any]:
            return route(owner, family, stream, schema=of, plane="write", layer=layer, variant=variant)

        return cls(
            request=at("request", schema, "logical"),
            desired=at("desired", schema),
            reported=at("reported", observation_schema or schema),
            effective=at("effective", schema),
            override=at("effective", schema, "internal"),
            ack=at("ack", Schema.bool()) if acknowledged else None,
            **options,
        )


@dataclass(frozen=True, slots=True)
class ShadowState(Generic[I, O]):
    """The state of a device parameter at one moment.

    `write` is the id of the newest request. `coherence` contains the taints that describe disagreements. `by`
    is how responses are matched to requests.
    """

    write: str | None
    desired: Event[I] | None
    reported: Event[O] | None
    effective: Event[I] | None
    ack: Event[bool] | None
    coherence: tuple[str, ...]
    by: Literal["write ids", "values"]
    requests: int
    unmatched: int


class Shadow(Operator, Generic[I, O]):
    """An installed write binding. Only it may publish on the reported and effective routes.

    Created by `graph.writes.bind`. After it is closed, others may publish on the routes.
    """

    def __init__(self, graph: Kernel, edge: int, binding: WriteBinding[I, O]) -> None:
        super().__init__(graph, edge)
        self.binding = binding
        #: False after it was closed
        self.open = True
        for r in self._owned():
            own(graph, r, True)

    def _owned(self) -> Sequence[Route[Any]]:
        b = self.binding
        owned: list[Route[Any]] = [b.desired, b.reported, b.effective, b.override]
        return owned if b.ack is None else [*owned, b.ack]

    def request(self, value: I, **envelope: Any) -> Event[I]:
        """Request a value.

        The route `desired` has it when this returns. The id of the returned event identifies the write.

        :raises EncodeError: if the value does not match the schema; nothing was requested
        """
        return self._graph.publish(self.binding.request, value, **envelope)

    def report(self, value: O, *, cause: Event[I] | str | None = None, **envelope: Any) -> Event[O]:
        """Publish the value that the device reports.

        :param cause: the request that the device responds to. None means an unsolicited report
        :raises EncodeError: if the value does not match the schema
        """
        return publish_owned(self._graph, self.binding.reported, value, parents=_parents(cause), **envelope)

    def acknowledge(self, cause: Event[I] | str, *, accepted: bool = True) -> Event[bool]:
        """Publish that the device received a request, and whether it accepted it.

        :raises WiringError: if the binding has no acknowledgement route
        """
        if self.binding.ack is None:
            raise WiringError(
                f"{self.binding.request.text} has no acknowledgement route",
                fix="create the binding with acknowledged=True",
                item="ack",
            )
        return publish_owned(self._graph, self.binding.ack, accepted, parents=_parents(cause))

    def set_effective(self, value: I, *, parents: Iterable[Event[Any] | str] = ()) -> Event[I]:
        """Set the effective value, whatever the device reported.

        :raises EncodeError: if the value does not match the schema
        """
        return publish_owned(self._graph, self.binding.override, value, parents=list(parents))

    def accept(self) -> Event[I] | None:
        """Make the newest report the effective value, whatever caused it.

        Return None if there is no report.
        """
        reported = self._graph.latest(self.binding.reported)
        if reported is None:
            return None
        value: Any = reported.value
        if self.binding.reconcile is not None:
            value = self.binding.reconcile(value)
        return self.set_effective(value, parents=[reported])

    def device(self, apply: Callable[[I], O]) -> Operator:
        """Use a function as the device. It is called with each requested value, and its result is reported.

        The function runs as an operator, so cycles through it are detected.

        :raises WiringError: if it would create a cycle without a mailbox or epoch step
        """
        b = self.binding
        pipe: Pipeline[I, Operator] = Pipeline(self._graph, b.request, label="device")
        return pipe.map(apply).into(b.reported, name=f"device {b.request.text}")

    def state(self) -> ShadowState[I, O]:
        """Return the current state of the parameter.

        :raises WiringError: if the shadow was closed
        """
        stage = self.describe().stages[-1]
        b = self.binding
        graph = self._graph
        bits = stage.gauges["coherence"]
        request = graph.latest(b.request)
        return ShadowState(
            write=None if request is None else request.id,
            desired=graph.latest(b.desired),
            reported=graph.latest(b.reported),
            effective=graph.latest(b.effective),
            ack=None if b.ack is None else graph.latest(b.ack),
            coherence=tuple(name for place, name in enumerate(Taint) if bits >> place & 1),
            by="write ids" if b.write_ids else "values",
            requests=stage.gauges["requests"],
            unmatched=stage.gauges["unmatched"],
        )

    def close(self) -> None:
        """Remove the binding. Others may then publish on its routes. Idempotent."""
        if self.open:
            self.open = False
            for r in self._owned():
                own(self._graph, r, False)
        super().close()


def install(graph: Kernel, binding: WriteBinding[I, O]) -> Shadow[I, O]:
    """Install a binding. A retained request that was not processed yet is processed once.

    :raises WiringError: if the request route is already bound
    """
    for info in operators(graph):
        if any(stage.kind == "shadow" for stage in info.stages) and info.sink == binding.effective:
            raise WiringError(
                f"{binding.request.text} is already bound",
                fix="use the existing binding",
                item=binding.request.text,
            )
    request = graph.latest(binding.request)
    desired = graph.latest(binding.desired)
    projected = request is not None and desired is not None and request.id in desired.parents
    ports = [Port(1, binding.request, replay=not projected), Port(3, binding.override)]
    if binding.ack is not None:
        ports.append(Port(2, binding.ack))
    config = {
        "write_ids": binding.write_ids,
        "fire_and_forget": binding.fire_and_forget,
        "report_within": int(to_seconds(binding.report_within or 0, "report_within") * 1e9),
    }
    pipe: Pipeline[Any, Operator] = Pipeline(graph, binding.reported, label="shadow")
    if binding.reconcile is not None:
        pipe = pipe.map(binding.reconcile)
    stage = Stage("shadow", config, tuple(ports), {"desired": binding.desired})
    operator = pipe.stage(stage).into(binding.effective, name=f"shadow {binding.request.text}")
    return Shadow(graph, operator.id, binding)


def _parents(cause: Event[Any] | str | None) -> list[Event[Any] | str]:
    return [] if cause is None else [cause]

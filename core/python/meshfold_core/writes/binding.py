"""Write bindings: the routes of one device parameter, and the device shadow that relates them.

    request --> desired      what was requested
    reported --> effective   what the device reports, and the value that is therefore in effect

The id of a request identifies the write, and a report or acknowledgement has the request as its last parent.
A device may therefore report a value other than the requested one, for example because it clamps it, and a
late response to an older request is still recognized.

A node combines these routes into the records of `WriteBinding.state`.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Final, Literal

from meshfold_core.concurrency.async_functions import is_async, require_plain
from meshfold_core.durations import Duration, fields_to_seconds, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.kernel.edge import Edge
from meshfold_core.kernel.failures import failure_text
from meshfold_core.kernel.kernel import Kernel, device_host_of
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route, route
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.schema import Schema
from meshfold_core.writes.device_state import DeviceState, state_schema
from meshfold_native import operators, own, publish_owned

__all__ = ("Shadow", "ShadowState", "WriteBinding")


#: The records of a busy device share one stored entry, which costs more than a request.
STATE_LINGER: Final = "100ms"
_COHERENCE: Final = [(place, name) for place, name in enumerate(Taint) if name.startswith("COHERENCE_")]


@dataclass(frozen=True)
class WriteBinding[I, O]:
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
    :param retention: how long the mesh retains the records of `state`
    :raises WiringError: if the routes do not belong together, the request route is durable, `retention` is
        invalid, or the schemas differ and there is no `reconcile`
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
    retention: Duration = "30d"

    def __post_init__(self) -> None:
        fields_to_seconds(self, "report_within")
        require_plain("a write binding", self.reconcile)
        self._stored(self.request)
        if self.request.is_durable:
            raise WiringError(
                f"{self.request.text} is durable, but a stored request could be applied again",
                fix="declare it as a live route; the history of `state` lists the requests",
                item=self.request.text,
            )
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

    @cached_property
    def state(self) -> Route[DeviceState[I, O]]:
        """The durable route `OWNER/FAMILY/STREAM`, which has the state of the device.

        A node that has installed the binding, and shares `request` or this route, publishes a record for each
        request and for each other change. It does not wait for the disk, so a crash can lose the records of
        the last moment. After a restart, the previous values are COHERENCE_STALE_REPORTED until the device
        reports.

        >>> WriteBinding.logical("kiln-7", "thermal", "setpoint", schema=Schema.float()).state
        <Route kiln-7/thermal/setpoint of DeviceState>
        """
        address = replace(self.request.addr, plane="read", layer="logical", variant="meta")
        schema = state_schema(self.request.schema, self.reported.schema)
        return self._stored(Route(address, schema))

    def _stored(self, r: Route[Any]) -> Route[Any]:
        return r.with_options(retention=self.retention, latest=True, linger=STATE_LINGER)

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

        If a node shares `desired`, `reported` or `effective`, the mesh retains its latest value.

        :param schema: the schema of requested values
        :param observation_schema: the schema of reported values. The default is the same
        :param acknowledged: whether there is an acknowledgement route
        :param options: `reconcile`, `write_ids`, `fire_and_forget`, `report_within`, `retention`
        :raises WiringError: in the same cases as `WriteBinding`
        """

        def at(variant: str, of: Schema[Any], layer: str = "shadow") -> Route[Any]:
            return route(owner, family, stream, schema=of, plane="write", layer=layer, variant=variant)

        return cls(
            request=at("request", schema, "logical"),
            desired=at("desired", schema).with_options(latest=True),
            reported=at("reported", observation_schema or schema).with_options(latest=True),
            effective=at("effective", schema).with_options(latest=True),
            override=at("effective", schema, "internal"),
            ack=at("ack", Schema.bool()) if acknowledged else None,
            **options,
        )


@dataclass(frozen=True, slots=True)
class ShadowState[I, O]:
    """The state of a device parameter at one moment.

    `write` is the id of the newest request. `coherence` contains the taints that describe disagreements. `by`
    is how responses are matched to requests. `error` is why the device has not applied the newest request.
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
    error: str | None


class Shadow[I, O](Operator):
    """An installed write binding. Only it may publish on the reported and effective routes.

    Created by `graph.writes.bind`. After it is closed, others may publish on the routes.
    """

    def __init__(self, graph: Kernel, edge: int, binding: WriteBinding[I, O]) -> None:
        super().__init__(graph, edge)
        self._kernel = graph
        self.binding = binding
        #: False after it was closed
        self.open = True
        #: the id of the request that has failed last while it was the newest one, and its error
        self._failure: tuple[str, str] | None = None
        self._failure_observers: dict[Callable[[str, Exception], object], None] = {}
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

    def fail(self, cause: Event[I], error: Exception) -> None:
        """Publish that the device could not apply a request.

        `Node.request` raises the error at the sender. If the binding has an acknowledgement route, the
        request is acknowledged as not accepted.
        """
        newest = self._graph.latest(self.binding.request)
        # The request is newer than that if it still waits for its turn.
        if newest is None or cause.seq >= newest.seq:
            self._failure = cause.id, failure_text(error)
        for observer in list(self._failure_observers):
            observer(cause.id, error)
        if self.binding.ack is not None:
            self.acknowledge(cause, accepted=False)

    def observe_failures(self, fn: Callable[[str, Exception], object]) -> Callable[[], object]:
        """Call `fn` in each `fail`, with the id of the request and the error. Return what ends this."""
        self._failure_observers[fn] = None
        return partial(self._failure_observers.pop, fn, None)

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

    def device(self, apply: Callable[[I], O | Awaitable[O]]) -> Edge:
        """Use a function as the device. It is called with each requested value, and its result is reported.

        There is one call at a time, in the order of the requests. Closing the result removes the device.

        On a connected node, an `async def` runs in the node's event loop, and a plain function in a thread,
        so a slow device delays only its own requests. An exception is passed to `fail`. Unless it is
        `Rejected`, it is also a problem of the node until the next call succeeds. So is a call that
        exceeds `report_within`, or a minute without one, until it returns. A request fails without a
        call if 4,096 others are waiting, or if the device is busy for as long as its sender waits. An async
        call that exceeds `report_within` is cancelled once a newer request has arrived.

        In a standalone graph, a plain function runs as an operator, so cycles through it are detected. An
        `async def` runs like an async observer. The graph counts their exceptions as failures.

        :raises WiringError: if the shadow was closed; in a standalone graph, if a plain function would create
            a cycle without a mailbox or epoch step, or an async one has no running event loop
        """
        b = self.binding
        if not self.open:
            raise WiringError(f"{b.request.text} is no longer bound", fix="bind it again", item="device")
        if (host := device_host_of(self._kernel)) is not None:
            return host.run(self, apply)
        if is_async(apply):
            return self._kernel.observe(b.request, partial(self._await_device, apply), replay_latest=False)
        pipe: Pipeline[I, Operator] = Pipeline(self._graph, b.request, label="device")
        sink: Route[Any] = b.reported
        return pipe.map(apply).into(sink, name=f"device {b.request.text}")

    async def _await_device(self, apply: Callable[[I], Any], request: Event[I]) -> None:
        try:
            self.report(await apply(request.value), cause=request, key=request.key)
        except Exception as error:
            self.fail(request, error)
            raise

    def state(self) -> ShadowState[I, O]:
        """Return the current state of the parameter.

        :raises WiringError: if the shadow was closed
        """
        stage = self.describe().stages[-1]
        b = self.binding
        graph = self._graph
        bits = stage.gauges["coherence"]
        request = graph.latest(b.request)
        ack = None if b.ack is None else graph.latest(b.ack)
        return ShadowState(
            write=None if request is None else request.id,
            desired=graph.latest(b.desired),
            reported=graph.latest(b.reported),
            effective=graph.latest(b.effective),
            ack=ack,
            coherence=tuple(name for place, name in _COHERENCE if bits >> place & 1),
            by="write ids" if b.write_ids else "values",
            requests=stage.gauges["requests"],
            unmatched=stage.gauges["unmatched"],
            error=None if request is None else self._error_of(request.id, ack),
        )

    def _error_of(self, write: str, ack: Event[bool] | None) -> str | None:
        if (failure := self._failure) is not None and failure[0] == write:
            return failure[1]
        is_refused = ack is not None and not ack.value and write in ack.parents
        return "the device has refused the request" if is_refused else None

    def close(self) -> None:
        """Remove the binding. Others may then publish on its routes. Idempotent."""
        if self.open:
            self.open = False
            if (host := device_host_of(self._kernel)) is not None:
                host.remove(self)
            for r in self._owned():
                own(self._graph, r, False)
        super().close()


def install[I, O](graph: Kernel, binding: WriteBinding[I, O]) -> Shadow[I, O]:
    """Install a binding. A retained request that was not processed yet is processed once.

    :raises WiringError: if the request route is already bound
    :raises MeshfoldError: the errors of `node.bridge.share`, if the graph's node already shares the request
        route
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
    shadow = Shadow(graph, operator.id, binding)
    if (host := device_host_of(graph)) is not None:
        try:
            host.add(shadow)
        except BaseException:
            shadow.close()
            raise
    return shadow


def _parents(cause: Event[Any] | str | None) -> list[Event[Any] | str]:
    return [] if cause is None else [cause]

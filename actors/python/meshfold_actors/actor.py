"""The `Actor` base class, and the `actor` decorator for functions."""

import functools
import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    TypeAlias,
    get_type_hints,
    overload,
)

from meshfold_actors.port_check import check_port_uses
from meshfold_actors.ports import PORTS_MAX, In, Out, Var, Wait, check_wait, ports_of
from meshfold_core.errors import WiringError

if TYPE_CHECKING:
    from meshfold_actors.effects import Effects
    from meshfold_actors.tick import Tick
    from meshfold_core.model.route import Route
    from meshfold_core.operators.stage import Stage
    from meshfold_core.schema import Schema

__all__ = (
    "HOOKS",
    "Actor",
    "Blueprint",
    "FunctionActor",
    "Native",
    "NativeActor",
    "Run",
    "Wiring",
    "actor",
    "function_of",
)


#: Where the ticks of an actor run.
Run: TypeAlias = Literal["inline", "thread", "loop", "process"]
#: The methods that a network calls.
HOOKS: Final = ("run", "start", "stop", "on_timer", "on_drain")


@dataclass(frozen=True, slots=True)
class Wiring:
    """The wiring of an installed actor.

    :param routes: the route of each port
    :param connected: the ports that are connected, are exposed, or have initial events
    :param shared: objects that the actors of a network share in this process
    :param by_cause: whether `zip` pairs events by their root cause, because its inputs are branches of one
        source
    :param reports_ticks: whether the network reports each tick
    """

    routes: Mapping[str, Route[Any]]
    connected: frozenset[str]
    shared: dict[str, Any]
    by_cause: bool = False
    reports_ticks: bool = False


class Actor:
    """A component with typed ports. Subclass it, declare the ports, and implement `run`.

    `run` is called once for each tick, with the events that `wait` selects. It reads the inputs, emits any
    number of values, and finishes with `tick.done` or `tick.fail`. If it raises, the tick fails. A failed
    tick emits nothing and changes no state.

    >>> class Split(Actor):
    ...     number = In(int)
    ...     even, odd = Out(int), Out(int)
    ...
    ...     def run(self, tick):
    ...         number = tick[self.number]
    ...         tick.emit(self.odd if number % 2 else self.even, number)
    ...         tick.done()
    >>> net = Network(graph, "desk")
    >>> net.add("split", Split)
    >>> net.start()
    >>> net.publish("split.number", 7)
    >>> graph.latest(net.route("split.odd")).value
    7

    Two nested dataclasses are special. `State` is the type of `tick.state`. All its fields need defaults, and
    it is part of the operator's checkpoint. `Config` is the type of `config`.

    :raises WiringError: when a subclass is defined with invalid ports or an invalid `wait`, or one of its
        methods refers to an undeclared port
    """

    #: What triggers a tick. `any`: each event. `zip`: an event on every input, taking the oldest of each.
    #: `latest`: each event, together with the newest of every input. `by_key(...)`: events with the same key.
    wait: Wait = "any"
    #: Where its ticks run, unless `Network.add` says otherwise.
    runs: Run = "inline"
    #: Inputs that may be left unconnected without a warning from `Network.check`.
    optional_inputs: tuple[str, ...] = ()
    #: Taints that are added to all its results, such as DET_EXTERNAL_LOOKUP.
    taints: tuple[str, ...] = ()
    #: The `Config` fields that its state depends on. Saved state is rejected if one of them has changed. All
    #: other fields may change without losing the state.
    state_settings: tuple[str, ...] = ()
    #: The side effects that the network is allowed to have. None allows none.
    effects: Effects | None = None
    #: Its routes. Set before `start`.
    wiring: Wiring
    #: The settings given to `Network.add`, as an instance of `Config`. None if the class has none.
    config: Any = None
    #: The network and the name of the actor there, such as `desk/match`. Empty before it is added.
    added_as: str = ""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name, port in vars(cls).items():
            if not isinstance(port, In | Out):
                continue
            if name in (*vars(Actor), "wiring", "Config", "State") or name.startswith("_"):
                raise WiringError(
                    f"a port of {cls.__name__} cannot have the name {name}",
                    fix=f"rename the attribute to {name.strip('_')}_",
                    item=name,
                )
            if port.name != name.removesuffix("_"):
                raise WiringError(
                    f"{cls.__name__}.{name} is the same port as {port.name}",
                    fix="declare a port for each name",
                    item=name,
                )
        check_wait(cls.wait, cls.__name__)
        for kind in (In, Out):
            if len(ports_of(cls, kind)) > PORTS_MAX:
                raise WiringError(
                    f"{cls.__name__} has more than {PORTS_MAX} inputs or outputs",
                    fix="use several actors",
                    item=cls.__name__,
                )
        if not cls.defines("ports") and "_source" not in vars(cls):
            check_port_uses(cls, HOOKS)

    def run(self, tick: Tick[Any]) -> Awaitable[None] | None:
        """Process one tick. This method, `start`, `stop`, `on_timer` and `on_drain` may be async."""

    def start(self, tick: Tick[Any]) -> Awaitable[None] | None:
        """Acquire the resources that the actor needs.

        This is called before the first tick and after each restart, in the thread or process that runs the
        ticks. The tick has no inputs and does not need `done`. If this method raises, the network does not
        start.
        """

    def stop(self) -> Awaitable[None] | None:
        """Release the resources that `start` acquired.

        This is called once for each `start`, even after a failure, unless the actor's process was killed.
        """

    def on_timer(self, tick: Tick[Any]) -> Awaitable[None] | None:
        """Handle the timer set by `Tick.wake_after`. The tick has no inputs and does not need `done`."""

    def on_drain(self, tick: Tick[Any]) -> Awaitable[None] | None:
        """Flush any buffered results when the network drains.

        The tick has no inputs and does not need `done`.
        """

    def check_effects(self) -> None:
        """Raise `EffectDenied` if `config` needs what `effects` does not allow.

        Called before anything is installed.
        """

    def state_fits(self, setting: str, saved: Any, present: Any) -> bool:
        """Return whether saved state remains valid after a change to one of `state_settings`.

        Both values are plain data.
        """
        return bool(saved == present)

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        """Return the actor's ports by name. By default these are the ports declared on the class.

        Override this if the ports depend on `config`, which is already set when it is called.
        """
        return {**ports_of(type(self), In), **ports_of(type(self), Out)}

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any] | Var]:
        """Infer the schemas of generic outputs from those of the inputs.

        Returning a `Var` only proposes its default, which applies if the connections allow it.

        :param known: the schemas of all inputs, and of the outputs that have one already
        """
        return {}

    def always_emits(self) -> Sequence[str]:
        """Return the outputs that receive exactly one event in every successful tick.

        Ticks for optional inputs are excluded. Where such branches rejoin at an actor that waits with `zip`,
        a failed tick does not misalign later pairs.
        """
        return ()

    @classmethod
    def defines(cls, method: str) -> bool:
        """Return whether the class overrides a method of `Actor`."""
        return getattr(cls, method) is not getattr(Actor, method)


@dataclass(frozen=True, slots=True)
class Native:
    """The operator of a `NativeActor`. Its stages name the routes of additional inputs and outputs.

    :param source: the input that enters the first stage
    :param sink: the output that gets the results of the last stage
    """

    stages: Sequence[Stage]
    source: str | None = None
    sink: str | None = None


class NativeActor(Actor, ABC):
    """An actor that consists of stages of the engine, so that its ticks call no Python."""

    #: Whether its results start turns of their own.
    cuts_cycles: bool = False
    #: Whether it has state besides its queued events.
    remembers: bool = True

    @abstractmethod
    def native(self) -> Native:
        """Return the stages. Called each time the actor is installed, when `wiring` is set."""


@dataclass(frozen=True, slots=True)
class Blueprint:
    """A class of actors with settings. It can be added any number of times.

    :param use: its name in network files
    """

    kind: type[Actor]
    use: str
    config: Mapping[str, Any] = field(default_factory=dict[str, Any])


class _Calling(Actor):
    """The base of the classes that call a function."""

    _source: FunctionActor[..., Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return _instance_of, (self._source,), vars(self)


def function_of(made: Actor) -> Callable[..., Any] | None:
    """Return the function that an actor was created from, if any."""
    return (
        getattr(getattr(made, "_source", None), "__wrapped__", None) if isinstance(made, _Calling) else None
    )


def _instance_of(function: FunctionActor[..., Any]) -> Actor:
    return function.kind()


class FunctionActor[**P, R]:
    """A function that can be added to networks, any number of times.

    Created by `actor`. It can still be called.
    """

    def __init__(self, function: Callable[P, R], wait: Wait) -> None:
        self._function = function
        #: the class of the actor
        self.kind = _kind_of(self, function, wait)
        functools.update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        return self._function.__qualname__


@overload
def actor[**P, R](function: Callable[P, R], /) -> FunctionActor[P, R]: ...


@overload
def actor[**P, R](*, wait: Wait) -> Callable[[Callable[P, R]], FunctionActor[P, R]]: ...


def actor(function: Callable[..., Any] | None = None, /, *, wait: Wait = "zip") -> Any:
    """Turn a function into an actor. Its parameters are the inputs, and its result goes to the output `out`.

    A function that is annotated to return None has no output. The port types come from the annotations.

    >>> @actor
    ... def total(price: float, tax: float) -> float:
    ...     return price + tax
    >>> total(100.0, 19.0)
    119.0

    :param wait: when the function is called; see `Actor.wait`. `any` requires a single parameter
    :raises WiringError: if the function has no parameters, a parameter or the result has no type, or a
        parameter has a default
    :raises SchemaMismatch: if a type is not supported
    """
    if function is None:
        return functools.partial(FunctionActor, wait=wait)
    return FunctionActor(function, wait)


def _kind_of(source: object, function: Callable[..., Any], wait: Wait) -> type[Actor]:
    """Return the class of the actor that calls a function."""
    name = function.__name__
    hints = get_type_hints(function)
    parameters = inspect.signature(function).parameters.values()
    if not parameters or (wait == "any" and len(parameters) > 1):
        raise WiringError(f"{name} has {len(parameters)} parameters", fix="use one for each input", item=name)
    inputs: dict[str, In[Any]] = {}
    for parameter in parameters:
        plain = parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.POSITIONAL_ONLY)
        if not plain or parameter.default is not parameter.empty or parameter.name not in hints:
            raise WiringError(
                f"the parameter {parameter.name} of {name} cannot be an input",
                fix="use plain parameters with a type and without a default",
                item=parameter.name,
            )
        inputs[f"{parameter.name.removesuffix('_')}_"] = In(hints[parameter.name])
    if "return" not in hints or "out_" in inputs:
        raise WiringError(
            f"the output of {name} has no type, or an input has its name",
            fix="annotate the result (`-> None` if there is none), and name no parameter `out`",
            item="out",
        )
    ports = [*inputs.values()]
    out: Out[Any] | None = None if hints["return"] is type(None) else Out(hints["return"])

    def run(self: Actor, tick: Tick[Any]) -> None:
        result = function(*[tick[port] for port in ports])
        if out is not None:
            tick.emit(out, result)
        tick.done()

    async def arun(self: Actor, tick: Tick[Any]) -> None:
        result = await function(*[tick[port] for port in ports])
        if out is not None:
            tick.emit(out, result)
        tick.done()

    methods = {
        "_source": source,
        "wait": wait,
        "run": arun if inspect.iscoroutinefunction(function) else run,
        "__module__": function.__module__,
        "__qualname__": function.__qualname__,
    }
    return type(name, (_Calling,), {**methods, **inputs, **({} if out is None else {"out": out})})

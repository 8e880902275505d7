"""Validated members of a network: actors with their ports and execution settings."""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, get_args

import msgspec

from meshfold_actors.actor import HOOKS, Actor, Blueprint, FunctionActor, NativeActor, Run
from meshfold_actors.names import unknown
from meshfold_actors.ports import PORTS_MAX, In, Out, check_wait
from meshfold_actors.report import REPORT
from meshfold_actors.spec import ActorSpec
from meshfold_actors.state import Memory
from meshfold_core.durations import positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.failure_policy import DeadLetter, Policy, Restart, Skip, chain
from meshfold_core.schema import Schema

if TYPE_CHECKING:
    from meshfold_actors.effects import Effects

__all__ = ("DEAD_LETTERS", "Member", "another", "make_member", "settings_of")

#: The output that an actor gets if its policy ends with `DeadLetter`.
DEAD_LETTERS: Final = "dead_letters"
#: The maximum number of threads or processes of an actor, and the most ticks that run concurrently in a loop.
_CONCURRENCY_MAX: Final = 1024
_NO_MEMORY: Final = Memory(None, {})


@dataclass(slots=True, eq=False)
class Member:
    """An actor in a network. It does not store its name, so that it can be renamed.

    :param spec: how it was added, with what it inherits from subgraphs
    :param ports: the inputs, then the outputs
    :param types: the schemas that were given for generic ports
    :param memory: its state before the first tick
    :param given: whether it was added as an instance
    :param key: stays the same when the actor is renamed or replaced. State and waiting events belong to it
    """

    actor: Actor
    spec: ActorSpec
    run: Run | Literal["native"]
    policies: list[Policy]
    inputs: Mapping[str, In[Any]]
    outputs: Mapping[str, Out[Any]]
    ports: Mapping[str, In[Any] | Out[Any]]
    types: Mapping[str, Schema[Any]]
    memory: Memory
    given: bool
    key: object

    @property
    def streams(self) -> bool:
        """Whether one of its ports has the type `ByteStream`."""
        return any(port.streams for port in self.ports.values())

    @property
    def concurrency(self) -> int:
        """How many ticks may run concurrently."""
        return self.spec.workers * self.spec.parallel

    @property
    def in_turn(self) -> bool:
        """Whether it emits synchronously, so that a cycle of such actors would never return."""
        return not self.actor.cuts_cycles if isinstance(self.actor, NativeActor) else self.run == "inline"

    @property
    def starts(self) -> bool:
        """Whether it has a start that can fail."""
        return self.run != "native" and (self.run != "inline" or self.actor.defines("start"))

    def renewed(self) -> Actor:
        """Return the instance for a restart: a new one, unless it was given or has ports of its own."""
        old = self.actor
        if self.given or old.defines("ports"):
            return old
        new = type(old)()
        new.config = old.config
        new.effects = old.effects
        new.wiring = old.wiring
        new.added_as = old.added_as
        return new


def make_member(
    name: str, source: object, spec: ActorSpec, types: Mapping[str, Schema[Any]], effects: Effects | None
) -> Member:
    """Create and check an actor.

    :raises WiringError: if it, its settings, its state or the way to run it is not valid
    """
    actor = _instance(source, name)
    actor.config = _config(actor, name, spec.config)
    actor.effects = effects
    try:
        ports = dict(actor.ports())
    except WiringError as error:
        raise WiringError(f"{name}: {error.what}", fix=error.fix, **error.fields | {"item": name}) from None
    check_wait(actor.wait, name)
    policies = chain(Skip() if spec.on_failure is None else spec.on_failure)
    inputs = {own: port for own, port in ports.items() if isinstance(port, In)}
    outputs = {own: port for own, port in ports.items() if isinstance(port, Out)}
    if max(len(inputs), len(outputs)) > PORTS_MAX or any("." in own or own == DEAD_LETTERS for own in ports):
        raise WiringError(
            f"the ports of {name} are not valid",
            fix=f"use at most {PORTS_MAX} inputs and outputs each, with names other than {DEAD_LETTERS} and"
            " without '.'",
            item=name,
        )
    if isinstance(policies[-1], DeadLetter):
        outputs[DEAD_LETTERS] = Out(REPORT)
    for own in types:
        if own not in ports:
            raise unknown("port", f"{name}.{own}", [f"{name}.{known}" for known in ports])
    awaits = any(inspect.iscoroutinefunction(getattr(actor, hook)) for hook in HOOKS if actor.defines(hook))
    run = "native" if isinstance(actor, NativeActor) else spec.run or ("loop" if awaits else actor.runs)
    member = Member(
        actor,
        spec,
        run,
        policies,
        _shared(*inputs.items()),
        _shared(*outputs.items()),
        _shared(*inputs.items(), *outputs.items()),
        types,
        _memory(actor, name),
        actor is source,
        object(),
    )
    if member.streams and (run, spec.run) == ("inline", None):
        member.run = "thread"
    _check_run(name, member, awaits)
    return member


@functools.lru_cache(maxsize=64)
def _shared(*ports: tuple[str, Any]) -> Mapping[str, Any]:
    """Return ports as a mapping that all actors of a class share."""
    return dict(ports)


def another(source: object, name: str) -> object:
    """Return what to add for one more use of an actor: an instance is copied.

    :raises WiringError: if it cannot be copied
    """
    if not isinstance(source, Actor):
        return source
    bare = copy.copy(source)
    for given in ("added_as", "wiring", "effects", "config"):
        vars(bare).pop(given, None)
    try:
        return copy.deepcopy(bare)
    except Exception as error:
        raise WiringError(
            f"{name} cannot be copied: {error}", fix="add its class to the subgraph", item=name
        ) from error


def settings_of(actor: Actor) -> list[str]:
    """Return the names of the settings of an actor."""
    kind = getattr(actor, "Config", None)
    if kind is not None and issubclass(kind, msgspec.Struct):
        return [*kind.__struct_encode_fields__]
    return [] if kind is None else [field.name for field in dataclasses.fields(kind)]


def _instance(source: object, name: str) -> Actor:
    kind = source.kind if isinstance(source, FunctionActor | Blueprint) else source
    try:
        made = kind() if isinstance(kind, type) and issubclass(kind, Actor) else kind
    except TypeError as error:
        raise WiringError(f"{name} cannot be created: {error}", fix="add an instance", item=name) from error
    if not isinstance(made, Actor):
        raise WiringError(
            f"{source!r:.100} is not an actor",
            fix="use a subclass of Actor, or a function with the decorator @actor",
            item=name,
        )
    if made.added_as:
        raise WiringError(
            f"this {type(made).__name__} was already added as {made.added_as}",
            fix="add the class, or create another instance",
            item=name,
        )
    return made


def _config(actor: Actor, name: str, settings: dict[str, Any]) -> Any:
    known = settings_of(actor)
    for setting in settings:
        if setting not in known:
            raise unknown("setting", f"{name}.{setting}", [f"{name}.{field}" for field in known])
    kind = getattr(actor, "Config", None)
    try:
        return None if kind is None else msgspec.convert(settings, kind)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise WiringError(
            f"the settings of {name} are not valid: {error}", fix="pass them in config", item=name
        ) from None


def _memory(actor: Actor, name: str) -> Memory:
    kind = getattr(actor, "State", None)
    if kind is None:
        return _NO_MEMORY
    try:
        memory = Memory(kind(), {})
        dataclasses.fields(kind)
    except TypeError as error:
        raise WiringError(
            f"the state of {name} cannot be created: {error}",
            fix="use a dataclass with a default for every field",
            item=name,
        ) from None
    memory.save(name)
    return memory


def _check_run(name: str, member: Member, awaits: bool) -> None:
    def refuse(wrong: object, what: str, fix: str) -> None:
        if wrong:
            raise WiringError(f"{name} {what}", fix=fix, item=name)

    spec = member.spec
    run = member.run
    actor = member.actor
    refuse(
        spec.run not in (None, *get_args(Run)),
        f"cannot have run={spec.run!r}",
        "use inline, thread, loop or process",
    )
    counts = all(
        type(count) is int and 1 <= count <= _CONCURRENCY_MAX for count in (spec.workers, spec.parallel)
    )
    refuse(not counts, "has too many or too few workers", f"use 1 to {_CONCURRENCY_MAX}")
    refuse(
        spec.workers > 1 and run not in ("thread", "process"),
        "cannot have workers",
        "use threads or processes",
    )
    refuse(spec.parallel > 1 and run != "loop", "cannot have parallel ticks", "use run='loop', or workers=")
    if spec.deadline is not None:
        positive_ns(spec.deadline, "deadline")
        refuse(
            run in ("inline", "native"),
            "cannot be interrupted at a deadline",
            "use a thread, loop or process",
        )
    if run == "native":
        refuse(spec.run not in (None, "inline"), "runs in the engine", "omit run=")
        return
    refuse(
        member.streams and run not in ("thread", "loop"), "has byte streams", "run it in a thread or a loop"
    )
    reads = any(port.streams for port in member.inputs.values())
    refuse(
        reads and actor.wait not in ("any", "zip"), "reads each byte stream once", "wait for 'any' or 'zip'"
    )
    refuse(awaits and run != "loop", "has a coroutine", "use run='loop'")
    refuse(member.inputs and not actor.defines("run"), "has inputs but no method run", "define it")
    refuse(not member.inputs and not actor.defines("start"), "has no input", "declare one, or define start")
    if member.concurrency > 1:
        refuse(
            member.memory.state is not None,
            "has a state, so its ticks cannot run concurrently",
            "use one worker",
        )
        restarts = any(isinstance(policy, Restart) for policy in member.policies)
        refuse(
            restarts and run != "process", "cannot restart while other ticks run", "use Retry, or one worker"
        )

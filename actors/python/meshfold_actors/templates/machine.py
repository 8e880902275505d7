"""The template for state machines."""

from collections.abc import Callable
from typing import Any, TypeAlias

import msgspec

from meshfold_actors.names import unknown
from meshfold_actors.ports import CAPACITY_EVENTS
from meshfold_actors.templates.entry import Expression, Seconds
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Program,
    call,
    data,
    record,
    require,
)
from meshfold_core.durations import positive_ns
from meshfold_core.operators.expressions import (
    expression,
    field,
    value,
)

__all__ = ()


class Transition(msgspec.Struct, forbid_unknown_fields=True):
    """A change to another state, if the guard with this name holds."""

    target: str
    guard: str | None = None


class Timeout(Transition, kw_only=True):
    """A transition after some time in a state."""

    seconds: Seconds


class Signal(msgspec.Struct, forbid_unknown_fields=True):
    """What an action emits."""

    id: str
    data: Any = {}


class Actions(msgspec.Struct, forbid_unknown_fields=True):
    """What happens when a state is entered or left."""

    emit: list[Signal] = []
    set: dict[str, Any] = {}
    add: dict[str, int | float] = {}
    multiply: dict[str, int | float] = {}
    toggle: list[str] = []

    def compiled(self) -> dict[str, Any]:
        """Return the actions as expressions over the context."""
        changes = (
            {name: data(new) for name, new in self.set.items()},
            {name: field(name) + number for name, number in self.add.items()},
            {name: field(name) * number for name, number in self.multiply.items()},
            {name: ~field(name) for name in self.toggle},
        )
        return {
            "assign": [call("merge", value, record(fields)) for fields in changes if fields],
            "emit": [data({"id": signal.id, "data": signal.data}) for signal in self.emit],
        }


_Choice: TypeAlias = str | Transition | list[str | Transition]


class State(msgspec.Struct, forbid_unknown_fields=True):
    """A state with its transitions and actions."""

    on: dict[str, _Choice] = {}
    after: Timeout | list[Timeout] = []
    always: _Choice = []
    entry: Actions = msgspec.field(default_factory=Actions)
    exit: Actions = msgspec.field(default_factory=Actions)
    final: bool = False

    def compiled(self, checked: Callable[[str | Transition], Transition]) -> dict[str, Any]:
        """Return the state for the engine."""

        def listed(choice: _Choice) -> list[Transition]:
            return [*map(checked, choice if isinstance(choice, list) else [choice])]

        leaves = self.on or self.after or self.always
        require(not (self.final and leaves), "a final state has transitions", "remove them")
        timeouts = sorted(
            self.after if isinstance(self.after, list) else [self.after], key=lambda timeout: timeout.seconds
        )
        return {
            "on": {event: listed(choice) for event, choice in self.on.items()},
            "after": [(positive_ns(timeout.seconds, "after"), checked(timeout)) for timeout in timeouts],
            "always": listed(self.always),
            "entry": self.entry.compiled(),
            "exit": self.exit.compiled(),
            "final": self.final,
        }


@native(
    "event text or object, control text, data object",
    "state text, change object, emit object, context object, done text",
    # The machine may be in any of the earlier states, so none may be removed.
    state={"context": None, "states": lambda saved, present: saved.keys() <= present.keys()},
    initial="shut",
    states={"shut": {"on": {"push": "open"}}, "open": {"after": {"seconds": 5, "target": "shut"}}},
)
def machine(
    initial: str,
    states: dict[str, State],
    guards: dict[str, Expression] | None = None,
    context: dict[str, Any] | None = None,
) -> Program:
    """Runs a state machine.

    An event is a name or `{type, payload}`. An event without a matching transition is counted in the gauge
    `ignored`.

    A transition is the name of a state, `{target, guard}`, or a list of these, in which case the first with a
    true guard is taken. Guards are conditions on `context`, `event.type` and `event.payload`. A state can
    have:

    - `on`: a transition for each type of event.
    - `after`: a timeout `{seconds, target, guard}`, or a list of them.
    - `always`: a transition without an event. More than 10 in a row are a failure.
    - `entry` and `exit`: actions that `set`, `add` to, `multiply` and `toggle` fields of the context, and
      `emit` a list of `{id, data}`.
    - `final`: when the state is entered, its name is sent to `done`.

    A transition runs `exit`, emits `change` (`{from, to, event}`) and `state`, and then runs `entry`.
    `context` is emitted whenever it changes. An object on `data` is merged into the context. The `control`
    input accepts `reset` and `set:NAME`.
    """
    conditions = {name: expression(text) for name, text in (guards or {}).items()}

    def checked(given: str | Transition) -> Transition:
        target, guard = (given, None) if isinstance(given, str) else (given.target, given.guard)
        if target not in states:
            raise unknown("state", target, states)
        if guard is not None and guard not in conditions:
            raise unknown("guard", guard, conditions)
        return Transition(target, guard)

    require("" not in states, "a state has no name", "give it one")
    settings = {
        "initial": checked(initial).target,
        "states": {name: state.compiled(checked) for name, state in states.items()},
        "guards": conditions,
        "context": data(context or {}),
    }
    return Program("machine", settings, window=CAPACITY_EVENTS)

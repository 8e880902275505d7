"""Translates the settings of `tpl_fsm` to the parameters of `machine`."""

from typing import Any, Final, TypeAlias

import msgspec

from meshfold_actors.files.syntax import convert
from meshfold_actors.reflow.conditions import Rule, field_of
from meshfold_actors.reflow.settings import Settings, choose

__all__ = ("machine",)

_ASSIGNMENTS: Final = {
    "set": "set",
    "add": "add",
    "increment": "add",
    "decrement": "add",
    "multiply": "multiply",
}


class _Transition(msgspec.Struct):
    target: str
    guard: str | None = None
    delay: float = 1.0


_Transitions: TypeAlias = str | _Transition | list[_Transition]


class _Assignment(msgspec.Struct):
    op: str = "set"
    value: float = 1.0


class _Action(msgspec.Struct):
    emit: dict[str, Any] = {}
    assign: dict[str, Any] = {}


class _State(msgspec.Struct):
    on: dict[str, _Transitions] = {}
    always: _Transitions = []
    entry: _Action | None = None
    exit: _Action | None = None
    type: str = ""


def machine(settings: Settings) -> dict[str, Any]:
    """Return the parameters."""
    return {
        "initial": settings.get("initial", str, "initial"),
        "states": {
            name: _state(name, state) for name, state in settings.get("states", dict[str, _State], {}).items()
        },
        "guards": {name: _guard(rule) for name, rule in settings.get("guards", dict[str, Rule], {}).items()},
        "context": settings.get("context", dict),
    }


def _guard(rule: Rule) -> str:
    """A field is taken from the payload of the event, and else from the context."""
    return (
        f"({rule.text('event.payload')}) if exists({field_of(rule.field, 'event.payload')}) else"
        f" ({rule.text('context')})"
    )


def _state(name: str, state: _State) -> dict[str, Any]:
    timeouts = _listed(state.on.get("_timeout", []))
    translated = {
        "on": {
            event: [_step(transition) for transition in _listed(to)]
            for event, to in state.on.items()
            if event != "_timeout"
        },
        "after": timeouts and {"seconds": timeouts[0].delay, **_step(timeouts[0])},
        "always": [_step(transition) for transition in _listed(state.always)],
        "entry": state.entry and _action(name, state.entry),
        "exit": state.exit and _action(name, state.exit),
        "final": state.type == "final",
    }
    return {key: value for key, value in translated.items() if value}


def _listed(transitions: _Transitions) -> list[_Transition]:
    if isinstance(transitions, list):
        return transitions
    return [_Transition(transitions) if isinstance(transitions, str) else transitions]


def _step(transition: _Transition) -> dict[str, str]:
    return {"target": transition.target} | ({"guard": transition.guard} if transition.guard else {})


def _action(state: str, action: _Action) -> dict[str, Any]:
    translated: dict[str, Any] = {"emit": [{"id": state, "data": action.emit}]} if action.emit else {}
    for field, given in action.assign.items():
        if not isinstance(given, dict):
            translated.setdefault("set", {})[field] = given
        elif (change := convert(given, _Assignment, f"states.{state}")).op == "toggle":
            translated.setdefault("toggle", []).append(field)
        else:
            value = -change.value if change.op == "decrement" else change.value
            translated.setdefault(choose("assignment", change.op, _ASSIGNMENTS), {})[field] = value
    return translated

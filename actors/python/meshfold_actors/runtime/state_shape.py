"""Compatibility checks between an actor and its saved state.

Comparing stages would be too strict, because they contain formulas and thresholds that may change. An actor
therefore declares the settings that its state depends on (`Actor.state_settings`), and only those are
compared.
"""

import json
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_actors.actor import NativeActor
from meshfold_core.errors import WiringError
from meshfold_core.operators.actor_shape import ActorShape

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member

__all__ = ("StateShape",)

#: The characters of a value in a message.
_SHOWN_CHARS_MAX: Final = 150


class StateShape:
    """The shape of the state of an installed actor.

    :param stages: the kinds of its stages, as one string
    """

    def __init__(self, member: Member, stages: str) -> None:
        actor = self._actor = member.actor
        is_native = isinstance(actor, NativeActor)
        settings: dict[str, Any] = {}
        if actor.config is not None and (is_native or actor.state_settings):
            settings = msgspec.to_builtins(actor.config, enc_hook=repr, str_keys=True)
        self._shape = ActorShape(
            member.spec.use if is_native else "",
            # The inbox of another actor checks by itself whether the events in it fit the ports.
            repr((stages, actor.wait, *member.inputs)) if is_native else stages,
            # Any setting of a native template may explain why its form has changed. The settings of other
            # actors may be private.
            {
                name: json.dumps(given, ensure_ascii=False)
                for name, given in settings.items()
                if is_native or name in actor.state_settings
            },
            is_empty=False,
        )

    def describe(self, *, is_empty: bool) -> ActorShape:
        """Return what to save with the state."""
        return msgspec.structs.replace(self._shape, is_empty=is_empty)

    def _defaults(self) -> dict[str, str]:
        """Return the settings of a template that are off by default. An earlier release may lack them."""
        config = self._actor.config
        fields = msgspec.structs.fields(config) if self._shape.template and config is not None else ()
        return {
            own.encode_name: json.dumps(own.default)
            for own in fields
            if own.default is None or own.default is False
        }

    def check(self, name: str, saved: ActorShape) -> None:
        """Raise `WiringError` unless the actor can continue with a state of this shape."""
        present = self._shape
        fix = "undo the change, or give the actor a new name to start with empty state"
        if saved.template != present.template:
            before, now = (shape.template or "a Python actor" for shape in (saved, present))
            raise WiringError(
                f"the saved state of {name} belongs to {before}, not to {now}", fix=fix, item=name
            )
        saved = msgspec.structs.replace(saved, settings=self._defaults() | saved.settings)
        changed = [own for own, text in present.settings.items() if saved.settings.get(own, text) != text]
        unfit = [
            own
            for own in changed
            if own in self._actor.state_settings
            and not self._actor.state_fits(
                own, json.loads(saved.settings[own]), json.loads(present.settings[own])
            )
        ]
        if not unfit and saved.form == present.form:
            return
        changes = " and ".join(
            _change(own, saved.settings[own], present.settings[own]) for own in unfit or changed
        )
        if unfit:
            raise WiringError(f"the saved state of {name} does not fit: {changes}", fix=fix, item=name)
        raise WiringError(
            f"{name} cannot continue with the events that wait in it:"
            f" {changes or 'its connections have changed'}",
            fix=fix,
            item=name,
        )


def _change(setting: str, *texts: str) -> str:
    """Describe a change. Of long tables, only the entries that differ are shown."""
    old, new = map(json.loads, texts)
    if isinstance(old, dict) and isinstance(new, dict) and max(map(len, texts)) > _SHOWN_CHARS_MAX:
        same = [key for key in old if key in new and old[key] == new[key]]
        old, new = ({key: own[key] for key in own if key not in same} for own in (old, new))
    return f"`{setting}` has changed from {_shown(old)} to {_shown(new)}"


def _shown(value: object) -> str:
    text = "unset" if value is None else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}..."

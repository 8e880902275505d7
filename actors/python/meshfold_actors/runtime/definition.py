"""The definition of an actor. A consumer rebuilds the state of an actor whose definition has changed."""

from typing import Any, Final

import msgspec

__all__ = ("definition_of",)

#: The settings in the stored definitions of the templates that take the options of their stages, in order.
#: One with a `?`, or one that is not listed, counts only if it is set. So a new option rebuilds nothing.
_STORED_SETTINGS: Final = {
    "window": "aggregate width slide every zone gap size out_of_orderness grace idle results empty expire",
    "join": "within by_key out_of_orderness idle missing left_by right_by expire",
    "hysteresis": "low high of high_for? low_for? expire",
    "distinct": "expire",
    "watchdog": "seconds",
    "lookup_join": "",
    "scan": "",
}


def definition_of(use: str, config: Any) -> str:
    """Return the definition of an actor with these settings, which is the same in every process."""
    # An object without a plain form counts by its class, because its `repr` may differ in each process.
    settings = msgspec.to_builtins(config, enc_hook=lambda given: type(given).__name__, str_keys=True)
    for name in settings or ():
        if isinstance(getattr(config, str(name), None), set | frozenset):
            settings[name] = sorted(settings[name], key=repr)
    if use in _STORED_SETTINGS and isinstance(config, msgspec.Struct):
        stored = _STORED_SETTINGS[use].split()
        defaults = {field.encode_name: field.default for field in msgspec.structs.fields(config)}
        names = dict.fromkeys([*(name.removesuffix("?") for name in stored), *sorted(settings)])
        settings = {
            name: settings[name]
            for name in names
            if name in settings and (name in stored or settings[name] != defaults[name])
        }
    return repr((use, settings))

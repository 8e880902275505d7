"""Entries of the catalog: a class of actors with its name, its description and an example."""

import copy
import inspect
import os
from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from datetime import timedelta
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from meshfold_actors.actor import Actor, Blueprint, NativeActor
from meshfold_actors.names import unknown
from meshfold_actors.packages.package import MESHFOLD, Package
from meshfold_core.durations import to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.operators.expressions import Expr
from meshfold_core.schema.codec import VALUE_BYTES_MAX
from meshfold_native import plain_scalar

__all__ = (
    "Count",
    "Entry",
    "Expression",
    "Number",
    "Parameter",
    "Seconds",
    "Size",
    "TemplateInfo",
    "port_words",
)

#: Types of parameters. An `Expr` has become its text by the time it is checked.
Expression: TypeAlias = str
Number: TypeAlias = int | float
Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-9, lt=1e9)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1)]
Size: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=VALUE_BYTES_MAX)]

#: How deeply the value of a parameter may be nested.
_DEPTH_MAX: Final = 32


class Parameter(msgspec.Struct, frozen=True):
    """A parameter of a template.

    :param type: its annotation as a string
    :param default: None if it is required
    """

    name: str
    type: str
    default: Any
    required: bool


class TemplateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The catalog's description of a template.

    :param inputs: the type of each input, in words.
        Some parameters add or remove ports, as the description says
    :param state_parameters: the parameters that its state depends on. A gateway keeps the state when any
        other parameter is edited
    :param effects: the fields of `Effects` that it needs
    :param native: whether it runs in the engine, without Python
    :param example: parameters with which it can be added
    :param package: the installed package that provides it, which is `meshfold` for its own templates
    :param version: the version of that package
    """

    name: str
    group: str
    description: str
    inputs: dict[str, str]
    outputs: dict[str, str]
    parameters: tuple[Parameter, ...]
    state_parameters: tuple[str, ...]
    effects: tuple[str, ...]
    native: bool
    example: dict[str, Any]
    package: str
    version: str


def port_words(ports: str) -> dict[str, str]:
    """Return the type of each port in a string such as `in list, flush pulse`."""
    return dict(port.split(" ", 1) for port in ports.split(", ") if port)


@dataclass(frozen=True, slots=True)
class Entry:
    """A template.

    :param kind: returns its class, whose `Config` is a `msgspec.Struct`
    :param inputs: in the form of `port_words`
    """

    name: str
    kind: Callable[[], type[Actor]]
    inputs: str
    outputs: str
    example: dict[str, Any]
    effects: tuple[str, ...] = ()
    package: Package = MESHFOLD

    def blueprint(self, parameters: Mapping[str, Any]) -> Blueprint:
        """Return the class with its parameters as plain data. Raises the same error as `template`."""
        config = vars(self.kind())["Config"]
        known = dict(zip(config.__struct_fields__, config.__struct_encode_fields__, strict=True))
        for name in parameters:
            if name not in (*known, *known.values()):
                raise unknown(
                    "parameter", f"{self.name}.{name}", [f"{self.name}.{own}" for own in known.values()]
                )
        types = _declared_types(config)
        plain: dict[str, Any] = {}
        for name, given in parameters.items():
            item = f"{self.name}.{name}"
            is_duration = name == "seconds" or str(types.get(name, "")).startswith("Seconds")
            is_written = is_duration and isinstance(given, str | timedelta)
            plain[known.get(name, name)] = to_seconds(given, item) if is_written else _plain(given, item)
        return Blueprint(self.kind(), self.name, plain)

    def info(self, group: str) -> TemplateInfo:
        """Return the description."""
        kind = self.kind()
        config = vars(kind)["Config"]
        types = _declared_types(config)
        return TemplateInfo(
            name=self.name,
            group=group,
            description=inspect.cleandoc(kind.__doc__ or ""),
            inputs=port_words(self.inputs),
            outputs=port_words(self.outputs),
            parameters=tuple(
                Parameter(
                    own.encode_name, types[own.name], None if own.required else own.default, own.required
                )
                for own in msgspec.structs.fields(config)
            ),
            state_parameters=kind.state_settings,
            effects=self.effects,
            native=issubclass(kind, NativeActor),
            example=copy.deepcopy(self.example),
            package=self.package.name,
            version=self.package.version,
        )


def _plain(given: Any, item: str, depth: int = 0) -> Any:
    """Return a copy of a parameter that a file can hold."""
    match given:
        case None | int() | float() | str():
            return given if plain_scalar(given) is None else plain_scalar(given)
        case bytes():
            return given
        case Expr():
            return given.text
        case os.PathLike():
            return os.fsdecode(given)
        case list() | tuple() if depth < _DEPTH_MAX:
            return [_plain(element, item, depth + 1) for element in given]
        case Mapping() if depth < _DEPTH_MAX and all(isinstance(name, str) for name in given):
            return {name: _plain(element, item, depth + 1) for name, element in given.items()}
        case _ if depth < _DEPTH_MAX and is_dataclass(type(given)):
            return _plain({own.name: getattr(given, own.name) for own in fields(given)}, item, depth)
        case _ if plain_scalar(given) is not None:
            return plain_scalar(given)
        case _:
            raise WiringError(
                f"{item} cannot contain this {type(given).__name__}",
                fix=f"use expressions and values of JSON, at most {_DEPTH_MAX} levels deep",
                item=item,
            )


def _declared_types(config: type) -> dict[str, str]:
    """Return the annotations of a `Config` as they are written, including those that it inherits."""
    return {
        name: kind
        for base in reversed(config.__mro__)
        for name, kind in get_annotations(base, format=Format.STRING).items()
    }

"""Native templates, which turn a function from parameters to a `Program` into an actor class."""

import functools
import inspect
import json
import operator
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Final, TypeAlias

import msgspec

from meshfold_actors.actor import Actor, Native, NativeActor
from meshfold_actors.ports import CAPACITY_EVENTS, In, Out, Var, schema_of
from meshfold_actors.templates.entry import Entry, port_words
from meshfold_actors.templates.port_types import (
    check_schema,
    gathered_schema,
    is_binary,
    number_schema,
    port_type,
    values_taken,
)
from meshfold_actors.templates.program import Program, require
from meshfold_actors.templates.type_check import check_types, trial_routes
from meshfold_core.errors import SchemaMismatch, WiringError
from meshfold_core.operators.expressions import form_of
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.schema import Schema
from meshfold_native import stage_traits

__all__ = ("State", "members_of", "native")

_Definition = Callable[..., Program]
#: The parameters that the state of a template depends on. In a mapping, each may have a function that gets
#: the saved value and the current one, and returns whether the state fits although they differ.
State: TypeAlias = Sequence[str] | Mapping[str, Callable[[Any, Any], bool] | None]
#: The kinds of schemas that the engine can encode.
_CODECS: Final = {kind: kind.title() for kind in ("bytes", "float", "int", "bool", "str", "json")}


def native(
    inputs: str, outputs: str, /, *, state: State | None = None, **example: Any
) -> Callable[[_Definition], Entry]:
    """Return a decorator that turns a function into a template.

    The template takes its name, parameters and description from the function, without any trailing `_`.

    :param inputs: names and types, such as `in list, flush pulse`.
        The behavior knows the ports by their position
    :param state: required if its behavior has a state, even if that depends on no parameter
    """

    def entry(define: _Definition) -> Entry:
        name = define.__name__.removesuffix("_")

        @functools.cache
        def kind() -> type[Actor]:
            members = members_of(define, state or ()) | {"declares_state": state is not None}
            return type(name, (_Template,), {**members, "definition": (define, inputs, outputs)})

        return Entry(name, kind, inputs, outputs, example)

    return entry


def members_of(
    define: Callable[..., object], state: State, options: Sequence[inspect.Parameter] = ()
) -> dict[str, Any]:
    """Return the attributes of the class of a template that follow from its function and its `State`.

    :param options: the parameters that the function takes as `**options`
    """
    rules = state if isinstance(state, Mapping) else {}

    def state_fits(_: Actor, setting: str, saved: Any, present: Any) -> bool:
        return (rules.get(setting) or operator.eq)(saved, present)

    config = _config_class(define, options)
    assert set(state) <= set(config.__struct_encode_fields__), f"{define.__name__} lacks one of {state}"
    return {
        "Config": config,
        "__doc__": define.__doc__,
        "state_settings": tuple(state),
        "state_fits": state_fits,
    }


def _config_class(
    define: Callable[..., object], options: Sequence[inspect.Parameter]
) -> type[msgspec.Struct]:
    """Return the class with a field for each parameter of a function."""
    stated = inspect.signature(define, annotation_format=Format.STRING).parameters.values()
    fields = [
        (own.name, own.annotation, msgspec.NODEFAULT if own.default is own.empty else own.default)
        for own in (*stated, *options)
        if own.kind is not own.VAR_KEYWORD
    ]
    return msgspec.defstruct(
        "Config", fields, module=define.__module__, kw_only=True, rename=lambda name: name.removesuffix("_")
    )


class _Template(NativeActor):
    """The base of all native templates."""

    definition: ClassVar[tuple[_Definition, str, str]]
    declares_state: ClassVar[bool]
    _program: Program
    _inputs: Mapping[str, str]
    _outputs: Mapping[str, str]

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        try:
            self._compile()
        except (ValueError, TypeError, RecursionError) as error:
            raise WiringError(str(error), fix="use values of JSON", item="parameters") from None
        if self._program.wait == "any":
            self.optional_inputs = tuple(self._inputs)[0 if self._program.unwired else 1 :]
        self.remembers = self._program.remembers
        assert self.declares_state or not self.remembers, f"{type(self).__name__} must declare `state`"
        self.wait = self._program.wait
        self.cuts_cycles = self._program.window is not None
        capacity = self._program.window or CAPACITY_EVENTS
        return {
            **{port: In(port_type(port, word), capacity=capacity) for port, word in self._inputs.items()},
            **{port: Out(port_type(port, word)) for port, word in self._outputs.items()},
        }

    def _compile(self) -> None:
        """Create the program, and let the engine check it."""
        define, inputs, outputs = self.definition
        self._program = program = define(**msgspec.structs.asdict(self.config))
        self._inputs = program.inputs or port_words(inputs)
        self._outputs = program.outputs or port_words(outputs)
        names = [*self._inputs, *self._outputs]
        require(
            all(names) and len(set(names)) == len(names),
            "two ports have one name, or one has none",
            "rename it",
        )
        settings = self._settings(dict.fromkeys(names, schema_of(Any)), wired=True)
        text = json.dumps(settings, allow_nan=False)
        why = None
        try:
            stage_traits("template", text)
        except ValueError as error:
            why = error
        require(why is None, f"{why}", "see the reference of the templates")

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any] | Var]:
        words = {**self._inputs, **self._outputs}
        for port in filter(known.__contains__, words):
            check_schema(f"{self.added_as}.{port}", words[port], known[port])
        if self._program.behavior == "formulas":
            routes = trial_routes(words, known)
            settings = self._settings({port: own.schema for port, own in routes.items()}, wired=True)
            check_types(
                self.added_as, Native([Stage("template", settings)], next(iter(self._inputs))), routes
            )
        if self._program.gathers:
            parts = {port: known[port] for port, word in self._inputs.items() if word == "any"}
            whole = gathered_schema(words["out"], parts, joined=self.wait != "any")
            # The engine cannot convert arrays.
            return {"out": whole if known.get("out", whole).kind == "numpy" else Var("out", default=whole)}
        numbers = [port for port, word in self._outputs.items() if word == "num"]
        if not numbers:
            return {}
        result = number_schema(known[port] for port in self._inputs)
        for port in numbers:
            if port in known and (known[port].kind, result.kind) == ("int", "float"):
                raise SchemaMismatch(
                    f"{self.added_as}.{port} has the type float, as its inputs, and cannot have the type int",
                    fix='add template("round") after it, or give the inputs the type int with types=',
                    route=f"{self.added_as}.{port}",
                    expected="float",
                    found="int",
                )
        return {port: Var(port, default=result) for port in numbers}

    def always_emits(self) -> Sequence[str]:
        settings = self._program.settings
        if self._program.behavior != "formulas" or settings.get("once") or "errors" in settings:
            return ()
        if settings.get("key") is not None:
            return ()
        formulas = settings["all"]
        if any(formula.when is not True or formula.last or formula.input is not None for formula in formulas):
            return ()
        outputs = [formula.output for formula in formulas]
        return [port for number, port in enumerate(self._outputs) if outputs.count(number) == 1]

    def native(self) -> Native:
        routes = self.wiring.routes
        program = self._program
        schemas = {port: routes[port].schema for port in (*self._inputs, *self._outputs)}
        maps_floats = [schema.kind for schema in schemas.values()] == ["float", "float"]
        if program.on_floats is not None and maps_floats and not self.wiring.reports_ticks:
            return Native([Stage("map", {"expr": program.on_floats.form})], *self._inputs, *self._outputs)
        ports = tuple(Port(number, routes[port]) for number, port in enumerate(self._inputs))
        sides = {str(number): routes[port] for number, port in enumerate(self._outputs)}
        settings = self._settings(schemas, wired=not self.wiring.connected.isdisjoint(self._inputs))
        if self.wiring.reports_ticks:
            settings["announce"] = True
        if program.wait == "any":
            return Native([Stage("template", settings, ports, sides)])
        wait = "by_cause" if self.wiring.by_cause else program.wait
        waiting = {"wait": wait, "capacity": [CAPACITY_EVENTS] * len(ports)}
        return Native([Stage("tick", waiting, ports), Stage("template", settings, sides=sides)])

    def _may_reject(self, output: str, schema: Schema[Any]) -> bool:
        """Return whether an output has a JSON type that the engine cannot guarantee."""
        passes_input = self._outputs[output] == "T" and "T" in self._inputs.values()
        return schema.kind == "json" and schema.id != schema_of(Any).id and not passes_input

    def _takes(self, word: str) -> tuple[str, ...]:
        """Arithmetic passes null on, and a gate takes it for false."""
        taken = values_taken(word)
        return (
            (*taken, "none")
            if "number" in taken and self._program.behavior in ("formulas", "gate")
            else taken
        )

    def _settings(self, schemas: Mapping[str, Schema[Any]], *, wired: bool) -> dict[str, Any]:
        """Return the configuration of the stage, for ports with these schemas."""
        program = self._program
        own = program.settings if wired or not program.unwired else {**program.settings, **program.unwired}
        inputs: dict[str, dict[str, Any]] = {
            port: {"name": port, "takes": self._takes(word)} for port, word in self._inputs.items()
        }
        if program.behavior == "decode":
            own = {**own, "decoder": own["decoder"] | {"shape": conversion_shape(schemas["out"])}}
        if program.gathers and schemas["out"].kind == "numpy":
            own = {**own, "stack": True}
        else:
            for port, word in self._inputs.items():
                if word == "any" and is_binary(schemas[port]):
                    inputs[port]["base64"] = True
        return {
            "behavior": program.behavior,
            "with": msgspec.to_builtins(own, enc_hook=form_of),
            "inputs": [*inputs.values()],
            "outputs": [
                {
                    "name": port,
                    "codec": _CODECS.get(schemas[port].kind, "Foreign"),
                    "schema": schemas[port].id.hex(),
                    "validate": self._may_reject(port, schemas[port]),
                }
                for port in self._outputs
            ],
            "shapes": [conversion_shape(schemas[port]) for port in self._outputs],
            "joined": program.wait != "any",
            "window": program.window,
        }

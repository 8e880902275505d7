"""Follows the declared types through the stages of an operator, from its inputs to its output.

It rejects what would fail for every event or for every null, and tells the engine where null is NaN.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.errors import WiringError
from meshfold_core.operators.declared_types import (
    ANYTHING,
    Declared,
    aggregated,
    check_fields,
    declared_by,
    evaluated,
    is_declared_field,
    of_shape,
    paths_in,
    require,
)
from meshfold_core.operators.expression_check import path_of
from meshfold_core.operators.expression_form import apply
from meshfold_core.operators.named_aggregates import NamedAggregates
from meshfold_core.operators.windows import WindowResult

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import StageTraits

__all__ = ("follow_types",)

#: What the result of an expression must be, by the use in `StageTraits.reads`.
_USES: Final = {"condition": "condition", "key": "scalar", "number": "number"}
_VALUE: Final = {"value": True}


def follow_types(
    spec: dict[str, Any],
    traits: Sequence[StageTraits],
    routes: Sequence[Route[Any]],
    functions: Sequence[Sequence[tuple[str, Callable[..., Any]]]],
) -> None:
    """Check the description of an operator, and change it in place.

    :raises WiringError: if the declared types do not allow an expression, an aggregate or the result
    """
    flow = _DeclaredFlow(spec, routes)
    value = flow.input(0, 0)
    is_computed = False
    for number, stage in enumerate(spec["stages"]):
        if stage["kind"] == "foreign":
            for way, function in functions[stage["function"]]:
                value = _returned(way, function, value)
        else:
            value = flow.after(number, stage, traits[number], value)
            is_computed |= traits[number].values != "input"
    if is_computed and spec.get("sink") is not None:
        sink = routes[spec["sink"]]
        _choose_missing(value, sink)
        name = "its output" if spec.get("label") == "actor" else sink.text
        _check_result(value, declared_by(sink.schema), name, "")


def _choose_missing(value: Declared, route: Route[Any]) -> None:
    """Let a missing result be what the values of a route have for it."""
    if route.schema.kind == "json":
        value.use_null()
    elif route.schema.kind == "float":
        value.use_nan()


class _DeclaredFlow:
    def __init__(self, spec: dict[str, Any], routes: Sequence[Route[Any]]) -> None:
        self._inputs: dict[tuple[int, int], list[Route[Any]]] = {}
        for given in spec["inputs"]:
            place = given.get("stage", 0), given.get("port", 0)
            self._inputs.setdefault(place, []).append(routes[given["route"]])
        #: `expression_check` knows the fields of other operators better, from their Python types
        self._is_actor = spec.get("label") == "actor"

    def input(self, stage: int, port: int) -> Declared:
        """Return the type of a port. That of several routes is known only if they agree."""
        first, *others = [declared_by(r.schema) for r in self._inputs.get((stage, port), ())] or [ANYTHING]
        return first if all(other == first for other in others) else ANYTHING

    def after(self, number: int, stage: dict[str, Any], traits: StageTraits, value: Declared) -> Declared:
        """Check a stage, and return the type of its results."""
        kind = stage["kind"]
        settings: dict[str, Any] = stage.get("with") or {}
        use, name = traits.reads or (None, None)
        if use is not None and name is not None and settings.get(name, _VALUE) is not None:
            self._check_fields([settings.get(name)], value)
            require(settings.get(name, _VALUE), value, _USES[use], kind.partition("_")[0])
        if use == "condition":
            for path in paths_in(settings.get("expr")):
                value = value.filtered(path)
        if traits.values == "input":
            return value
        if traits.values == "merged" and (number, 0) in self._inputs:
            _choose_missing(value, self._inputs[number, 0][-1])
            return value if value == self.input(number, 0) else ANYTHING
        if kind == "map" and "expr" in settings:
            return self._mapped(settings, value)
        if traits.values == "joined":
            return self._joined(number, kind, settings, value)
        if traits.values == "aggregated":
            return self._windowed(settings, value)
        if kind == "template" and settings["behavior"] == "formulas" and len(settings["inputs"]) == 1:
            self._check_formulas(settings, ANYTHING if settings["joined"] else value)
        return ANYTHING

    def _check_fields(self, forms: list[Any], value: Declared) -> None:
        if self._is_actor:
            check_fields(forms, value)

    def _mapped(self, settings: dict[str, Any], value: Declared) -> Declared:
        form = settings["expr"]
        result = evaluated(form, value)
        settings["expr"] = _null_if_absent(form, value)
        is_passed_on = path_of(form) is not None and result.maker is not None
        return result if is_passed_on or result.null == "never" else replace(result, maker=settings)

    def _joined(self, number: int, kind: str, settings: dict[str, Any], left: Declared) -> Declared:
        sides = [left, *(self.input(number, port) for port in range(1, settings.get("inputs", 2)))]
        for form, side in zip(settings.get("by") or (), sides, strict=False):
            self._check_fields([form], side)
            require(form, side, "scalar", "the key of a join")
        if kind == "left_join" or settings.get("missing") == "none":
            sides[1] = replace(sides[1], null="optional")
        elif kind == "lookup_join" and sides[1].null == "optional":
            sides[1] = replace(sides[1], null="never")
        return Declared("list", "never", dict(enumerate(sides)))

    def _windowed(self, settings: dict[str, Any], value: Declared) -> Declared:
        def result_of(aggregate: dict[str, Any]) -> Declared:
            self._check_fields([aggregate.get("of")], value)
            return aggregated(aggregate, value, has_empty=bool(settings.get("empty")))

        forms: Any = settings.get("aggregate")
        if isinstance(forms, list):
            result = Declared("list", "never", dict(enumerate(map(result_of, settings["aggregate"]))))
        else:
            result = ANYTHING if forms is None else result_of(forms)
        # With bounds, it is the fourth of the arguments of `WindowResult`.
        return Declared("list", "never", {3: result}) if settings.get("bounds") else result

    def _check_formulas(self, settings: dict[str, Any], value: Declared) -> None:
        own = settings["with"]
        formulas = own["all"]
        forms = [formula[part] for formula in formulas for part in ("when", "value")]
        self._check_fields([*forms, own.get("key"), own.get("time")], value)
        for formula in formulas:
            require(formula["when"], value, "condition", "the template")
            result = evaluated(formula["value"], value)
            if formula["when"] is True and len(formulas) == 1 and formula["value"] != _VALUE:
                # A template converts its result, so only null is certain not to fit.
                output = settings["outputs"][formula["output"]]
                if output["codec"] != "Float":
                    wanted = of_shape(settings["shapes"][formula["output"]])
                    _check_result(result, wanted, f"its output {output['name']}", "", is_converted=True)
            formula["value"] = _null_if_absent(formula["value"], value)


def _null_if_absent(form: Any, value: Declared) -> Any:
    """Selecting an absent field fails, unless the record declares it, so that its name is no mistake."""
    return apply("coalesce", form, None) if is_declared_field(form, value) else form


def _returned(way: str, function: Callable[..., Any], value: Declared) -> Declared:
    """Return the type of the result of a function."""
    if way == "filter":
        return value.filtered()
    if way in ("key", "key_per_device", "key_of_writers", "time") or getattr(function, "passes_value", False):
        return value
    if isinstance(function, NamedAggregates):
        value.use_null()
        return Declared("record", "never", {name: value.at((at,)) for at, name in enumerate(function.names)})
    if function is WindowResult:
        return Declared("record", "never", {"value": value.at((3,))})
    if (inner := getattr(function, "makes_window_value", None)) is not None:
        return Declared("record", "never", {"value": _returned("map", inner, value.at((3,)))})
    return ANYTHING


def _check_result(
    made: Declared, wanted: Declared, route: str, name: str, *, is_converted: bool = False
) -> None:
    subject = f"the field {name} of the result" if name else "the result"
    if made.actual_null == "optional" and wanted.null == "never":
        raise WiringError(
            f"{subject} can be null, but is not optional in {route}",
            fix='declare it as optional, such as `float | None` or "float?", or replace null with coalesce',
            item=name or route,
        )
    if not is_converted and wanted.kind in ("number", "bool") and made.kind not in ("anything", wanted.kind):
        raise WiringError(
            f"{subject} is a {made.kind}, but a {wanted.kind} in {route}",
            fix="change one of the types, or convert the value",
            item=name or route,
        )
    if made.kind == wanted.kind == "record":
        for field, part in (made.parts or {}).items():
            _check_result(
                part,
                (wanted.parts or {}).get(field, ANYTHING),
                route,
                f"{name}.{field}".lstrip("."),
                is_converted=is_converted,
            )

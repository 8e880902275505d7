"""Type propagation through an operator's stages, so that functions and expressions can be mixed freely.

- Each expression is checked against the types of the routes (`expression_check`).
- A function whose results an expression reads gets a view (`views`).
- A `map` that only selects a field becomes a function, if the engine would lose the type of that field.
- What the schemas show about kinds and null is checked, also for templates (`declared_flow`).

Only what the engine receives is changed. Manifests and saved states refer to the description as
it was written.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from meshfold_core.operators.declared_flow import follow_types
from meshfold_core.operators.expression_check import (
    UNKNOWN,
    Known,
    Several,
    Single,
    checked,
    is_python_only,
    path_of,
    record_use,
    select,
)
from meshfold_core.operators.field_types import Use, members
from meshfold_core.operators.views import View, part_at
from meshfold_core.schema.json_codec import JsonCodec
from meshfold_native import with_view

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import StageTraits

__all__ = ("prepared",)

_Call: TypeAlias = tuple[str, Callable[..., Any]]

#: By the use in `StageTraits.reads`.
_USES: Final[dict[str, Use]] = {"condition": "other", "key": "key", "number": "arithmetic", "whole": "same"}


def prepared(
    text: str,
    traits: Sequence[StageTraits],
    routes: Sequence[Route[Any]],
    functions: Sequence[Sequence[_Call]],
) -> tuple[str, Sequence[Sequence[_Call]]]:
    """Return the description and the functions of an operator for the engine.

    :raises WiringError: if an expression reads a field that is not there,
        or would give another result than Python
    """
    spec = json.loads(text)
    flow = _Flow(spec, routes, functions)
    if spec.get("label") != "actor":
        known: Known = flow.input(0, 0)
        for number, stage in enumerate(spec["stages"]):
            known = flow.after(number, stage, traits[number], known)
    follow_types(spec, traits, routes, flow.runs)
    flow.add_views()
    return json.dumps(spec, separators=(",", ":")), flow.runs


def _of_route(route: Route[Any]) -> Single:
    codec = route.schema.codec
    if codec is None:
        return Single((str,))
    declared = codec.declared if isinstance(codec, JsonCodec) else None
    return UNKNOWN if declared is None else Single(tuple(members(declared)))


class _Flow:
    """Changes a description in place."""

    def __init__(
        self, spec: dict[str, Any], routes: Sequence[Route[Any]], functions: Sequence[Sequence[_Call]]
    ) -> None:
        self._spec = spec
        self._routes = routes
        self.runs = [list(run) for run in functions]
        #: by the number of the stage
        self._views: dict[int, View] = {}

    def input(self, stage: int, port: int) -> Single:
        for given in self._spec["inputs"]:
            if (given.get("stage", 0), given.get("port", 0)) == (stage, port):
                return _of_route(self._routes[given["route"]])
        return UNKNOWN

    def after(self, number: int, stage: dict[str, Any], traits: StageTraits, known: Known) -> Known:
        """Check the expressions of a stage, and return what is known about its results."""
        settings: dict[str, Any] = stage.get("with") or {}
        if traits.reads is not None:
            use, name = traits.reads
            if name is None:
                record_use(known, _USES[use], "value")
            elif settings.get(name) is not None:
                settings[name] = checked(settings[name], known, _USES[use])
        clock = settings.get("clock")
        if isinstance(clock, dict) and "time" in clock:
            clock["time"] = checked(clock["time"], known, "time")
        match traits.values:
            case "input":
                return known
            case "joined":
                return self._joined(number, settings, known)
            case "aggregated":
                return _aggregated(settings.get("aggregate"), known)
            case "merged":
                return self._merged(number, known)
            case "other":
                return self._inferred(number, stage["kind"], settings, known)

    def _merged(self, number: int, known: Known) -> Known:
        own = known if isinstance(known, Single) else UNKNOWN
        inputs = (given for given in self._spec["inputs"] if given.get("stage") == number)
        others = (_of_route(self._routes[given["route"]]) for given in inputs)
        return Single(tuple(kind for side in (own, *others) for kind in side.types), own.view)

    def _inferred(self, number: int, kind: str, settings: dict[str, Any], known: Known) -> Known:
        """Return what follows from the function, the expression or the cases of a stage."""
        match kind:
            case "foreign":
                return self._returned(number, known)
            case "map":
                return self._mapped(number, known)
            case "with_key":
                return Several((UNKNOWN, known))
            case "switch":
                cases = (self.input(number, port + 1) for port in range(len(settings["cases"])))
                return Single(tuple(kind for case in cases for kind in case.types))
            case _:
                return UNKNOWN

    def _joined(self, number: int, settings: dict[str, Any], left: Known) -> Known:
        sides = (left, *(self.input(number, port) for port in range(1, settings.get("inputs", 2))))
        if len(settings.get("by") or ()) == len(sides):
            settings["by"] = [
                checked(form, side, "key") for form, side in zip(settings["by"], sides, strict=True)
            ]
        return Several(sides)

    def _returned(self, number: int, known: Known) -> Known:
        run = self.runs[self._spec["stages"][number]["function"]]
        if run[-1][0] in ("key", "key_per_device", "key_of_writers", "time"):
            return known
        passes = all(way == "filter" or getattr(call, "passes_value", False) for way, call in run)
        view = self._views[number] = View()
        return Single(known.types if passes and isinstance(known, Single) else (Any,), view)

    def _mapped(self, number: int, known: Known) -> Known:
        stage = self._spec["stages"][number]
        form = stage["with"]["expr"]
        path = path_of(form)
        if path is None:
            stage["with"]["expr"] = checked(form, known, "other")
            return UNKNOWN
        field = select(known, path)
        if isinstance(field, Several) or not is_python_only(field):
            return field
        self.runs.append([("map", partial(part_at, path))])
        stage |= {"kind": "foreign", "function": len(self.runs) - 1, "with": {"functions": ["map field"]}}
        view = self._views[number] = View()
        return Single(field.types, view)

    def add_views(self) -> None:
        stages = self._spec["stages"]
        for number, view in self._views.items():
            # An object fails in arithmetic with or without a view,
            # so functions that return numbers pay nothing.
            if all(not path and {*uses} <= {"arithmetic", "order"} for path, uses in view.uses.items()):
                continue
            viewed = partial(with_view, view)
            run = self.runs[stages[number]["function"]]
            way, last = run[-1]
            if way == "flat_map":
                run[-1] = (way, partial(_each_viewed, last, viewed))
            elif [stage["kind"] for stage in stages[number + 1 : number + 2]] == ["key_results"]:
                run.append(("map", partial(_rows_viewed, viewed)))
            else:
                run.append(("map", viewed))


def _aggregated(aggregate: Any, known: Known) -> Known:
    if aggregate is None:
        return Several((known,), is_repeated=True)
    if isinstance(aggregate, list):
        return Several(tuple(_aggregated(part, known) for part in aggregate))
    is_positional = aggregate["what"] in ("first", "last")
    if "of" in aggregate:
        # The engine keeps the JSON form of a field, and a view must give it no other.
        kept: Use = "outline" if isinstance(known, Single) and known.view is not None else "same"
        use = kept if is_positional else "presence" if aggregate["what"] == "count" else "arithmetic"
        aggregate["of"] = checked(aggregate["of"], known, use)
    if "by" not in aggregate:
        return known if is_positional and "of" not in aggregate else UNKNOWN
    aggregate["by"] = checked(aggregate["by"], known, "order")
    return Several((known,), is_repeated=True) if aggregate["what"] == "top" else known


def _each_viewed(
    function: Callable[[Any], Iterable[Any]], viewed: Callable[[Any], Any], value: Any
) -> Iterator[Any]:
    return map(viewed, function(value))


def _rows_viewed(viewed: Callable[[Any], Any], rows: Any) -> Any:
    """Add views to what the functions of `Pipeline.process` have given: rows that end with a value."""
    return tuple((*row[:-1], viewed(row[-1])) for row in rows)

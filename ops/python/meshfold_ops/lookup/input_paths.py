"""`InputPath`: the stages between an input of a pipeline and its results, and the keys that they give events.

Expressions are evaluated by the engine, in a graph of this process. Python functions and the rows of tables
are not available here, so whatever depends on them is unknown.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.operators import expressions
from meshfold_core.operators.stage import Stage, all_traits, traits_of
from meshfold_core.query.rows import OperatorRow
from meshfold_native import StageTraits

__all__ = ("InputPath", "Key", "KeyFunction", "Lookup", "input_paths")

#: A device and a key.
Key = tuple[str | None, str | None]

_KEYED_BY: Final = ("key", "key_per_device", "key_of_writers")
_KEY_OF_EVENT: Final = expressions.struct(device=expressions.device, key=expressions.key)


class KeyFunction(NamedTuple):
    """What is known about the events at some place in a pipeline."""

    #: the earlier stages that can be evaluated here
    stages: tuple[Stage, ...] = ()
    knows_value: bool = True
    knows_key: bool = True
    #: False if another stage may have discarded an event
    knows_filters: bool = True

    def then(self, kind: str, config: Mapping[str, Any]) -> KeyFunction:
        """Return what is known after one more stage."""
        ways = {name.split()[0] for name in config.get("functions", ())}
        if kind == "foreign":
            return self._replace(
                knows_value=self.knows_value and ways <= {"filter", *_KEYED_BY},
                knows_key=self.knows_key and ways.isdisjoint(_KEYED_BY),
                knows_filters=self.knows_filters and ways.isdisjoint(("filter", "flat_map")),
            )
        if kind == "lookup_join" or _is_window(kind, config):
            return self._replace(knows_value=False)
        if kind not in ("filter", "key", "map") or "expr" not in config:
            return self
        form = json.dumps(config)
        reads_value = '"value":' in form or '"field":' in form
        reads_key = any(f'"{name}":' in form for name in ("key", "device", "full_key", "per_device"))
        if (self.knows_value or not reads_value) and (self.knows_key or not reads_key):
            stages = (*self.stages, Stage(kind, config))
            return self._replace(stages=stages, knows_key=self.knows_key or kind == "key")
        return self._replace(
            knows_value=self.knows_value and kind != "map",
            knows_key=self.knows_key and kind != "key",
            knows_filters=self.knows_filters and kind != "filter",
        )

    def keys_of(self, route: Route[Any], events: Iterable[Event[Any]]) -> dict[str, Key]:
        """Return the keys of the events that pass the stages, by id. Only `knows_key` makes them valid."""
        if not self.stages:
            return {event.id: (event.device, event.key) for event in events}
        keys: dict[str, Key] = {}
        results: list[Any] = []
        source = Route.parse("why/input/events", schema=route.schema)
        with Graph() as graph:
            graph.pipe(source).stage(*self.stages).map(_KEY_OF_EVENT).observe(results.append)
            for event in events:
                graph.publish(
                    source,
                    event.value,
                    time=event.time,
                    device=event.device,
                    key=event.key,
                    labels=event.labels,
                )
                if results:
                    result = results.pop()
                    keys[event.id] = result["device"], result["key"]
        return keys


class Lookup(NamedTuple):
    """A `lookup_join`."""

    table: str
    #: the key that an event of the input looks up, and that of a row
    wanted: KeyFunction
    of_row: KeyFunction
    #: what it compares: the keys of the events, two expressions, or nothing
    match: Literal["keys", "expressions", "any"]
    #: whether it gets the results of a window, and so looks up their time
    follows_window: bool
    #: whether an event without a row continues, with None
    keeps_events: bool
    #: whether an event gets no row whose time is later than its own
    is_versioned: bool


class InputPath(NamedTuple):
    """The way of the events of one input."""

    route: str
    #: the keys of their results
    keys: KeyFunction = KeyFunction()
    lookups: tuple[Lookup, ...] = ()


def input_paths(operator: OperatorRow) -> list[InputPath] | None:
    """Return the path of each input that is not a table.

    None unless each result comes from the events with its time, or with a time in its window.
    """
    stages = [(stage["kind"], stage["with"]) for stage in operator.stages]
    # The node may have a later version, with stages that this one does not know.
    if (traits := all_traits(operator.stages)) is None or not _keeps_times(traits):
        return None
    ports = sum(kind == "lookup_join" or _has_watermark_route(config) for kind, config in stages)
    routes = iter(operator.inputs)
    paths = [InputPath(next(routes))]
    follows_window = False
    for kind, config in stages:
        follows_window |= _is_window(kind, config)
        if kind == "union":
            paths += [InputPath(next(routes)) for _ in range(len(operator.inputs) - ports - 1)]
        elif kind == "lookup_join":
            lookup = partial(_lookup, next(routes), config, follows_window=follows_window)
            paths = [path._replace(lookups=(*path.lookups, lookup(path.keys))) for path in paths]
        elif _has_watermark_route(config):
            next(routes)
        paths = [path._replace(keys=path.keys.then(kind, config)) for path in paths]
    return paths


def _keeps_times(traits: Sequence[StageTraits]) -> bool:
    """Return whether no stage changes times or has another state, and the stage of each input is clear."""
    unions = [place for place, own in enumerate(traits) if own.values == "merged"]
    windows = [place for place, own in enumerate(traits) if own.is_event_window]
    return (
        not any(own.sets_time for own in traits)
        and all(own.is_event_window or own.keeps in ("nothing", "table") for own in traits)
        and len(unions) <= 1
        and len(windows) <= 1
        and not (windows and unions and unions[0] > windows[0])
    )


def _is_window(kind: str, config: Mapping[str, Any]) -> bool:
    traits = traits_of(kind, config)
    return traits is not None and traits.is_event_window


def _has_watermark_route(config: Mapping[str, Any]) -> bool:
    return bool(config.get("clock", {}).get("watermark"))


def _lookup(table: str, config: Mapping[str, Any], before: KeyFunction, *, follows_window: bool) -> Lookup:
    missing = config.get("missing")
    lookup = Lookup(
        table=table,
        wanted=before,
        of_row=KeyFunction(),
        match="keys" if config.get("keyed") else "any",
        follows_window=follows_window,
        keeps_events=missing == "none",
        is_versioned=config.get("versioned", True) and missing != "wait",
    )
    if not (forms := config.get("by")):
        return lookup
    return lookup._replace(
        wanted=before.then("key", {"expr": forms[0]}),
        of_row=KeyFunction().then("key", {"expr": forms[1]}),
        match="expressions",
    )

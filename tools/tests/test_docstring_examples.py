"""The examples in docstrings run and print what they show. Most methods of `Graph` and `Pipeline` have one.

Every example begins with the names of `meshfold.core`, its actors and its errors, a new graph named `graph`,
and the routes below.
"""

import doctest
import inspect
from functools import cache
from typing import Any

import pytest

from meshfold import actors, call, core
from meshfold.core import Graph, Schema, errors, route
from tools import public_objects

#: Methods of `Graph` without an example.
PLAIN = {
    "advance",
    "close",
    "diagram",
    "failures",
    "load",
    "published",
    "route_audit",
    "serve_queries",
    "try_publish",
    "apublish",
}


def names() -> dict[str, Any]:
    def at(stream: str, schema: Schema[Any]) -> Any:
        return route("kiln-7", "thermal", stream, schema=schema)

    streams = {name: at(name, Schema.float()) for name in ("celsius", "fahrenheit", "mirror", "offset")}
    more = {
        "ask": at("ask", Schema.bool()),
        "alarm": at("alarm", Schema.str()),
        "ticks": at("ticks", Schema.int()),
    }
    known = {name: getattr(room, name) for room in (core, actors, errors) for name in room.__all__}
    found = {**known, **streams, **more}
    found.update(graph=Graph(name="kiln"), call=call)
    return found


@cache
def documented() -> dict[str, object]:
    public = {
        f"{home}.{name}": thing
        for home, things in [*public_objects.packages().items(), *public_objects.returned().items()]
        for name, thing in things.items()
    }
    found: dict[str, object] = {"meshfold.core": core, "meshfold.actors": actors}
    found |= {name: thing for name, thing in public.items() if callable(thing)}
    for kind in filter(inspect.isclass, public.values()):
        methods = inspect.getmembers(kind, callable)
        found |= {f"{kind.__name__}.{name}": method for name, method in methods if not name.startswith("_")}
    return {name: thing for name, thing in found.items() if ">>>" in (inspect.getdoc(thing) or "")}


@pytest.mark.parametrize("name", documented())
def test_an_example_prints_what_it_says(name: str) -> None:
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.NORMALIZE_WHITESPACE)
    said: list[str] = []
    text = inspect.getdoc(documented()[name]) or ""
    test = doctest.DocTestParser().get_doctest(text, names(), name, None, None)
    runner.run(test, out=said.append)
    assert not said, "".join(said)


def test_every_method_of_a_graph_has_a_docstring_and_most_have_an_example() -> None:
    public = {name: getattr(Graph, name) for name in dir(Graph) if not name.startswith("_")}
    assert len(public) <= 45
    assert [name for name, thing in public.items() if not inspect.getdoc(thing)] == []
    methods = {name for name, thing in public.items() if callable(thing)}
    assert sorted(methods - PLAIN - {name.removeprefix("Graph.") for name in documented()}) == []

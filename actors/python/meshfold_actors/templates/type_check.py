"""Checks a template against the types of its ports, so that a mistake shows before anything runs."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from meshfold_actors.actor import Native
from meshfold_actors.ports import schema_of
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route, route
from meshfold_core.operators.declared_flow import follow_types
from meshfold_core.operators.engine_spec import EngineSpec
from meshfold_core.operators.stage import all_traits
from meshfold_core.schema import Schema

__all__ = ("check_types", "trial_routes")


def trial_routes(ports: Iterable[str], known: Mapping[str, Schema[Any]]) -> dict[str, Route[Any]]:
    """Return a route for each port. One whose schema is not known takes any JSON."""
    return {
        port: route("template", "port", str(number), schema=known.get(port, schema_of(Any)))
        for number, port in enumerate(ports)
    }


def check_types(name: str, native: Native, routes: Mapping[str, Route[Any]]) -> None:
    """Check the stages of an actor as their installation will.

    :raises WiringError: if the declared types do not allow an expression, an aggregate or the result
    """
    plan = EngineSpec()
    if native.source is not None:
        plan.inputs.append({"route": plan.place(routes[native.source])})
    for stage in native.stages:
        plan.add(stage)
    spec = json.loads(plan.finish(name, "actor", routes[native.sink] if native.sink else None))
    try:
        if traits := all_traits(spec["stages"]):
            follow_types(spec, traits, plan.routes, plan.functions)
    except WiringError as error:
        raise WiringError(f"{name}: {error.what}", fix=error.fix, **error.fields) from None

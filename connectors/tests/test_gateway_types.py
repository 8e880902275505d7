"""The plan of a gateway file has an error for what its declared types rule out."""

from pathlib import Path

import pytest

from meshfold.actors import Effects
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan

FILE = """format = "meshfold-network/1"
name = "house"
connections = [{{ source = "rooms", sink = "step.in" }}, {{ source = "step.{port}", sink = "results" }}]
routes.rooms = {{ address = "site/house/rooms", schema = {rooms} }}
routes.results = {{ address = "site/house/results", schema = {schema} }}
actors.step = {{ use = "{use}", config = {{ {config} }} }}
"""
ROOMS = '{ state = "str", celsius = "float", humidity = "float?" }'


@pytest.mark.parametrize(
    ("use", "config", "schema", "error"),
    [
        (
            "window",
            'size = 3, aggregate = { n = "count(humidity)", s = "last(state)" }',
            '{ n = "int", s = "str" }',
            "",
        ),
        ("window", 'size = 3, aggregate = "max(humidity)"', '"float"', ""),
        ("window", 'size = 3, aggregate = "mean(state)"', '"float"', "state is declared as a string"),
        ("window", 'size = 3, aggregate = "last(state)"', '"float"', "is a string, but a number"),
        ("window", 'size = 3, aggregate = "max(humidty)"', '"float"', "did you mean humidity"),
        ("window", 'size = 3, aggregate = { h = "max(humidity)" }', '{ h = "float" }', "can be null"),
        (
            "window",
            'width = "1m", empty = true, aggregate = { c = "max(celsius)" }',
            '{ c = "float" }',
            "can be null",
        ),
        ("hysteresis", 'low = 1, high = 2, of = "state"', '"bool"', "needs a number"),
        ("branch", 'when = "state > 3"', ROOMS, "a number and a string"),
        ("branch", 'when = "humidty > 3"', ROOMS, "did you mean humidity"),
        ("branch", 'when = "exists(co2) and co2 > 3"', ROOMS, ""),
        ("compute", 'expression = "humidity > 60"', '"bool"', "can be null"),
        ("compute", 'expression = "humidity / 100"', '"float"', ""),
    ],
)
def test_what_the_types_rule_out_is_an_error(
    tmp_path: Path, use: str, config: str, schema: str, error: str
) -> None:
    text = FILE.format(
        rooms=ROOMS, use=use, config=config, schema=schema, port="yes" if use == "branch" else "out"
    )
    errors = Plan(tmp_path / "house.toml", text.encode(), GatewayEnvironment(Effects())).errors
    assert [error in str(found) for found in errors] == [True] * bool(error), errors

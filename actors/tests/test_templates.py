"""The catalog, and the table of the native templates.

Each case also runs with a restart before every step.
"""

import ast
import contextlib
import math
import random
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from actors.tests.template_cases import CASES
from actors.tests.template_rig import Rig
from meshfold.actors import Network, template, templates
from meshfold.core import EncodeError, Graph, SchemaMismatch, WiringError, field
from meshfold_actors.streams.frames import Frame
from meshfold_core.model.crossing import FRAMES

pytestmark = pytest.mark.slow

KINDS = "bdex"
ROWS = [
    pytest.param(name, parameters, script, id=f"{name}-{kind}")
    for name, cases in CASES.items()
    for kind, parameters, script in cases
]
INFOS = {info.name: info for info in templates()}


def rig_of(name: str, given: dict[str, Any]) -> Rig:
    parameters = dict(given)
    loose = {
        port: Any
        for port, word in INFOS[name].inputs.items()
        if word not in ("stream", "value") and port not in given
    }
    types = loose | parameters.pop("types", {})
    return Rig(name, parameters, types=types)


def literal(text: str) -> Any:
    return float(text) if text in ("nan", "inf", "-inf") else ast.literal_eval(text)


def shown(rig: Rig, port: str, result: Any) -> str:
    if rig.info.outputs[port].id == FRAMES.id:
        frame = Frame.decode(result)
        result = (KINDS[frame.kind], frame.index, frame.body)
    return f"{port} > {result!r}"


def play(rig: Rig, script: str, *, restart: bool) -> None:
    results: list[str] = []
    failures: list[str] = []
    for step in [*script.split("; "), "+ 0"]:
        results += [shown(rig, *result) for result in rig.taken()]
        failures += rig.failures()
        word, rest = step.split(" ", 1)
        if word == "!":
            assert failures, (step, results)
            assert rest in failures.pop(0)
        elif rest.startswith(">"):
            assert results, (step, failures)
            assert results.pop(0) == f"{word} > {literal(rest[2:])!r}"
        else:
            assert (results, failures) == ([], []), f"before {step}"
            if restart:
                rig.restart()
            if word == "+":
                rig.wait(float(rest))
            else:
                sent: Any = literal(rest[2:])
                rig.send(
                    word,
                    Frame(KINDS.index(sent[0]), bytes(16), *sent[1:]).encode() if rest[2] == "(" else sent,
                )
    assert (rig.taken(), rig.failures()) == ([], [])


@pytest.mark.parametrize(("name", "parameters", "script"), ROWS)
@pytest.mark.covers("R42")
def test_a_template_does_what_its_table_says_also_across_restarts(
    name: str, parameters: dict[str, Any], script: str
) -> None:
    if script.startswith("refused "):
        with pytest.raises((WiringError, SchemaMismatch), match=re.escape(script.removeprefix("refused "))):
            rig_of(name, parameters)
        return
    for restart in (False, True):
        with rig_of(name, parameters) as rig:
            play(rig, script, restart=restart)


@pytest.mark.covers("R42")
def test_every_native_template_has_all_kinds_of_cases() -> None:
    assert CASES.keys() == {name for name, info in INFOS.items() if info.native}
    for name, cases in CASES.items():
        assert {case[0] for case in cases} == {"usual", "empty", "wrong", "extreme"}, name


@pytest.mark.covers("R42")
def test_the_catalog_describes_all_templates_whose_examples_can_be_added() -> None:
    assert (len(templates()), len(INFOS), len(CASES)) == (69, 69, 64)
    assert msgspec.to_builtins(INFOS["branch"].parameters) == (
        {"name": "when", "type": "Expression", "default": None, "required": True},
    )
    assert INFOS["read_file"].effects == ("files",)
    with Graph() as graph, Network(graph, "all") as net:
        for name, info in INFOS.items():
            assert info.description and msgspec.json.encode(info)
            net.add(name, template(name, **info.example))
        for made in net.actors():
            info = INFOS[made.name]
            assert (made.run == "native") == info.native
            assert info.outputs.keys() <= made.outputs.keys()
            assert made.inputs.keys() <= info.inputs.keys() or made.name == "merge"


@pytest.mark.covers("R42")
def test_a_wrong_name_gets_the_nearest_one() -> None:
    with pytest.raises(WiringError, match="did you mean multiply"):
        template("multiplie")
    with pytest.raises(WiringError, match=r"did you mean delay\.seconds"):
        template("delay", second=1)


def test_parameters_become_plain_data() -> None:
    assert template("rules", rules=(field("a b") > 1,)).config == {"rules": ["value['a b'] > 1"]}
    assert template("read_file", path=Path("/data")).config == {"path": "/data"}


SCALARS: list[Any] = [
    None,
    True,
    0,
    -1,
    1,
    2**63 - 1,
    2**70,
    10**400,
    1e-300,
    1e308,
    math.nan,
    -math.inf,
    "",
    "in",
    "a.b",
    "\ud800",
    "\0",
]
ODD: list[Any] = [
    *SCALARS,
    *([odd] for odd in SCALARS),
    *({odd if isinstance(odd, str) else "a": odd} for odd in SCALARS),
    [],
    {},
    [{}],
]


@pytest.mark.soak_variants
@pytest.mark.parametrize("tries", [3, pytest.param(len(ODD), marks=pytest.mark.slow)])
def test_odd_parameters_and_values_cause_typed_errors_only(tries: int) -> None:
    chance = random.Random(0)
    for name in CASES:
        for parameter in INFOS[name].parameters:
            for odd in chance.sample(ODD, tries):
                with (
                    contextlib.suppress(WiringError),
                    Rig(name, {**INFOS[name].example, parameter.name: odd}) as rig,
                ):
                    for port in [*rig.info.inputs] * 3:
                        with contextlib.suppress(EncodeError):
                            rig.send(port, chance.choice(ODD))
                        rig.wait(1e6)

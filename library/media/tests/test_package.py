"""The package as a whole: its entry points, graphs in the format of reflow, and the example."""

import ast
import asyncio
import math
from pathlib import Path
from typing import Any

import numpy
import pytest
from scipy import ndimage

from actors.tests.reflow_exports import export
from library.media.example import robot_twin
from library.media.tests.helpers import RATE, level_db, run, tone, volume_of
from library.tests.support.workbench import Workbench
from meshfold.actors import Network, templates
from meshfold.core.errors import WiringError
from meshfold.library import Signal
from meshfold.mesh import LocalMesh
from meshfold_media import Clip, Glyph, SceneState
from meshfold_media.reflow import IMPORTED

GRAPHS = Path(__file__).with_name("graphs")


def run_graph(name: str, **inputs: object) -> Any:
    with Network.from_reflow((GRAPHS / f"{name}.json").read_text()) as net:
        net.start()
        for port, value in inputs.items():
            net.publish(port, value)
        assert net.drain(60)
        result = net.graph.latest(net.route("result"))
    assert result is not None
    return result.value


def test_the_package_imports_only_the_public_modules_of_meshfold() -> None:
    trees = (ast.parse(path.read_text()) for path in Path(__file__).parents[1].glob("src/**/*.py"))
    modules = {
        str(node.module).partition(".")[0]
        for tree in trees
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
    }
    assert {module for module in modules if "meshfold" in module} == {"meshfold", "meshfold_media"}


@pytest.mark.parametrize("family", ["audio", "draw", "model", "scene", "shader"])
def test_the_example_of_each_template_starts_from_a_file(family: str, tmp_path: Path) -> None:
    for info in templates(family):
        with Workbench(info.name, **info.example) as bench:
            bench.net.save(tmp_path / "network.toml")
        with Network.load(tmp_path / "network.toml") as loaded:
            assert [warning for warning in loaded.check() if "without a bound" in warning] == []
            loaded.start()


def test_the_reference_lists_the_fields_of_the_records() -> None:
    pages = {info.name: info.description for family in ("model", "scene") for info in templates(family)}
    for record, name in ((SceneState, "scene.render"), (Clip, "scene.render"), (Glyph, "model.glyph_atlas")):
        assert [field for field in record.__struct_fields__ if f"`{field}`" not in pages[name]] == []


@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        ("shader.node", {"operation": "sin", "values": {"a": "uv\n"}}),
        ("shader.material", {"color": "uv\n"}),
        ("draw.canvas", {"background": "#000000\n"}),
        ("draw.canvas", {"elements": [{"shape": "text", "points": [[0, 0]], "anchor": "la\n"}]}),
        ("scene.render", {"objects": {"arm\n": {}}}),
    ],
)
def test_a_parameter_with_a_trailing_newline_is_rejected(name: str, parameters: dict[str, Any]) -> None:
    with pytest.raises(WiringError, match="matching"):
        run(name, {}, **parameters)


def test_each_mapped_component_is_imported_with_its_defaults() -> None:
    with Network.from_reflow(export({name: (f"tpl_{name}", {}) for name in IMPORTED}, [], {})) as net:
        net.start()
    with pytest.raises(WiringError, match=r"rebuild it with `draw\.sprite`"):
        Network.from_reflow(export({"walk": ("tpl_sprite_animation", {})}, [], {}))


@pytest.mark.parametrize("name", ["behavior_system", "component"])
def test_the_importer_recommends_no_template_that_does_another_job(name: str) -> None:
    with pytest.raises(WiringError, match="no equivalent"):
        Network.from_reflow(export({"part": (f"tpl_{name}", {})}, [], {}))


def test_an_imported_voice_chain_gates_the_hum_and_levels_the_speech() -> None:
    samples = run_graph(
        "voice", microphone=Signal(numpy.vstack((tone(50, -55), tone(1000, -4))), RATE)
    ).samples
    assert level_db(samples[4000:12_000]) < -100
    assert level_db(samples[-4000:]) == pytest.approx(-10, abs=0.2)
    assert numpy.abs(samples).max() <= 10 ** (-3 / 20) + 1e-9


def test_an_imported_graph_drills_a_block_and_exports_it() -> None:
    block = run("model.decode", {"in": run_graph("drilled_block")}, format="stl")
    assert volume_of(block) == pytest.approx(2 - 2 * math.pi * 0.3**2, rel=0.02)


def test_an_imported_graph_generates_terrain() -> None:
    terrain = run("model.decode", {"in": run_graph("terrain")}, format="gltf")
    width, height, depth = numpy.ptp(terrain.vertices, axis=0)
    assert (len(terrain.faces), width, depth) == (2 * 63 * 31, 20, 10) and 0.5 < height < 3


async def test_the_twin_follows_the_robot_on_another_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    with LocalMesh(tmp_path / "mesh") as mesh:
        async with mesh.node("hub") as hub, asyncio.TaskGroup() as tasks:
            example = tasks.create_task(robot_twin.main())
            tool_columns: list[float] = []
            async for event in hub.stream(robot_twin.frames):
                red, green, blue, _ = event.value.pixels.astype(int).T
                tool_columns.append(numpy.nonzero(blue - red > 60)[0].mean())
                tool = numpy.argwhere(blue - red > 60).mean(axis=0)
                target = numpy.argwhere(green - numpy.maximum(red, blue) > 40).mean(axis=0)
                assert math.dist(tool, target) < 25
                _, orange_stripes = ndimage.label(red - blue > 60)
                assert orange_stripes >= 6  # three segments without stripes would be three areas
                if numpy.ptp(tool_columns) > 20:
                    break
            example.cancel()

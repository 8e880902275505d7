"""Meshes from text, L-systems and FBX files, checked by FreeType and by geometry."""

import math
from importlib.resources import files
from pathlib import Path

import numpy
import pytest
from PIL import Image, ImageDraw, ImageFont

from actors.tests.reflow_exports import export
from library.media.tests.helpers import run, volume_of
from library.tests.support.workbench import Workbench
from meshfold.actors import Effects, Network
from meshfold.core.errors import WiringError

FONTS = Path(str(files("pygfx") / "data_files"))


@pytest.mark.covers("R53")
@pytest.mark.parametrize("path", [None, str(FONTS / "NotoSans-Regular.ttf")], ids=["default", "file"])
def test_text_covers_the_pixels_that_freetype_draws(path: str | None) -> None:
    with Workbench("model.text", Effects(files=[FONTS]), size=2, depth=0.5, font=path) as bench:
        mesh = bench.result("B8 %\n\nig")
        assert "has no '泵'" in bench.failure("1 泵")
        assert "blank" in bench.failure(" ")
    font = ImageFont.load_default(1000) if path is None else ImageFont.truetype(path, 1000)
    expected, actual = Image.new("1", (2600, 3800)), Image.new("1", (2600, 3800))
    for y, line in ((1000, "B8 %"), (3400, "ig")):
        ImageDraw.Draw(expected).text((0, y), line, 1, font, "ls")
    for triangle in mesh.vertices[mesh.faces]:
        ImageDraw.Draw(actual).polygon([(500 * x, 1000 - 500 * y) for x, y, _ in triangle.tolist()], 1)
    area = numpy.count_nonzero(numpy.array(expected))
    assert numpy.logical_xor(numpy.array(expected), numpy.array(actual)).sum() < 0.06 * area
    assert volume_of(mesh) == pytest.approx(0.5 * area / 500**2, rel=0.03)


def test_an_imported_lsystem_draws_the_koch_curve() -> None:
    settings = {"rules": "F = F+F--F+F;", "angle": 60, "iterations": 3}
    with Network.from_reflow(export({"koch": ("tpl_lsystem", settings)}, [], {})) as net:
        net.expose("mesh", "koch.out")
        net.start()
        assert net.drain(60)
        event = net.graph.latest(net.route("mesh"))
    assert event is not None
    assert event.value.vertices[:, 1].max() == pytest.approx(3**3)
    assert event.value.vertices[:, 0].min() == pytest.approx(-(3**3) * 3**0.5 / 6, abs=0.1)
    assert volume_of(event.value) == pytest.approx(4**3 * 1.5 * 3**0.5 * 0.1**2, rel=1e-3)


def test_the_turtle_branches_and_turns_around_its_own_axes() -> None:
    mesh = run("model.lsystem", {}, axiom="F[^F]f/^G", rules={}, angle=math.pi / 2, length=2)
    centres = mesh.vertices.reshape(3, -1, 3).mean(axis=1)
    assert centres == pytest.approx(numpy.array([[0, 1, 0], [0, 2, 1], [1, 4, 0]]), abs=1e-5)
    for word, reason in (("F" * 1000, "fewer iterations"), ("]F[", "without a"), ("X", "draws nothing")):
        with pytest.raises(WiringError, match=reason):
            run("model.lsystem", {}, rules={"F": word})


def pyramid_fbx(up: str, centimetres: int, mirror: int) -> bytes:
    """Return a pyramid with a base of 2 by 1 units and its apex 3 units along z, moved by 5 along x."""
    return f"""; FBX 7.4.0 project file
FBXHeaderExtension: {{
  FBXVersion: 7400
}}
GlobalSettings: {{
  Properties70: {{
    P: "UpAxis", "int", "Integer", "",{"xyz".index(up)}
    P: "FrontAxis", "int", "Integer", "",{"xzy".index(up)}
    P: "FrontAxisSign", "int", "Integer", "",{1 if up == "y" else -1}
    P: "UnitScaleFactor", "double", "Number", "",{centimetres}
  }}
}}
Objects: {{
  Geometry: 1, "Geometry::", "Mesh" {{
    Vertices: *15 {{
      a: 0,0,0,2,0,0,2,1,0,0,1,0,0,0,3
    }}
    PolygonVertexIndex: *16 {{
      a: 3,2,1,-1,0,1,-5,1,2,-5,2,3,-5,3,0,-5
    }}
  }}
  Model: 2, "Model::pyramid", "Mesh" {{
    Properties70: {{
      P: "Lcl Translation", "Lcl Translation", "", "A",5,0,0
      P: "Lcl Scaling", "Lcl Scaling", "", "A",{mirror},1,1
    }}
  }}
}}
Connections: {{
  C: "OO",2,0
  C: "OO",1,2
}}
""".encode()


@pytest.mark.covers("R56")
@pytest.mark.parametrize(
    ("up", "centimetres", "mirror", "corner"),
    [("y", 1, 1, (0.07, 0.01, 0.03)), ("y", 100, -1, (5, 1, 3)), ("z", 10, 1, (0.7, 0.3, 0))],
)
def test_fbx_is_decoded_in_metres_with_y_up(up: str, centimetres: int, mirror: int, corner: object) -> None:
    data = pyramid_fbx(up, centimetres, mirror)
    with Workbench("model.decode") as bench:
        assert "as fbx" in bench.failure(data[:500])
        mesh = bench.result(data)
    assert mesh.vertices.max(axis=0) == pytest.approx(corner, abs=1e-5)
    assert volume_of(mesh) == pytest.approx(2 * (centimetres / 100) ** 3, rel=1e-4)

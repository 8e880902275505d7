"""The drawing templates, checked by the pixels at known places."""

from pathlib import Path
from typing import Any

import numpy
import pygfx
import pytest

from library.media.tests.helpers import run
from library.tests.support.workbench import Workbench
from meshfold.actors import Effects
from meshfold.core.errors import EffectDenied, WiringError
from meshfold.library import Image


def image_of(*pixels: list[int], format: Any = "rgb") -> Image:
    return Image(numpy.array([pixels], "uint8"), format)


@pytest.mark.covers("R53")
def test_a_canvas_shows_the_fields_of_an_event() -> None:
    elements = [
        {"shape": "rectangle", "points": [[0, 0], [100, 9]], "color": "#00ff00", "level": "load"},
        {"shape": "ellipse", "points": [[0, 10], [20, 30]], "color": "#ff000080", "when": "alarm"},
        {"shape": "line", "points": [[30, 20], [50, 20]], "size": 3},
        {"shape": "polygon", "points": [[60, 10], [80, 10], [60, 30]]},
        {"shape": "text", "points": [[0, 40]], "text": "{load:.0%}"},
        {"shape": "text", "points": [[50, 40]], "text": "25%"},
    ]
    with Workbench("draw.canvas", width=100, height=60, elements=elements) as bench:
        pixels = bench.result({"load": 0.25, "alarm": True}).pixels[..., :3]
        assert not bench.result({"load": 0, "alarm": False}).pixels[:30, :25, :3].any()
        assert "no field 'alarm'" in bench.failure({"load": 1})
    assert pixels[5, [24, 27], 1].tolist() == [255, 0]
    assert pixels[[20, 10], [10, 0], 0].tolist() == [128, 0]
    assert pixels[[21, 23, 12, 28], [40, 40, 62, 78], 2].tolist() == [255, 0, 255, 0]
    assert pixels[40:, :50].any() and (pixels[40:, :50] == pixels[40:, 50:]).all()


def test_a_font_comes_only_from_an_allowed_folder(tmp_path: Path) -> None:
    font = tmp_path / "font.ttf"
    font.write_bytes((Path(pygfx.__file__).parent / "data_files/Humor-Sans.ttf").read_bytes())
    elements = [{"shape": "text", "points": [[0, 0]], "text": "Kiln"}]
    allowed = Effects(files=[tmp_path])
    with Workbench("draw.canvas", allowed, elements=elements, font=str(font)) as bench:
        pixels = bench.result({}).pixels
    assert pixels[..., 0].any() and (pixels != run("draw.canvas", {"in": {}}, elements=elements).pixels).any()
    with pytest.raises(EffectDenied), Workbench("draw.canvas", elements=elements, font=str(font)):
        pass
    font.write_bytes(b"damaged")
    with (
        pytest.raises(WiringError, match="cannot load the font"),
        Workbench("draw.canvas", allowed, elements=elements, font=str(font)),
    ):
        pass


@pytest.mark.parametrize(
    ("mode", "blended"),
    [
        ("normal", 0.8),
        ("multiply", 0.32),
        ("screen", 0.88),
        ("overlay", 0.64),
        ("hard_light", 0.76),
        ("soft_light", 0.54),
        ("darker", 0.4),
        ("lighter", 0.8),
        ("add", 1),
        ("subtract", 0),
        ("difference", 0.4),
    ],
)
def test_a_blend_mode_follows_its_formula(mode: str, blended: float) -> None:
    layers = {"base": image_of([102], [102], format="gray"), "overlay": image_of([0, 0, 204], format="bgr")}
    pixels = run("draw.blend", layers, mode=mode, opacity=0.5, at=[1, 0]).pixels[0]
    assert pixels[:, 0] / 255 == pytest.approx([0.4, (0.4 + blended) / 2], abs=0.01)
    assert pixels[:, 3].tolist() == [255, 255]


@pytest.mark.covers("R51")
def test_a_chroma_key_removes_only_its_colour() -> None:
    image = image_of([0, 255, 0], [20, 170, 30], [220, 170, 140], [255, 255, 255], [0, 0, 0])
    assert run("draw.chroma_key", {"in": image}).pixels[0, :, 3].tolist() == [0, 0, 255, 255, 255]


@pytest.mark.parametrize(
    ("time", "loop", "frame"), [(0.0, True, 0), (2.1, True, 4), (3.5, True, 1), (3.5, False, 5)]
)
def test_a_sprite_is_the_frame_for_a_time(time: float, loop: bool, frame: int) -> None:
    sheet = Image(numpy.arange(6, dtype="uint8").reshape(2, 3, 1).repeat(2, axis=1), "gray")
    sprite = run("draw.sprite", {"sheet": sheet, "time": time}, width=2, height=1, fps=2, loop=loop)
    assert sprite.pixels[..., 0].tolist() == [[frame, frame]]

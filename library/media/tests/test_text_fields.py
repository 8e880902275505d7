"""Distance fields of text, checked by the pixels of FreeType and the distance transform of SciPy."""

from typing import Any

import numpy
import pytest
from PIL import Image, ImageDraw, ImageFont
from scipy.ndimage import distance_transform_edt

from library.media.tests.helpers import run, volume_of
from library.tests.support.workbench import Workbench
from meshfold.core.errors import WiringError

EM = 600
FONT = ImageFont.load_default(EM)


def freetype_distance(text: str) -> Any:
    """Return signed distances in font sizes, from -0.2 to 1.8 along x, and from 1 down to -0.4 along y."""
    picture = Image.new("L", (2 * EM, round(1.4 * EM)))
    ImageDraw.Draw(picture).text((0.2 * EM, EM), text, 255, FONT, "ls")
    ink = numpy.array(picture) > 127
    return numpy.where(ink, 0.5 - distance_transform_edt(ink), distance_transform_edt(~ink) - 0.5) / EM


@pytest.mark.covers("R53")
def test_the_field_of_a_text_is_the_distance_to_what_freetype_draws() -> None:
    with Workbench("model.sdf_text", size=2, depth=0.5) as bench:
        distance = bench.result("B8g").function()
        assert "blank" in bench.failure("\N{ZERO WIDTH SPACE}")
        assert "shorter text" in bench.failure("8" * 300)
    flat = 2 * freetype_distance("B8g")[::15, ::15]
    row, column = (15 * numpy.indices(flat.shape).reshape(2, -1) + 0.5) / EM
    for z, expected in ((0.25, flat), (0.02, flat.clip(-0.02)), (0.8, numpy.hypot(flat.clip(0), 0.3))):
        points = numpy.column_stack((2 * (column - 0.2), 2 * (1 - row), numpy.full_like(row, z)))
        numpy.testing.assert_allclose(distance(points), expected.ravel(), atol=0.01)


def test_an_engraved_number_removes_its_area_times_its_depth() -> None:
    plate = run("model.sdf_shape", {}, shape="box", size=[0.015, 0.012, 0.006])
    text = run("model.sdf_text", {"in": "48"}, size=0.01, depth=0.005)
    text = run("model.sdf_transform", {"in": text}, operation="translate", by=[-0.006, -0.004, 0.001])
    engraved = run("model.sdf_combine", {"a": plate, "b": text}, operation="difference")
    before, after = (
        volume_of(run("model.sdf_mesh", {"in": field}, bound=0.008, resolution=80))
        for field in (plate, engraved)
    )
    area = (freetype_distance("48") < 0).sum() * (0.01 / EM) ** 2
    assert before - after == pytest.approx(area * 0.002, rel=0.03)


@pytest.mark.parametrize("spread", [0.5, 4])
@pytest.mark.covers("R53")
def test_the_metrics_place_each_glyph_of_an_atlas_where_freetype_draws_it(spread: float) -> None:
    with Workbench("model.glyph_atlas", size=40, spread=spread) as bench:
        (atlas,), (glyphs,) = bench.values(), bench.values("metrics")
    assert len(glyphs) == 95 and glyphs[" "].width == 0 and glyphs["j"].y > 0
    for character, glyph in glyphs.items():
        assert glyph.advance == pytest.approx(FONT.getlength(character) / 15, abs=0.1)
    for character in "@Bj":
        glyph = glyphs[character]
        expected = (40 * freetype_distance(character)[7::15, 7::15]).clip(-spread, spread)
        row, column = numpy.indices((glyph.height, glyph.width))
        page = numpy.zeros_like(expected)
        page[40 + glyph.top + row, 8 + glyph.left + column] = atlas.pixels[glyph.y + row, glyph.x + column, 0]
        numpy.testing.assert_allclose(spread * (1 - page / 127.5), expected, atol=0.2)


def test_an_atlas_that_cannot_be_drawn_is_rejected() -> None:
    for characters, size, reason in (("1泵", 64, "has no '泵'"), ("W", 4000, "reduce `size`")):
        with pytest.raises(WiringError, match=reason):
            run("model.glyph_atlas", {}, characters=characters, size=size)

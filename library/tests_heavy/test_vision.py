"""The family `vision`, compared with OpenCV and Pillow called directly,
and with values worked out by hand.
"""

import io
import itertools
import struct
import zlib
from typing import Any

import cv2
import numpy
import pytest
from numpy.testing import assert_array_equal
from PIL import Image as Pillow

from actors.tests.reflow_exports import export
from library.tests.support.workbench import Workbench
from meshfold.actors import Network
from meshfold.library import Box, Boxes, Image

PIXELS = numpy.random.default_rng(2).integers(0, 256, (240, 320, 3), "uint8")
GRAY = cv2.cvtColor(PIXELS, cv2.COLOR_RGB2GRAY)[:, :, None]


def changed(name: str, image: Any, /, **parameters: Any) -> Any:
    with Workbench(f"vision.{name}", **parameters) as bench:
        return bench.result(image)


def saved(pixels: Any, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    Pillow.fromarray(pixels).save(file, kind, **options)
    return file.getvalue()


@pytest.mark.covers("R51")
def test_files_are_encoded_and_decoded_as_pillow_does() -> None:
    assert changed("encode", Image(PIXELS)) == saved(PIXELS, "jpeg", quality=85)
    assert_array_equal(
        changed("decode", changed("encode", Image(PIXELS, "bgr"), type="png")).pixels, PIXELS[..., ::-1]
    )
    assert_array_equal(
        changed("decode", changed("encode", Image(GRAY, "gray"), type="png"), format="gray").pixels, GRAY
    )
    assert_array_equal(changed("decode", saved(PIXELS, "webp", lossless=True)).pixels, PIXELS)
    assert_array_equal(
        changed("decode", saved(GRAY[..., 0] * numpy.uint16(257), "png"), format="gray").pixels, GRAY
    )
    exif = Pillow.Exif()
    exif[0x0112] = 6
    assert changed("decode", saved(PIXELS, "jpeg", exif=exif)).pixels.shape == (320, 240, 3)


def test_a_damaged_file_or_a_bomb_fails_its_tick_and_nothing_else() -> None:
    png = saved(PIXELS, "png")
    header = b"IHDR" + struct.pack(">II", 50_000, 50_000) + png[24:29]
    bomb = png[:12] + header + struct.pack(">I", zlib.crc32(header)) + png[33:]
    with Workbench("vision.decode") as bench:
        assert "pixels_max" in bench.failure(bomb)
        for kind in ("jpeg", "png", "webp", "bmp"):
            data = saved(PIXELS, kind)
            for end in (2, 30, len(data) // 2):
                assert bench.failure(data[:end])
        assert "not a JPEG" in bench.failure(b"%!PS-Adobe-3.0 EPSF-3.0")
        assert bench.values() == []
        assert_array_equal(bench.result(png).pixels, PIXELS)


@pytest.mark.parametrize("image", [Image(PIXELS, time=5), Image(GRAY, "gray", 5)], ids=["rgb", "gray"])
def test_changes_equal_opencv(image: Image) -> None:
    def same(result: Image, wanted: Any) -> None:
        assert_array_equal(result.pixels, wanted.reshape(*wanted.shape[:2], -1))
        assert result.time == 5

    pixels = image.pixels
    same(changed("resize", image, width=500, height=400, fit="stretch"), cv2.resize(pixels, (500, 400)))
    same(
        changed("resize", image, width=120, height=120, fit="cover"),
        cv2.resize(pixels[:, 40:280], (120, 120)),
    )
    for size, border in (((640, 640), (80, 80, 0, 0)), ((700, 480), (0, 0, 30, 30))):
        boxed = cv2.copyMakeBorder(
            cv2.resize(pixels, (640, 480)), *border, cv2.BORDER_CONSTANT, value=[114] * 3
        )
        same(changed("resize", image, width=size[0], height=size[1]), boxed)
    same(changed("crop", image, left=10, top=20, width=300, height=220), pixels[20:, 10:310])
    same(changed("blur", image, radius=2), cv2.GaussianBlur(pixels, (0, 0), 2))
    same(changed("blur", image, radius=2, kind="median"), cv2.medianBlur(pixels, 5))
    same(changed("blur", image, radius=2, kind="box"), cv2.blur(pixels, (5, 5)))
    same(changed("colour", image, format="gray"), GRAY)
    same(changed("colour", image, contrast=2, brightness=10), (pixels.astype(int) * 2 - 118).clip(0, 255))


def test_an_image_knows_where_it_was_cut_from() -> None:
    part = changed("crop", Image(PIXELS), left=100, top=40, width=200, height=100)
    boxed = changed("resize", part, width=100, height=100)
    assert (boxed.in_origin(0, 25), boxed.in_origin(100, 75)) == ((100, 40), (300, 140))
    with Workbench("vision.crop", width=400, height=10) as bench:
        assert "does not contain" in bench.failure(Image(PIXELS))


def test_motion_is_found_and_a_gap_or_another_size_is_none() -> None:
    still = numpy.zeros((240, 320, 3), "uint8")
    moved = still.copy()
    moved[40:80, 100:180] = 255
    frames = [
        (still, 0),
        (still, 1),
        (moved, 2),
        (moved, 3),
        (still, 60),
        (moved[:120], 61),
        (moved[:120], 62),
    ]
    with Workbench("vision.motion") as bench:
        for pixels, second in frames:
            bench.send(Image(pixels, time=second * 10**9), taints=["PRIVACY_SENSITIVE"] * (second == 1))
        events = bench.events()
        assert [image.time for image in bench.values("moving")] == [2 * 10**9]
    assert (events[2].value.share, events[2].value.box) == (1 / 24, Box(100, 40, 180, 80, "motion"))
    sensitive = ["PRIVACY_SENSITIVE"]
    dropped = ["DELIVERY_DROPPED"]
    assert [event.taints for event in events] == [[], sensitive, sensitive, [], dropped, dropped, []]


@pytest.mark.covers("R53")
def test_shapes_text_and_boxes_are_drawn_in_their_places() -> None:
    shapes = [
        {"kind": "rectangle", "points": [[0, 0], [9, 9]], "filled": True, "colour": [255, 0, 0]},
        {"kind": "circle", "points": [[30, 30]], "size": 5, "filled": True},
        {"kind": "line", "points": [[0, 60], [99, 60]]},
        {"kind": "polygon", "points": [[0, 70], [20, 70], [10, 90]], "filled": True},
        {"kind": "text", "points": [[0, 190]], "text": "{time}"},
    ]
    black = Image(numpy.zeros((200, 200, 3), "uint8"), "bgr", origin=(0, 0, 2, 2))
    with Workbench("vision.draw", shapes=shapes, boxes=True) as bench:
        bench.send(
            Boxes([Box(200, 200, 300, 300, "cat", points=((250, 250),)), Box(-1e300, 1e300, -1e9, 1e9)]),
            "boxes",
        )
        pixels = bench.result(black).pixels
    assert pixels[5, 5].tolist() == [0, 0, 255]
    assert all(pixels[y, x, 1] > 200 for x, y in ((30, 30), (50, 60), (10, 75), (100, 140), (125, 125)))
    assert pixels[174:190].any() and pixels[84:97, 100:130].any() and not pixels[110:120, 110:120].any()


def test_a_chain_of_image_components_of_reflow_runs_after_import() -> None:
    processes: dict[str, Any] = {
        "decode": ("tpl_image_decode", {}),
        "resize": ("tpl_image_resize", {"width": 8, "height": 6}),
        "bright": ("tpl_brightness_contrast", {"brightness": 1.5}),
        "gray": ("tpl_grayscale_filter", {}),
        "blur": ("tpl_gaussian_blur", {}),
        "encode": ("tpl_image_encode", {}),
    }
    ports = ["decode stream", "resize stream", "bright stream", "gray stream", "blur image", "encode stream"]
    with Network.from_reflow(export(processes, list(itertools.pairwise(ports)), {})) as net:
        net.start()
        net.publish("decode.in", saved(numpy.full((20, 20, 3), 100, "uint8"), "png"))
        file = net.graph.latest(net.route("encode.out"))
    assert file is not None
    assert_array_equal(Pillow.open(io.BytesIO(file.value)), numpy.full((6, 8), 150))

"""Meshes and distance fields, checked by analytic volumes and by other readers of the files."""

import io
import math
from pathlib import Path
from typing import Any

import gltflib
import meshio
import numpy
import pytest

from library.media.tests.helpers import run, volume_of
from library.tests.support.workbench import Workbench
from meshfold.library import Image, Points
from meshfold_media import Mesh

TETRAHEDRON = Mesh.of(
    [[0, 0, 0], [1, 0, 0], [0, 2, 0], [0, 0, 3]], [[0, 2, 1], [0, 1, 3], [0, 3, 2], [1, 2, 3]]
)
BALL = 4 / 3 * math.pi


def mesh_of(field: object) -> Any:
    return run("model.sdf_mesh", {"in": field}, bound=2, resolution=90)


@pytest.mark.covers("R56")
@pytest.mark.filterwarnings("ignore:overflow:RuntimeWarning")  # meshio, when it detects the kind of STL
@pytest.mark.parametrize("format", ["obj", "stl"])
def test_another_library_reads_and_writes_the_same_mesh(format: str, tmp_path: Path) -> None:
    path = tmp_path / f"part.{format}"
    path.write_bytes(ours := run("model.encode", {"in": TETRAHEDRON}, format=format))
    theirs = meshio.read(path)
    assert volume_of(Mesh.of(theirs.points, theirs.cells_dict["triangle"])) == pytest.approx(1)
    meshio.write(path, theirs)
    for data in (ours, path.read_bytes()):
        decoded = run("model.decode", {"in": data})
        assert len(decoded.vertices) == 4 and volume_of(decoded) == pytest.approx(1)


def test_another_library_reads_and_changes_a_gltf_file(tmp_path: Path) -> None:
    gltf = gltflib.GLTF.read_glb(io.BytesIO(run("model.encode", {"in": TETRAHEDRON})))
    assert gltf.model.accessors[gltf.model.meshes[0].primitives[0].attributes.POSITION].max == [1, 2, 3]
    gltf.model.nodes[-1].scale = [2, 2, 2]
    gltf.convert_to_base64_resource(gltf.resources[0])
    gltf.export(str(tmp_path / "part.gltf"))
    assert volume_of(run("model.decode", {"in": (tmp_path / "part.gltf").read_bytes()})) == pytest.approx(8)


def test_a_damaged_or_hostile_file_is_a_failure_with_its_reason() -> None:
    files = {
        "truncated": run("model.encode", {"in": TETRAHEDRON})[:-8],
        "number of triangles": run("model.encode", {"in": TETRAHEDRON}, format="stl")[:-8],
        "no triangles": b"hello",
        "as obj": b"v 0 0 0\nf 1 2 9",
        "not finite": b"v 0 0 nan\nv 1 0 0\nv 0 1 0\nf 1 2 3",
        "another file": b'{"buffers": [{"uri": "../secret"}]}',
        "the limit": b'{"accessors": [{"count": 10000000000}]}',
        "not a tree": b'{"nodes": [{"children": [1, 1]}, {}]}',
    }
    with Workbench("model.decode") as bench:
        for reason, data in files.items():
            assert reason in bench.failure(data)


def test_a_tube_and_a_combined_mesh_have_their_volumes() -> None:
    path = Points("world", numpy.array([0]), numpy.array([[5.0, 0, 0], [5, 0, 0], [5, 3, 4], [5, 6, 8]]))
    tube = run("model.tube", {"in": path}, radius=0.5, sides=4)
    assert volume_of(tube) == pytest.approx(5)
    assert volume_of(run("model.combine", {"a": TETRAHEDRON, "b": tube})) == pytest.approx(6)


@pytest.mark.covers("R57")
def test_an_image_becomes_heights_terrain_and_an_image_again() -> None:
    heights = run(
        "model.heights_from_image", {"in": Image(numpy.array([[[0], [51], [255]]] * 2, "uint8"), "gray")}
    )
    assert heights.heights[0] == pytest.approx([0, 0.2, 1])
    image = run("model.heights_to_image", {"in": heights}, colors=["#0000ff", "#ff0000"])
    assert image.pixels[1].tolist() == [[0, 0, 255], [51, 0, 204], [255, 0, 0]]
    terrain = run("model.terrain", {"in": heights}, size=[4, 10, 2])
    assert terrain.vertices[3:].tolist() == [[-2, 0, 1], [0, 2, 1], [2, 10, 1]]
    a, b, c = terrain.vertices[terrain.faces].transpose(1, 0, 2)
    assert numpy.cross(b - a, c - a)[:, 1].sum() / 2 == 8


def test_perlin_noise_is_zero_on_its_lattice() -> None:
    heights = run("model.noise", {}, width=33, height=17, octaves=1).heights
    assert heights.shape == (17, 33) and numpy.allclose(heights[::4, ::8], 0.5) and heights.std() > 0.05


@pytest.mark.parametrize("kind", ["perlin", "ridged", "simplex", "value", "worley"])
def test_tiles_of_noise_join_and_depend_on_the_seed(kind: str) -> None:
    left, right, other = (
        run("model.noise", {}, kind=kind, offset=[x, 0], seed=seed).heights
        for x, seed in ((0, 1), (1, 1), (1, 2))
    )
    assert numpy.allclose(left[:, -1], right[:, 0]) and not numpy.allclose(right, other)


@pytest.mark.covers("R59")
@pytest.mark.parametrize(
    ("shape", "parameters", "volume"),
    [
        ("sphere", {}, BALL),
        ("box", {"size": [1, 2, 3]}, 6),
        ("box", {"grow": 0.5}, 1 + 3 + 0.75 * math.pi + BALL / 8),
        ("ellipsoid", {"size": [1, 2, 3]}, 0.75 * BALL),
        ("cylinder", {"height": 2}, 2 * math.pi),
        ("cone", {"height": 3}, math.pi),
        ("torus", {"second_radius": 0.5}, math.pi**2 / 2),
        ("capsule", {"radius": 0.5}, math.pi / 4 + BALL / 8),
        ("capsule", {"second_radius": 0.5}, 1.75 * math.pi / 3 + 9 * BALL / 16),
        ("plane", {}, 32),
    ],
)
def test_a_shape_has_its_volume(shape: str, parameters: dict[str, Any], volume: float) -> None:
    assert volume_of(mesh_of(run("model.sdf_shape", {}, shape=shape, **parameters))) == pytest.approx(
        volume, rel=0.015
    )


@pytest.mark.parametrize(
    ("operation", "parameters", "volume", "corner"),
    [
        ("translate", {"by": [1, 0, -1]}, 1, [1.25, 0.5, 0]),
        ("rotate", {"by": [math.pi / 2, math.pi / 2, 0]}, 1, [1, 0.25, 0.5]),
        ("scale", {"by": [2, 3, 1]}, 6, [0.5, 1.5, 1]),
        ("repeat", {}, 3, [1.25, 0.5, 1]),
        ("twist", {"amount": math.pi}, 1, [1.03, 0.5, 1.03]),
        ("grow", {"amount": -0.1}, 0.3 * 0.8 * 1.8, [0.15, 0.4, 0.9]),
        ("shell", {"amount": 0.2}, 1.7 + 0.035 * math.pi + BALL / 1000 - 0.432, [0.35, 0.6, 1.1]),
    ],
)
def test_a_transformed_box_has_its_volume_and_corner(
    operation: str, parameters: dict[str, Any], volume: float, corner: list[float]
) -> None:
    box = run("model.sdf_shape", {}, shape="box", size=[0.5, 1, 2])
    mesh = mesh_of(run("model.sdf_transform", {"in": box}, operation=operation, **parameters))
    assert volume_of(mesh) == pytest.approx(volume, rel=0.03)
    assert mesh.vertices.max(axis=0) == pytest.approx(corner, abs=0.05)


def test_mirroring_bending_and_displacing_move_the_surface() -> None:
    sphere, plane = (run("model.sdf_shape", {}, shape=shape, radius=0.5) for shape in ("sphere", "plane"))
    moved = run("model.sdf_transform", {"in": sphere}, operation="translate")
    mirrored = mesh_of(run("model.sdf_transform", {"in": moved}, operation="mirror", by=[1, 0, 1]))
    assert volume_of(mirrored) == pytest.approx(BALL / 2, rel=0.02)
    radii = numpy.linalg.norm(
        mesh_of(run("model.sdf_transform", {"in": sphere}, operation="displace")).vertices, axis=1
    )
    assert 0.4 < radii.min() < 0.48 and 0.52 < radii.max() < 0.6
    bent = mesh_of(run("model.sdf_transform", {"in": plane}, operation="bend", amount=0.3)).vertices
    x, y, _ = bent[numpy.abs(bent).max(axis=1) < 1.5].T
    assert len(x) and y == pytest.approx(-x * numpy.tan(0.3 * x), abs=0.01)


@pytest.mark.parametrize(
    ("operation", "balls"), [("union", 27 / 16), ("intersection", 5 / 16), ("difference", 11 / 16)]
)
def test_two_overlapping_spheres_combine_to_their_volume(operation: str, balls: float) -> None:
    sphere = run("model.sdf_shape", {})
    pair = {"a": sphere, "b": run("model.sdf_transform", {"in": sphere}, operation="translate", by=[1, 0, 0])}
    sharp, smooth = (
        volume_of(mesh_of(run("model.sdf_combine", pair, operation=operation, smoothness=width)))
        for width in (0, 0.5)
    )
    assert sharp == pytest.approx(balls * BALL, rel=0.015)
    assert (smooth - sharp) * (1 if operation == "union" else -1) > 0.05

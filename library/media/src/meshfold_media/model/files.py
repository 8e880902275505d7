"""Templates that decode and encode glTF, OBJ and STL files with trimesh, and decode FBX files."""

import io
from typing import Any, Literal

import numpy
import trimesh

from meshfold.actors import In, Out, Tick
from meshfold_media.bases import Function
from meshfold_media.gltf import check_gltf
from meshfold_media.model.fbx import read_triangles
from meshfold_media.parameters import VALUE_BYTES_MAX, Settings, check_size
from meshfold_media.records import Mesh


def _detect(data: bytes) -> str:
    start = data[:1024].lstrip()
    if start.startswith((b"glTF", b"{")):
        return "gltf"
    if start.startswith((b"Kaydara FBX", b"; FBX", b"FBXHeader")):
        return "fbx"
    return "stl" if start.startswith(b"solid") or b"\0" in start else "obj"


def _load(data: bytes, kind: str) -> Mesh:
    if kind == "fbx":
        corners = numpy.frombuffer(read_triangles(data, VALUE_BYTES_MAX), "float32").reshape(-1, 3)
        return Mesh.of(corners, numpy.arange(len(corners)).reshape(-1, 3))
    file_type = check_gltf(data, textures=False) if kind == "gltf" else kind
    if kind == "obj" or (kind == "stl" and data.startswith(b"solid") and b"\0" not in data):
        data = data.decode(errors="replace").encode()
    elif kind == "stl" and len(data) != 84 + 50 * int.from_bytes(data[80:84], "little"):
        raise ValueError("its size does not match its number of triangles")
    loaded = trimesh.load_mesh(io.BytesIO(data), file_type, resolver={}, skip_materials=True, process=False)
    return Mesh.of(loaded.vertices, loaded.faces)


class Decode(Function):
    """Decodes a glTF (JSON or binary), FBX, OBJ or STL file into one mesh. `read_file` provides the bytes.

    The objects of the file are combined at their positions, and duplicate vertices are merged. Colours and
    animations are ignored; `scene.render` loads those. No other file is opened. A damaged file is a failure,
    except that OBJ has no end marker, so a truncated one can go unnoticed.

    FBX is converted to metres with y up, in a child process. `scene.render` cannot load its animations.
    """

    in_ = In(bytes)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        format: Literal["auto", "gltf", "fbx", "obj", "stl"] = "auto"

    def compute(self, tick: Tick[Any]) -> Mesh:
        data = tick[self.in_]
        kind = _detect(data) if self.config.format == "auto" else self.config.format
        try:
            valid = _load(data, kind)
        except Exception as error:  # noqa: BLE001 - the parsers raise many types
            raise ValueError(f"cannot decode the file as {kind}: {error}") from None
        merged = trimesh.Trimesh(valid.vertices, valid.faces)
        return Mesh.of(merged.vertices, merged.faces)


class Encode(Function):
    """Encodes a mesh as a binary glTF, OBJ or binary STL file. `write_file` saves the bytes.

    STL has no vertex colours. The other formats get them with 8 bits for each component.
    """

    in_ = In(Mesh)
    out = Out(bytes)

    class Config(Settings, frozen=True):
        format: Literal["glb", "obj", "stl"] = "glb"

    def compute(self, tick: Tick[Any]) -> bytes:
        mesh = tick[self.in_]
        colors = mesh.colors if mesh.colors.size else None
        data: Any = trimesh.Trimesh(mesh.vertices, mesh.faces, vertex_colors=colors, process=False).export(
            file_type=self.config.format
        )
        check_size(len(data))
        return data.encode() if isinstance(data, str) else bytes(data)

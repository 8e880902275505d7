"""Templates that decode and encode glTF, OBJ and STL files, with trimesh."""

from __future__ import annotations

import io
from typing import Any, Literal

import trimesh

from meshfold.actors import In, Out, Tick
from meshfold_media.bases import Function
from meshfold_media.gltf import check_gltf
from meshfold_media.parameters import Settings, check_size
from meshfold_media.records import Mesh


def _detect(data: bytes) -> str:
    start = data[:1024].lstrip()
    if start.startswith((b"glTF", b"{")):
        return "gltf"
    return "stl" if start.startswith(b"solid") or b"\0" in start else "obj"


class Decode(Function):
    """Decodes a glTF (JSON or binary), OBJ or STL file into one mesh. `read_file` provides the bytes.

    The objects of the file are combined at their positions, and duplicate vertices are merged. Colours and
    animations are ignored; `scene.render` loads those. No other file is opened. A damaged file is a failure,
    except that OBJ has no end marker, so a truncated one can go unnoticed.
    """

    in_ = In(bytes)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        format: Literal["auto", "gltf", "obj", "stl"] = "auto"

    def compute(self, tick: Tick[Any]) -> Mesh:
        data = tick[self.in_]
        kind = _detect(data) if self.config.format == "auto" else self.config.format
        try:
            file_type = check_gltf(data, textures=False) if kind == "gltf" else kind
            if kind == "obj" or (kind == "stl" and data.startswith(b"solid") and b"\0" not in data):
                data = data.decode(errors="replace").encode()
            elif kind == "stl" and len(data) != 84 + 50 * int.from_bytes(data[80:84], "little"):
                raise ValueError("its size does not match its number of triangles")
            loaded = trimesh.load_mesh(
                io.BytesIO(data), file_type, resolver={}, skip_materials=True, process=False
            )
            valid = Mesh.of(loaded.vertices, loaded.faces)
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

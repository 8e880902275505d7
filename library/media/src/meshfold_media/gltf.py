"""Checks a glTF 2.0 file before a library loads it.

The libraries would open any file that it refers to, allocate as much memory as it declares, and read past the
end of its buffers.
"""

import base64
import io
import json
from typing import Any, Final

from PIL import Image as Pillow

from meshfold_media.parameters import check_size

NODES_MAX: Final = 10_000
_ELEMENT_BYTES: Final = 12
_TEXTURE_PIXELS_MAX: Final = 8 * 4096 * 4096
_COMPONENT_BYTES: Final = {5120: 1, 5121: 1, 5122: 2, 5123: 2, 5125: 4, 5126: 4}
_COMPONENTS: Final = {"SCALAR": 1, "VEC2": 2, "VEC3": 3, "VEC4": 4, "MAT2": 4, "MAT3": 9, "MAT4": 16}


def check_gltf(data: bytes, *, textures: bool) -> str:
    """Return `glb` for a binary file and `gltf` for a JSON file.

    :param textures: whether the caller will decode its images
    :raises ValueError: if the file is not self-contained, or is too large. A damaged file can also raise a
        `LookupError`, a `TypeError`, an `AttributeError` or an error of Pillow
    """
    check_size(len(data))
    is_binary = data.startswith(b"glTF")
    text, binary = _chunks(data) if is_binary else (data, b"")
    document = json.loads(text)
    for resource in (*document.get("buffers", ()), *document.get("images", ())):
        if not resource.get("uri", "data:").startswith("data:"):
            raise ValueError("it refers to another file; export it as a single .glb file")
    _check_counts(document)
    views = _buffer_views(document, binary)
    for accessor in document.get("accessors", ()):
        _check_accessor(accessor, views)
    if textures:
        _check_textures(document, views)
    return "glb" if is_binary else "gltf"


def _chunks(data: bytes) -> tuple[bytes, bytes]:
    end = 20 + int.from_bytes(data[12:16], "little")
    # A second JSON chunk could replace the one that is checked.
    has_binary = data[end + 4 : end + 8] == b"BIN\0"
    size = end + has_binary * (8 + int.from_bytes(data[end : end + 4], "little"))
    if data[16:20] != b"JSON" or size != len(data):
        raise ValueError("it is truncated, or has unknown chunks")
    return data[20:end], data[end + 8 :]


def _unsigned(item: dict[str, Any], name: str) -> int:
    value = item.get(name, 0)
    if not isinstance(value, int) or value < 0:
        raise ValueError(f"a {name} is not a non-negative integer")
    return value


def _embedded(resource: dict[str, Any]) -> bytes:
    return base64.b64decode(resource["uri"].partition(",")[2])


def _buffer_views(document: dict[str, Any], binary: bytes) -> list[tuple[memoryview, int]]:
    """Return the bytes that each buffer view really has, and its stride."""
    buffers = [
        memoryview(_embedded(item) if "uri" in item else binary) for item in document.get("buffers", ())
    ]
    return [
        (
            buffers[view["buffer"]][_unsigned(view, "byteOffset") :][: _unsigned(view, "byteLength")],
            _unsigned(view, "byteStride"),
        )
        for view in document.get("bufferViews", ())
    ]


def _check_accessor(accessor: dict[str, Any], views: list[tuple[memoryview, int]]) -> None:
    value_bytes = _COMPONENT_BYTES[accessor["componentType"]] * _COMPONENTS[accessor["type"]]
    arrays = [(accessor, _unsigned(accessor, "count"), value_bytes)] if "bufferView" in accessor else []
    if sparse := accessor.get("sparse"):
        count = _unsigned(sparse, "count")
        index_bytes = _COMPONENT_BYTES[sparse["indices"]["componentType"]]
        arrays += [(sparse["indices"], count, index_bytes), (sparse["values"], count, value_bytes)]
    for array, count, item_bytes in arrays:
        data, stride = views[array["bufferView"]]
        if _unsigned(array, "byteOffset") + (count - 1) * max(stride, item_bytes) + item_bytes > len(data):
            raise ValueError("an accessor extends past the end of its buffer")


def _check_textures(document: dict[str, Any], views: list[tuple[memoryview, int]]) -> None:
    pixels = 0
    for image in document.get("images", ()):
        data = views[image["bufferView"]][0] if "bufferView" in image else _embedded(image)
        try:
            picture = Pillow.open(io.BytesIO(data), formats=("PNG", "JPEG", "WEBP"))
        except OSError:
            raise ValueError("a texture is not a PNG, JPEG or WebP image") from None
        pixels += picture.width * picture.height * getattr(picture, "n_frames", 1)
        if pixels > _TEXTURE_PIXELS_MAX:
            raise ValueError(f"its textures have more than {_TEXTURE_PIXELS_MAX} pixels; scale them down")


def _check_counts(document: dict[str, Any]) -> None:
    nodes = document.get("nodes", [])
    children = [child for node in nodes for child in node.get("children", ())]
    if len(nodes) > NODES_MAX or len(children) != len(set(children)):
        raise ValueError(f"its nodes are not a tree of at most {NODES_MAX} nodes")
    counts = [abs(accessor["count"]) for accessor in document.get("accessors", ())]
    mesh_sizes = [
        sum(
            counts[part["attributes"]["POSITION"]] + counts[part.get("indices", 0)] // 3
            for part in mesh["primitives"]
        )
        for mesh in document.get("meshes", ())
    ]
    instanced = sum(mesh_sizes[node["mesh"]] for node in nodes if "mesh" in node)
    check_size(_ELEMENT_BYTES * max(sum(counts) // 3, sum(mesh_sizes), instanced))

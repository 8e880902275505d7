"""Checks a glTF 2.0 file before a library loads it.

The libraries would open any file that it refers to, and allocate as much memory as it declares.
"""

from __future__ import annotations

import json
from typing import Any, Final

from meshfold_media.parameters import check_size

NODES_MAX: Final = 10_000
_ELEMENT_BYTES: Final = 12


def check_gltf(data: bytes) -> str:
    """Return `glb` for a binary file and `gltf` for a JSON file.

    :raises ValueError: if the file is not self-contained, or is too large. A damaged file can also raise a
        `LookupError`, a `TypeError` or an `AttributeError`
    """
    check_size(len(data))
    is_binary = data.startswith(b"glTF")
    document = json.loads(_json_chunk(data) if is_binary else data)
    for resource in (*document.get("buffers", ()), *document.get("images", ())):
        if not resource.get("uri", "data:").startswith("data:"):
            raise ValueError("it refers to another file; export it as a single .glb file")
    _check_counts(document)
    return "glb" if is_binary else "gltf"


def _json_chunk(data: bytes) -> bytes:
    end = 20 + int.from_bytes(data[12:16], "little")
    # A second JSON chunk could replace the one that is checked.
    has_binary = data[end + 4 : end + 8] == b"BIN\0"
    size = end + has_binary * (8 + int.from_bytes(data[end : end + 4], "little"))
    if data[16:20] != b"JSON" or size != len(data):
        raise ValueError("it is truncated, or has unknown chunks")
    return data[20:end]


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

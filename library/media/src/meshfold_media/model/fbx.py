"""Reads FBX files with Assimp. It runs in a child process, because a damaged file can crash its parser."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import assimp_py
import numpy

_SECONDS_MAX: Final = 60
_MEMORY_BYTES_MAX: Final = 2 << 30


def read_triangles(data: bytes, bytes_max: int) -> bytes:
    """Return the corners of all triangles as float32 coordinates, in metres with y up.

    :raises ValueError: if the file is damaged, or the result is larger than `bytes_max`
    :raises subprocess.TimeoutExpired: after a minute
    """
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "model.fbx")
        path.write_bytes(data)
        command = [sys.executable, "-P", __file__, str(path), str(bytes_max)]
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}  # each thread reserves memory
        child = subprocess.run(
            command, env=environment, capture_output=True, timeout=_SECONDS_MAX, check=False
        )
    if child.returncode:
        reason = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ValueError(reason.replace(str(path), path.name)[:500] or "the parser crashed")
    return child.stdout


def _convert(path: str, bytes_max: int) -> None:
    if sys.platform == "linux":
        import resource

        resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
    steps = (
        assimp_py.Process_ValidateDataStructure
        | assimp_py.Process_Triangulate
        | assimp_py.Process_GlobalScale
    )
    scene: Any = assimp_py.import_file(path, steps)
    # Assimp can apply the transforms itself, but then turns mirrored objects inside out.
    pending = [(scene.root_node, numpy.eye(4))]
    size_bytes = 0
    while pending:
        node, parent = pending.pop()
        matrix = parent @ node.transformation
        pending += [(child, matrix) for child in node.children]
        for mesh in (scene.meshes[index] for index in node.mesh_indices or ()):
            if len(mesh.indices) != 3 * mesh.num_faces:
                sys.exit("it has lines or points; export only its surfaces")
            if (size_bytes := size_bytes + 12 * len(mesh.indices)) > bytes_max:
                sys.exit(f"its triangles have more than {bytes_max} bytes")
            vertices = numpy.asarray(mesh.vertices).reshape(-1, 3) @ matrix[:3, :3].T + matrix[:3, 3]
            indices = numpy.asarray(mesh.indices)[:: -1 if numpy.linalg.det(matrix) < 0 else 1]
            sys.stdout.buffer.write(vertices[indices].astype("float32").tobytes())


if __name__ == "__main__":
    _convert(sys.argv[1], int(sys.argv[2]))

"""The disk of a voter fails for good: its program ends with an error code,
so that whoever supervises it starts it anew.
"""

import asyncio
import sys

import pytest

from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = [pytest.mark.slow, pytest.mark.real_server("real processes")]

WAIT_S = 100.0
COMMON = """
import asyncio, errno, os, sys, time
from meshfold_consensus import disk
from meshfold.mesh import Node

def fail(file):
    raise OSError(errno.EIO, os.strerror(errno.EIO))

def use(node):
    disk.OsFile.sync = fail
    return node.control_log.put("app/hub/k", b"1")
"""
BLOCKING = """
with Node.open("hub", context=sys.argv[1]) as node:
    use(node)
    time.sleep(100)
"""
ASYNC = """
async def main():
    async with Node.open("hub", context=sys.argv[1]) as node:
        use(node)
        await asyncio.sleep(100)

asyncio.run(main())
"""


@pytest.mark.parametrize("program", [BLOCKING, ASYNC], ids=["blocking", "async"])
async def test_a_program_whose_voter_cannot_write_ends_with_an_error(mesh: LocalMesh, program: str) -> None:
    assert mesh.context is not None
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        COMMON + program,
        str(mesh.context.path),
        stderr=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(WAIT_S):
        _, err = await process.communicate()
    assert process.returncode not in (0, None), err.decode()
    assert "StoreUnavailable" in err.decode().splitlines()[-1], err.decode()
    assert "cannot be written: Input/output error" in err.decode()

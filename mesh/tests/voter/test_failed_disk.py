"""The disk of a voter fails for good: its program ends with an error code,
so that whoever supervises it starts it anew.
"""

import asyncio
import contextlib
import signal
import sys

import pytest

from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = [pytest.mark.slow, pytest.mark.real_server("real processes")]

WAIT_S = 100.0
COMMON = """
import asyncio, errno, os, signal, sys, time
from meshfold_consensus import disk
from meshfold.mesh import Node

def fail(file):
    raise OSError(errno.EIO, os.strerror(errno.EIO))

def use(node):
    disk.OsFile.sync = fail
    return node.control_log.put("app/hub/k", b"1")
"""
BLOCKING = """
signal.signal(signal.SIGINT, signal.default_int_handler)
with Node.open("hub", context=sys.argv[1]) as node:
    use(node)
    time.sleep(1000)
"""
IN_A_FINALIZER = """
class Slow:
    def __del__(self):
        use(node)
        time.sleep(1000)

signal.signal(signal.SIGINT, signal.default_int_handler)
with Node.open("hub", context=sys.argv[1]) as node:
    Slow()
    time.sleep(1000)
"""
ASYNC = """
async def main():
    async with Node.open("hub", context=sys.argv[1]) as node:
        use(node)
        await asyncio.sleep(1000)

asyncio.run(main())
"""


async def run(mesh: LocalMesh, program: str) -> tuple[int | None, str]:
    assert mesh.context is not None
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        COMMON + program,
        str(mesh.context.path),
        stderr=asyncio.subprocess.PIPE,
    )
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), WAIT_S)
    if process.returncode is None:
        process.kill()
    _, err = await process.communicate()
    return process.returncode, err.decode()


@pytest.mark.parametrize("program", [BLOCKING, IN_A_FINALIZER, ASYNC], ids=["blocking", "finalizer", "async"])
async def test_a_program_whose_voter_cannot_write_ends_with_an_error(mesh: LocalMesh, program: str) -> None:
    code, err = await run(mesh, program)
    assert code == 1, err
    assert "StoreUnavailable" in err.splitlines()[-1], err
    assert "cannot be written: Input/output error" in err


async def test_a_background_job_that_ignores_interrupts_ends_too(mesh: LocalMesh) -> None:
    code, err = await run(mesh, BLOCKING.replace("default_int_handler", "SIG_IGN"))
    assert code == -signal.SIGTERM, err
    assert "cannot be written: Input/output error" in err

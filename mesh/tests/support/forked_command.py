"""Runs a `meshfold` command in a process that is forked from one which has already imported Meshfold.

The imports are most of the CPU time of a short command. Start a new interpreter instead if the test is about
the process itself: its start, its signals or its standard streams.
"""

import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from multiprocessing.connection import wait
from pathlib import Path
from typing import Final

from meshfold_ops.cli.app import PARTS

_COMMANDS: Final = {part.partition(":")[0] for parts in PARTS.values() for part in parts.split()}
_PRELOADED: Final = [
    *(f"meshfold_ops.cli.{name}" for name in ("app", *sorted(_COMMANDS))),
    "meshfold_mesh.node.local_mesh",
    "rich.console",
    "rich.table",
]
#: A command is killed after this time. No test depends on its speed.
TIMEOUT_S: Final = 300.0
#: `start` also collects the exit codes of other processes, and each code can be read only once.
_REAPING: Final = threading.Lock()


def run_forked(
    words: Sequence[str], *, cwd: Path | None = None, env: Mapping[str, str] | None = None, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command and wait until it ends, as `subprocess.run` does."""
    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload(_PRELOADED)
    with tempfile.TemporaryDirectory() as name:
        streams = Path(name)
        (streams / "in").write_text(stdin)
        environ = dict(os.environ if env is None else env)
        process = forks.Process(target=_main, args=(list(words), cwd or Path.cwd(), environ, streams))
        with _REAPING:
            process.start()
        if not wait([process.sentinel], TIMEOUT_S):
            process.kill()
        with _REAPING:
            process.join()
        code = process.exitcode
        assert code is not None
        return subprocess.CompletedProcess(
            words, code, (streams / "out").read_text(), (streams / "err").read_text()
        )


def _main(words: list[str], cwd: Path, environ: dict[str, str], streams: Path) -> None:
    from meshfold_ops.cli import main

    for number, name in enumerate(("in", "out", "err")):
        os.dup2(os.open(streams / name, os.O_RDWR | os.O_CREAT), number)
    sys.stdin = os.fdopen(0)  # multiprocessing has closed it
    os.environ.clear()
    os.environ.update(environ)
    tempfile.tempdir = None
    os.chdir(cwd)
    sys.argv = ["meshfold", *words]
    main()

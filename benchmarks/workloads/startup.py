"""The CPU time to import a node, store one event or print the help, beside `import nats`."""

import resource
import subprocess
import sys
from pathlib import Path

from benchmarks.workloads.bench import Bench, Comparison

__all__ = ("measure",)

#: nats-py imports aiohttp if that is installed, which would double its time.
_WITHOUT_AIOHTTP = "import sys; sys.modules['aiohttp'] = None; "
_FIRST_EVENT = """
import sys, meshfold as mf
with mf.Node.open("device", context=sys.argv[1]) as node:
    node.publish(mf.route("device/kiln/temp", float, retention="1d"), 1.0, until="broker").result()
"""


def _cpu_ms(*arguments: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # -E ignores a variable that would disable the bytecode cache.
    subprocess.run([sys.executable, "-E", *arguments], check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1e3 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the fastest of three starts."""
    with Bench() as bench:
        context = bench.mesh().context
        assert context is not None
        return _measure(context.path, 1 if quick else 3)


def _measure(context: Path, starts: int) -> list[Comparison]:
    commands = (
        ("-c", _WITHOUT_AIOHTTP + "import nats"),
        ("-c", "from meshfold import Node"),
        ("-c", _FIRST_EVENT, str(context)),
        ("-m", "meshfold", "--help"),
    )
    peer, node, event, usage = (min(_cpu_ms(*command) for _ in range(starts)) for command in commands)
    return [
        Comparison("from meshfold import Node", "ms", node, "import nats", peer),
        Comparison("a program that stores one event", "ms", event, "import nats", peer),
        Comparison("meshfold --help", "ms", usage, "import nats", peer),
    ]

"""The CPU time of a process that only imports a node, or prints the help, beside `import nats`."""

import resource
import subprocess
import sys

from benchmarks.workloads.bench import Comparison

__all__ = ("measure",)

#: nats-py imports aiohttp if that is installed, which would double its time.
_WITHOUT_AIOHTTP = "import sys; sys.modules['aiohttp'] = None; "


def _cpu_ms(*arguments: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # -E ignores a variable that would disable the bytecode cache.
    subprocess.run([sys.executable, "-E", *arguments], check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1e3 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the fastest of three starts."""
    commands = (
        ("-c", _WITHOUT_AIOHTTP + "import nats"),
        ("-c", _WITHOUT_AIOHTTP + "from meshfold import Node"),
        ("-m", "meshfold", "--help"),
    )
    peer, node, usage = (min(_cpu_ms(*command) for _ in range(1 if quick else 3)) for command in commands)
    return [
        Comparison("from meshfold import Node", "ms", node, "import nats", peer),
        Comparison("meshfold --help", "ms", usage, "import nats", peer),
    ]

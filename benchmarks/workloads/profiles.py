"""Profiles of a measurement: in which library each process has spent its time. It needs Linux's `perf`."""

import contextlib
import signal
import subprocess
from collections import Counter, defaultdict
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Final

__all__ = ("sampling", "table")

#: The columns of a profile, by a part of the name of the file with the code. The first match counts.
_LIBRARIES: Final = {
    "kernel": "kernel",
    "nats-server": "NATS",
    "_native": "Rust",
    "libcrypto": "OpenSSL",
    "_rust": "OpenSSL",
    "backend_c": "zstd",
    "sqlite": "SQLite",
    "libc.so": "libc",
    "python": "Python",
    "": "other",
}


@contextlib.contextmanager
def sampling(pids: Mapping[str, int], samples: Path) -> Generator[None]:
    """Sample processes during a block, into a file that `perf report` reads."""
    command = ["perf", "record", "--quiet", "--event=cpu-clock", "--freq=997", "--no-buildid"]
    command += [f"--pid={','.join(map(str, pids.values()))}", f"--output={samples}", "--control=fd:0,1"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as perf:
        assert perf.stdin is not None
        assert perf.stdout is not None
        try:
            # It answers once it samples.
            perf.stdin.write(b"ping\n")
            perf.stdout.readline()
            yield
        finally:
            perf.send_signal(signal.SIGINT)
            perf.wait()


def table(pids: Mapping[str, int], samples: Path, processor_s: Mapping[str, float]) -> str:
    """Return the milliseconds of each process in each library, as text."""
    command = ["perf", "script", f"--input={samples}", "--fields=pid,ip,dso"]
    counts: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for line in subprocess.check_output(command, text=True).splitlines():
        pid, _, file = line.split(maxsplit=2)
        library = next(library for part, library in _LIBRARIES.items() if part in Path(file).name)
        counts[int(pid)][library] += 1

    libraries = list(dict.fromkeys(_LIBRARIES.values()))
    lines = ["ms".ljust(12) + "".join(f"{library:>9}" for library in libraries)]
    for name, seconds in processor_s.items():
        count = counts[pids[name]]
        sample_ms = seconds * 1e3 / max(1, count.total())
        lines.append(name.ljust(12) + "".join(f"{count[library] * sample_ms:9.0f}" for library in libraries))
    return "\n".join(lines) + "\n"

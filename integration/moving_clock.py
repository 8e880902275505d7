"""`MovingClock`: lets days pass for real processes, including a NATS server.

It needs Linux on x86-64 and a C compiler.

Python gets a library by LD_PRELOAD. The server is a static Go program that calls the kernel's vDSO directly,
so `clock_gettime` is replaced in its own copy of that page, before its first instruction.
"""

import ctypes
import os
import struct
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Final

__all__ = ("MovingClock",)

PTRACE_TRACEME: Final = 0
PTRACE_DETACH: Final = 17
#: The server's `clock_gettime`. The seconds that it adds follow it, as 8 bytes.
_CLOCK_GETTIME: Final = b"".join(
    (
        b"\xb8\xe4\x00\x00\x00",  # mov eax, SYS_clock_gettime
        b"\x0f\x05",  # syscall
        b"\x48\x8b\x15\x04\x00\x00\x00",  # mov rdx, [rip + 4]
        b"\x48\x01\x16",  # add [rsi], rdx
        b"\xc3",  # ret
    )
)
#: Makes the timers of asyncio follow the boot clock.
_SITE_CUSTOMIZE: Final = """\
import asyncio
import time

asyncio.BaseEventLoop.time = lambda loop: time.clock_gettime(time.CLOCK_BOOTTIME)
"""


class MovingClock:
    """The clock of all Python processes that have its `environ`, and of one server.

    At a step, each timer that is due fires once.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        library = folder / "moving_clock.so"
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True
        )
        (folder / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
        self._file = folder / "ahead"
        self._file.write_bytes(bytes(8))
        self.environ = {
            "LD_PRELOAD": str(library),
            "MOVING_CLOCK": str(self._file),
            "PYTHONPATH": str(folder),
        }
        self._ahead_s = 0
        #: the memory of the server, and the address of its seconds
        self._server: tuple[Path, int] | None = None

    def now_s(self) -> float:
        """Return the time that the processes see."""
        return time.time() + self._ahead_s

    def start_server(self, *command: str | Path) -> subprocess.Popen[bytes]:
        """Start a Go program on this clock. The caller ends it."""
        libc = ctypes.CDLL(None)
        function = ctypes.cast(ctypes.CDLL("linux-vdso.so.1")["__vdso_clock_gettime"], ctypes.c_void_p)
        assert function.value is not None
        trace = partial(libc.ptrace, PTRACE_TRACEME, 0, None, None)
        server = subprocess.Popen(command, stderr=subprocess.DEVNULL, preexec_fn=trace)  # noqa: PLW1509 - it takes no lock
        # It stops when its program is loaded.
        os.waitpid(server.pid, 0)
        memory = Path(f"/proc/{server.pid}/mem")
        address = _vdso_address(server.pid) + function.value - _vdso_address(os.getpid())
        _write_at(memory, address, _CLOCK_GETTIME + struct.pack("=q", self._ahead_s))
        self._server = memory, address + len(_CLOCK_GETTIME)
        libc.ptrace(PTRACE_DETACH, server.pid, None, None)
        return server

    def step(self, days: int) -> None:
        """Move the clock forward."""
        self._ahead_s += days * 86_400
        seconds = struct.pack("=q", self._ahead_s)
        _write_at(self._file, 0, seconds)
        if self._server is not None:
            _write_at(*self._server, seconds)


def _vdso_address(pid: int) -> int:
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return next(int(line.partition("-")[0], 16) for line in lines if line.endswith("[vdso]"))


def _write_at(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b", buffering=0) as file:
        file.seek(offset)
        file.write(data)

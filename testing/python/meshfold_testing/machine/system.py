"""Intercepts Python's calls to the operating system and redirects them to the simulation.

Meshfold, nats-py and applications call functions such as `time.time` and `os.urandom` as usual. While a
simulation runs, those names are patched with wrappers that check which simulated process is calling. Threads
outside the simulation still get the real functions.
"""

import _thread
import asyncio
import contextlib
import ctypes
import fcntl
import gc
import logging
import os
import queue
import shutil
import signal
import socket
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, tzinfo
from functools import partial
from types import ModuleType
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshfold_security import fork, key_tree
from meshfold_testing.machine import disk, threads
from meshfold_testing.machine.event_loop import EventLoop
from meshfold_testing.machine.hpke import seeded_wrap
from meshfold_testing.machine.own_packages import OWN_PACKAGES
from meshfold_testing.machine.scheduler import Process, SimulationEnded, Sleeper, current

__all__ = ("simulated_system",)

#: The id of every simulated process. It is the same for all, so that a test can call its nodes.
PROCESS_ID: Final = 4242
#: Modules that keep the real functions. Keys have to notice a real fork.
_UNCHANGED: Final = ("_io", "_thread", "_queue", "_signal", "posix", fork.__name__)
#: Packages whose global locks stay real, because they are held only for a moment,
#: also by threads outside the simulation.
_OWN_LOCKS: Final = {*sys.stdlib_module_names, *OWN_PACKAGES}
_REAL_STRFTIME: Final = time.strftime
_REAL_TIME_NS: Final = time.time_ns
_REAL_CLOCK_NS: Final = time.clock_gettime_ns
_REAL_ALL_TASKS: Final = asyncio.all_tasks


def _monotonic(process: Process) -> float:
    return process.scheduler.now_ns / 1e9


def _monotonic_ns(process: Process) -> int:
    return process.scheduler.now_ns


def _clock_ns(process: Process, clock: int) -> int:
    return process.machine.wall_ns() if clock == time.CLOCK_REALTIME else process.scheduler.now_ns


def _at_present(convert: Callable[[float], Any], process: Process, seconds: float | None = None) -> Any:
    return convert(process.machine.wall_ns() / 1e9 if seconds is None else seconds)


def _format_time(process: Process, form: str, when: Any = None) -> str:
    return _REAL_STRFTIME(form, time.localtime() if when is None else when)


def _sleep(process: Process, seconds: float) -> None:
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    if process.scheduler.is_ending:
        raise SimulationEnded
    Sleeper(process).sleep(seconds)


def _interrupt(process: Process, thread: int, number: int) -> None:
    """A node that runs in a thread ends its program this way when it has failed."""
    process.fail(f"it has sent itself {signal.Signals(number).name}, and ends")
    process.kill()


def _reentrant_lock(process: Process) -> Any:
    return vars(threading)["_PyRLock"]()


def _all_tasks(process: Process, loop: Any = None) -> set[asyncio.Task[Any]]:
    """asyncio would look at the tasks of all loops each time that one loop ends."""
    loop = loop or asyncio.get_running_loop()
    return set(loop.unfinished_tasks()) if isinstance(loop, EventLoop) else _REAL_ALL_TASKS(loop)


#: Each real function, and the one that takes the calling process and then the same arguments.
_FUNCTIONS: Final[dict[Any, Callable[..., Any]]] = {
    time.time: lambda process: process.machine.wall_ns() / 1e9,
    time.monotonic: _monotonic,
    time.monotonic_ns: _monotonic_ns,
    time.perf_counter: _monotonic,
    time.perf_counter_ns: _monotonic_ns,
    time.clock_gettime: lambda process, clock: _clock_ns(process, clock) / 1e9,
    time.gmtime: partial(_at_present, time.gmtime),
    time.localtime: partial(_at_present, time.localtime),
    time.ctime: partial(_at_present, time.ctime),
    time.strftime: _format_time,
    time.sleep: _sleep,
    os.urandom: lambda process, size: process.random.randbytes(size),
    key_tree.wrap: seeded_wrap,
    os.getpid: lambda process: PROCESS_ID,
    socket.gethostname: lambda process: process.machine.name,
    asyncio.new_event_loop: EventLoop,
    asyncio.all_tasks: _all_tasks,
    threading.RLock: _reentrant_lock,
    os.fsync: disk.sync_file,
    getattr(os, "fdatasync", os.fsync): disk.sync_file,
    os.write: partial(disk.write_file, os.write),
    os.pwrite: partial(disk.write_file, os.pwrite),
    open: disk.open_file,
    os.open: disk.open_descriptor,
    os.truncate: partial(disk.truncate_file, os.truncate),
    os.ftruncate: partial(disk.truncate_file, os.ftruncate),
    os.rename: partial(disk.rename_file, os.rename),
    os.replace: partial(disk.rename_file, os.replace),
    fcntl.flock: disk.lock_file,
    shutil.disk_usage: disk.disk_usage,
    sqlite3.connect: disk.connect_database,
    # Signals and logging belong to the real process, which runs the tests.
    signal.signal: lambda process, number, handler: signal.SIG_DFL,
    signal.pthread_kill: _interrupt,
    logging.basicConfig: lambda process, **options: None,
}


def _either(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        process = current.process
        if process is None:
            return real(*arguments, **options)
        return simulated(process, *arguments, **options)

    # Like a built-in function, it does not become a method when a class holds it.
    return staticmethod(call)


def _time_ns() -> int:
    process = current.process
    return _REAL_TIME_NS() if process is None else process.machine.wall_ns()


def _clock_gettime_ns(clock: int, /) -> int:
    process = current.process
    return _REAL_CLOCK_NS(clock) if process is None else _clock_ns(process, clock)


def _now(process: Process, kind: type[datetime], tz: tzinfo | None = None) -> datetime:
    return kind.fromtimestamp(process.machine.wall_ns() / 1e9, tz)


def _new_key(process: Process, kind: Any) -> Any:
    return kind.from_private_bytes(process.random.randbytes(32))


def _class_method(owner: type, name: str, simulated: Callable[..., Any]) -> tuple[type, str, Any]:
    real = vars(owner)[name]
    either = _either(lambda kind, *rest, **options: real.__get__(None, kind)(*rest, **options), simulated)
    return owner, name, classmethod(lambda kind, *rest, **options: either(kind, *rest, **options))


#: Each real thing that a module may hold, and what stands in for it.
_STAND_INS: Final[list[tuple[Any, Any]]] = [
    *((real, _either(real, simulated)) for real, simulated in _FUNCTIONS.items()),
    # Nodes read these clocks so often that `_either` would be too slow.
    (time.time_ns, staticmethod(_time_ns)),
    (time.clock_gettime_ns, staticmethod(_clock_gettime_ns)),
    (threading.Lock, threads.Lock),
    (vars(threading)["_allocate_lock"], threads.Lock),
    (queue.SimpleQueue, threads.SimpleQueue),
]
_METHODS: Final[list[tuple[type, str, Any]]] = [
    (threading.Thread, "start", threads.start_thread),
    (threading.Thread, "join", threads.join_thread),
    (ThreadPoolExecutor, "submit", threads.submit_to_pool),
    _class_method(datetime, "now", _now),
    _class_method(datetime, "utcnow", lambda process, kind: _now(process, kind, UTC).replace(tzinfo=None)),
    _class_method(Ed25519PrivateKey, "generate", _new_key),
    _class_method(X25519PrivateKey, "generate", _new_key),
]


class _Names:
    """The names in all modules that stand for one of the real things, as after `from time import sleep`."""

    def __init__(self) -> None:
        self._pairs = {id(either): pair for pair in _STAND_INS for either in pair}
        self._modules: dict[str, ModuleType] = {}
        self._seen: dict[str, object] = {}
        self._places: list[tuple[dict[str, Any], str, Any, Any]] = []

    def switch(self, *, simulated: bool) -> None:
        """Let them stand for the stand-ins, or for the real things again."""
        if sys.modules != self._modules:  # much faster than the loop
            self._modules = sys.modules.copy()
            for name, module in self._modules.items():
                if self._seen.get(name) is not module:
                    self._seen[name] = module
                    self._search(name, module)
        for names, name, real, stand_in in self._places:
            if names.get(name) is (real if simulated else stand_in):
                names[name] = stand_in if simulated else real

    def _search(self, module_name: str, module: object) -> None:
        if module_name in _UNCHANGED or module_name.startswith("meshfold_testing.machine"):
            return
        names: dict[str, Any] = getattr(module, "__dict__", {})
        for name, value in list(names.items()):
            if id(value) in self._pairs:
                real, stand_in = self._pairs[id(value)]
                self._places.append((names, name, real if value is stand_in else value, stand_in))
            elif type(value) is _thread.LockType and module_name.partition(".")[0] not in _OWN_LOCKS:
                self._places.append((names, name, value, threads.Lock.around(value)))


_NAMES: Final = _Names()


def _set_method(owner: type, name: str, method: Any) -> None:
    """`setattr` rejects classes that are written in C, such as `datetime`."""
    gc.get_referents(vars(owner))[0][name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))


@contextlib.contextmanager
def simulated_system() -> Generator[None]:
    """Give simulated code its own clocks, randomness, threads, event loops and disks during the block."""
    with contextlib.ExitStack() as undo:
        undo.callback(_NAMES.switch, simulated=False)
        _NAMES.switch(simulated=True)
        for owner, name, method in _METHODS:
            undo.callback(_set_method, owner, name, vars(owner)[name])
            _set_method(owner, name, method)
        for name in ("stdout", "stderr"):
            undo.callback(setattr, sys, name, getattr(sys, name))
            setattr(sys, name, _Stream(name, getattr(sys, name)))
        yield


class _Stream:
    """`sys.stdout` or `sys.stderr` of the calling process."""

    def __init__(self, name: str, real: Any) -> None:
        self._name = name
        self._real = real

    def __getattr__(self, attribute: str) -> Any:
        process = current.process
        stream = self._real if process is None else process.streams.get(self._name, self._real)
        return getattr(stream, attribute)

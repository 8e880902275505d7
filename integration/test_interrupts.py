"""Signals and second starts: processes stop cleanly and leave no partial state or other processes behind."""

import contextlib
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from integration.machines import RUN_S, Machine, survivors, wait_for
from meshfold_ops.demo.stale_state import remove_stale

pytestmark = pytest.mark.slow


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    """A machine without a mesh. Its temporary files are in its own folder."""
    (tmp_path / "tmp").mkdir()
    made = Machine(tmp_path / "machine", environ={"TMPDIR": str(tmp_path / "tmp")})
    yield made
    made.stop()


def descendants(process: subprocess.Popen[str]) -> list[psutil.Process]:
    """Return its running child processes, with their children."""
    try:
        return psutil.Process(process.pid).children(recursive=True)
    except psutil.NoSuchProcess:
        return []


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "signals",
    [
        (signal.SIGINT, signal.SIGINT),
        (signal.SIGTERM,),
        (signal.SIGTERM, signal.SIGINT),
        # A terminal that is closed sends this signal.
        (signal.SIGHUP,),
    ],
)
def test_a_second_signal_while_it_drains_changes_nothing(machine: Machine, signals: tuple[int, ...]) -> None:
    up = machine.start_meshfold("up", "--json")
    machine.wait_for_demo()
    children = descendants(up)
    assert len(children) >= 4
    for number in signals:
        up.send_signal(number)
    out, _ = up.communicate(timeout=RUN_S)
    assert up.returncode == 0, machine.logs()
    assert json.loads(out)["unexplained"] == 0
    assert survivors(children) == []
    assert "Traceback" not in machine.logs()
    assert list((machine.folder.parent / "tmp").iterdir()) == [], "temporary state was left behind"


def test_a_node_that_is_told_to_stop_while_it_starts_leaves_no_partial_state(machine: Machine) -> None:
    machine.ask("init", "--state-dir", "mesh", "--key-file", "k", "--nats", "nats://127.0.0.1:1")
    for _ in range(3):
        run = machine.start_meshfold("node", "run", "--state-dir", "mesh")
        run.send_signal(signal.SIGTERM)
        run.communicate(timeout=RUN_S)
    # Nothing is damaged: the folder still contains the mesh.
    answer = machine.meshfold("status", "--context", "mesh/context.json")
    assert answer.returncode == 1, answer.stderr
    assert "127.0.0.1:1" in answer.stderr


def test_process_1_of_the_image_obeys_a_sigterm_that_arrives_before_python_starts(machine: Machine) -> None:
    as_process_1 = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
    if shutil.which("unshare") is None or machine.run(*as_process_1, "true").returncode != 0:
        pytest.skip("process namespaces are not available")
    dockerfile = (Path(__file__).parents[1] / "Dockerfile").read_text()
    *wrapper, _ = json.loads(dockerfile.partition("\nENTRYPOINT ")[2].splitlines()[0])
    signalled = ("bash", "-c", 'kill -TERM $$; exec "$@"', "-")
    done = machine.run(*as_process_1, *wrapper, *signalled, sys.executable, "-m", "meshfold", "--version")
    assert done.returncode == 128 + signal.SIGTERM


def test_state_that_a_killed_up_left_is_swept_by_the_next_one_and_what_runs_is_not(
    machine: Machine, tmp_path: Path
) -> None:
    up = machine.start_meshfold("up", "--json")
    machine.wait_for_demo()
    (state,) = (tmp_path / "tmp").glob("meshfold-*")
    later_s = (state / "lock").stat().st_mtime + 120
    assert remove_stale(tmp_path / "tmp", now_s=later_s) == [], "it runs: its lock is held"
    children = descendants(up)
    up.kill()
    up.communicate()
    assert survivors(children) == []
    assert remove_stale(tmp_path / "tmp", now_s=later_s - 119) == [], "too young: its owner may be starting"
    assert remove_stale(tmp_path / "tmp", now_s=later_s) == [state]
    assert not state.exists()
    # A command reports that no mesh is running, and does not wait for the dead one.
    assert machine.meshfold("status").returncode == 2


def test_another_file_or_link_of_that_name_is_never_swept(tmp_path: Path) -> None:
    (tmp_path / "meshfold-file").write_text("x")
    (tmp_path / "meshfold-plain").mkdir()
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "lock").write_text("")
    (tmp_path / "meshfold-link").symlink_to(tmp_path / "kept")
    assert remove_stale(tmp_path, now_s=2**40) == []
    assert len(list(tmp_path.iterdir())) == 4


def test_on_a_terminal_the_view_is_drawn_and_ctrl_c_ends_it(machine: Machine) -> None:
    """Runs in a real terminal, which sends Ctrl-C to the whole process group."""
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(machine.folder)
        os.environ.update(machine._environment(), COLUMNS="150", LINES="50", TERM="xterm")
        os.execv(sys.executable, [sys.executable, "-m", "meshfold", "up"])
    screen = bytearray()

    def drawn() -> bool:
        screen.extend(os.read(terminal, 65_536))
        text = screen.decode(errors="replace")
        return all(
            word in text for word in ("edge/host/cpu", "p99 ms", "leader", "term 2", "denied", "latest")
        )

    try:
        wait_for(drawn, lambda: screen.decode(errors="replace")[-2000:])
    finally:
        os.write(terminal, b"\x03")
        # The terminal closes when its last process ends.
        with contextlib.suppress(OSError):
            while chunk := os.read(terminal, 65_536):
                screen.extend(chunk)
        os.close(terminal)
        _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 0, screen.decode(errors="replace")[-2000:]
    text = re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", screen.decode(errors="replace"))
    assert "0 unexplained" in text
    assert "Traceback" not in text

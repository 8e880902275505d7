"""What happens around a node's process: forks, moved folders, users without a home,
a server that comes later.
"""

import asyncio
import os
import pwd
import signal
import socket
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.node_parts import handler_of, parts_of
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, TransportClosed, WiringError
from meshfold.mesh import Node
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh.member.config.nats_login import nats_context_exists
from meshfold_mesh.member.context import Context, contexts_dir
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.node.run_node import FORWARDED_S
from meshfold_mesh.presence import credentials
from meshfold_mesh.protocol.credentials import KEYS, FetchKeys
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_security import Identity

pytestmark = pytest.mark.slow

WAIT_S = 30.0
NUMBER = route("worker", "test", "n", schema=Schema.int())


def in_child(work: Callable[[], None]) -> int:
    """Fork, do it in the child, and return the child's exit code:
    3 for a `WiringError` that names the fork.
    """
    child = os.fork()
    if not child:
        code = 1
        try:
            work()
            code = 0
        except WiringError as error:
            code = 3 if "fork" in str(error) else 1
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.real_server("real processes")
def test_a_node_in_a_forked_child_raises_an_error_and_the_parent_goes_on(mesh: LocalMesh) -> None:
    with mesh.node("hub"), mesh.node("worker") as worker, mesh.node("reader") as reader:
        bridge = worker.bridge.share(NUMBER)
        bridge.ready().result(WAIT_S)
        worker.bridge.graph.publish(NUMBER, 1)
        uses: list[Callable[[], object]] = [
            lambda: worker.bridge.graph.publish(NUMBER, 2),
            lambda: worker.bridge.graph.publish_many(NUMBER, [2, 3]),
            lambda: worker.bridge.graph.observe(NUMBER, print),
            lambda: worker.bridge.share(NUMBER),
            lambda: worker.bridge.read(NUMBER),
            lambda: worker.admin.query_all(REPORT, ReportQuery()),
            lambda: bridge.ready(),
            lambda: bridge.close(),
        ]
        assert [in_child(lambda: (use(), None)[1]) for use in uses] == [3] * len(uses)  # noqa: B023 - called at once
        assert in_child(lambda: worker.__exit__(None, None, None)) == 0, (
            "leaving the block does nothing there"
        )
        reader.bridge.read(NUMBER).ready().result(WAIT_S)
        stream = reader.bridge.graph.stream(NUMBER).blocking(WAIT_S)
        worker.bridge.graph.publish(NUMBER, 4)
        assert [next(stream).value, next(stream).value] == [1, 4]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.real_server("real processes")
def test_a_child_that_lives_on_does_not_keep_its_parents_node_from_starting_again(mesh: LocalMesh) -> None:
    with mesh.node("hub"):
        read, write = os.pipe()
        with mesh.node("worker"):
            child = os.fork()
            if not child:
                os.close(write)
                os.read(read, 1)
                os._exit(0)
        os.close(read)
        with mesh.node("worker") as again:
            assert again.admin.query(REPORT, ReportQuery(), node="hub").result(WAIT_S).name == "hub"
        os.close(write)
        os.waitpid(child, 0)


@pytest.mark.real_server("real processes")
async def test_the_folder_of_a_joined_node_and_that_of_a_mesh_can_be_moved(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    assert mesh.context is not None and mesh.context.authority_dir is not None
    authority = AuthorityFolder.open(mesh.context.authority_dir)
    token = Invites(authority).make(
        mesh="local",
        name="guest",
        roles=("node",),
        capabilities=(),
        url=mesh.context.url,
        expires_ms=time.time_ns() // 1_000_000 + 3_600_000,
    )
    async with mesh.node("hub"):
        folder = (await join(token.encode(), tmp_path / "guest")).path
        moved = folder.rename(tmp_path / "moved")
        async with Node.open(state_dir=moved) as guest:
            assert guest.name == "guest"
        assert not folder.exists()
        other = tmp_path / "mounted elsewhere"
        other.symlink_to(mesh.state_dir)
        context = Context.load(other / "context.json")
        assert (context.state_dir, context.authority_dir) == (mesh.state_dir, authority.path)
    text = (mesh.state_dir / "context.json").read_text() + (moved / "context.json").read_text()
    assert str(tmp_path) not in text


def test_a_user_without_a_home_runs_a_mesh_and_names_its_context(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME", "MESHFOLD_CONTEXTS"):
        monkeypatch.delenv(name, raising=False)

    def unknown(uid: int) -> pwd.struct_passwd:
        raise KeyError(uid)

    monkeypatch.setattr(pwd, "getpwuid", unknown)
    assert contexts_dir() is None and Context.running() == []
    assert not nats_context_exists("local", {})
    with pytest.raises(ConfigError, match="no running mesh"):
        Context.load()
    with LocalMesh(tmp_path / "state") as mesh, mesh.node("hub") as hub:
        assert hub.name == "hub"


@pytest.mark.real_server("real processes")
async def test_a_voter_waits_for_its_server_and_a_new_node_as_long_as_it_is_told(mesh: LocalMesh) -> None:
    assert mesh.server is not None and mesh.context is not None
    # Known here before the server is gone.
    async with mesh.node("hub"):
        pass
    port = mesh.server.port
    mesh.server.stop()
    with pytest.raises(TransportClosed):
        await mesh.node("edge").__aenter__()
    with pytest.raises(TransportClosed):
        await Node.open("hub", context=mesh.context.path, wait=0.01).__aenter__()
    hub = mesh.node("hub")
    edge = Node.open("edge", context=mesh.context.path, wait=WAIT_S)
    starting = asyncio.gather(hub.__aenter__(), edge.__aenter__())
    done, _ = await asyncio.wait({starting}, timeout=0.5)
    assert not done
    assert await asyncio.to_thread(mesh.restart_server) == port
    await asyncio.wait_for(starting, WAIT_S)
    await edge.__aexit__(None, None, None)
    await hub.__aexit__(None, None, None)


@pytest.mark.real_server("real processes")
async def test_node_run_of_a_new_node_waits_for_its_server_as_long_as_it_is_told(mesh: LocalMesh) -> None:
    assert mesh.server is not None and mesh.context is not None
    async with mesh.node("hub"):
        pass
    mesh.server.stop()
    run = (
        sys.executable,
        "-m",
        "meshfold",
        "node",
        "run",
        "--state-dir",
        str(mesh.state_dir),
        "--name",
        "edge",
    )

    async def started(*more: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*run, *more, stderr=asyncio.subprocess.PIPE)

    async def says(process: asyncio.subprocess.Process, text: str) -> None:
        assert process.stderr is not None
        async with asyncio.timeout(WAIT_S):
            while text not in (line := (await process.stderr.readline()).decode()):
                assert line, f"it ended without saying {text!r}"

    process = await started("--wait", "0.1")
    await says(process, "cannot connect")
    assert await process.wait() != 0
    # One that waits can be told to end.
    process = await started()
    await says(process, "waits for its server")
    process.terminate()
    await says(process, "stopped")
    assert await process.wait() == 0
    process = await started("--wait", "60")
    await says(process, "waits for its server")
    await asyncio.to_thread(mesh.restart_server)
    async with mesh.node("hub"):
        await says(process, "edge runs in mesh")
        process.terminate()
        await process.communicate()


async def test_a_node_waits_longer_for_a_voter_that_is_slower_than_its_first_question_allows(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "KEYS_ASK_S", 0.05)
    async with mesh.node("hub") as hub:
        answer = handler_of(hub, KEYS.name)
        asked = 0

        async def slowly(sender: Identity, request: FetchKeys) -> Any:
            nonlocal asked
            asked += 1
            # The work of a busy voter: longer than the first questions wait.
            await asyncio.sleep(10 * credentials.KEYS_ASK_S)
            return await answer(sender, request)

        parts_of(hub).responder.serve(KEYS, slowly)
        async with mesh.node("edge") as edge:
            assert parts_of(edge).presence.heartbeats.running
        assert 1 < asked < 10


@pytest.mark.real_server("real processes")
def test_health_is_served_for_all_nodes_of_a_program_until_the_last_one_ends(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"127.0.0.1:{ServerProcess.free_port()}"
    monkeypatch.setenv("MESHFOLD_HEALTH_LISTEN", address)

    def page(path: str) -> str:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=WAIT_S) as answer:
            return str(answer.read().decode())

    with mesh.node("hub"):
        with mesh.node("worker"):
            assert {'node="hub"', 'node="worker"'} <= set(page("/metrics").replace(",", "{").split("{"))
            assert "startup: ok" in page("/healthz/startup")
        metrics = page("/metrics")
        assert 'node="hub"' in metrics and 'node="worker"' not in metrics.replace('member="worker"', "")
    with pytest.raises(OSError, match="refused"):
        page("/livez")


HANGING_APP = """
import asyncio

async def app(node, stop):
    print("running", flush=True)
    await asyncio.Event().wait()
"""


@pytest.mark.real_server("real processes")
async def test_node_run_asks_systemd_for_its_shutdown_timeout_and_a_second_ctrl_c_ends_the_wait(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    (tmp_path / "hanging.py").write_text(HANGING_APP)
    run = (
        "-m",
        "meshfold",
        "node",
        "run",
        f"--state-dir={mesh.state_dir}",
        "--name=hub",
        "--app=hanging:app",
    )
    name = f"meshfold-{os.getpid()}"
    environment = {**os.environ, "NOTIFY_SOCKET": f"@{name}", "MESHFOLD_SHUTDOWN_TIMEOUT": "1h"}
    pipe = asyncio.subprocess.PIPE
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(WAIT_S)
        process = await asyncio.create_subprocess_exec(
            sys.executable, *run, cwd=tmp_path, env=environment, stdout=pipe, stderr=pipe
        )
        try:
            assert process.stdout is not None and process.stderr is not None
            await process.stdout.readuntil(b"running\n")
            process.terminate()
            while systemd.recv(1024) != b"EXTEND_TIMEOUT_USEC=3630000000":
                pass
            await asyncio.sleep(2 * FORWARDED_S)
            process.send_signal(signal.SIGINT)
            assert b"is cut off: the app" in await process.stderr.read()
            assert await process.wait() == 0
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

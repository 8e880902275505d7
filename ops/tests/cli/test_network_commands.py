"""`meshfold network` and `meshfold pack`, with the files of the manual."""

import json
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from actors.tests.reflow_exports import KILN
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.cli.app import run
from ops.tests.support.packing import network_source

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[3] / "docs/guide/network-files.md"
HEAD = 'format = "meshfold-network/1"\nname = "desk"\n'
Command = Callable[..., str]


@pytest.fixture
def meshfold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Runs a command in this process and in an empty folder. Returns stdout, or stderr if that is empty."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHFOLD_PACKS_DIR", "packs")
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)

    def command(line: str, code: int = 0) -> str:
        monkeypatch.setattr(sys, "argv", ["meshfold", *line.split()])
        with pytest.raises(SystemExit) as ended:
            run()
        out, err = capsys.readouterr()
        assert ended.value.code == code, out + err
        return out or err

    return command


def from_guide(heading: str) -> str:
    """Save the first network after a heading of the guide, and return the text from there on."""
    text = GUIDE.read_text().split(f"# {heading}\n")[1]
    Path("kiln.toml").write_text(re.findall(r"```toml\n(.*?)```", text, re.DOTALL)[0])
    return text


@contextmanager
def running(line: str) -> Iterator[Any]:
    command = [sys.executable, "-m", "meshfold", *line.split()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            said = []
            for text in process.stderr or ():
                said.append(text)
                if text.endswith(" started\n"):
                    break
            assert said[-1].endswith(" started\n"), said
            yield process
        finally:
            process.kill()


@pytest.mark.covers("R32")
def test_the_file_of_the_guide_runs_and_is_drawn_as_shown(meshfold: Command) -> None:
    page = from_guide("Network files")
    for line in ("network check kiln.toml", "network run kiln.toml --once"):
        assert f"$ meshfold {line}\n{meshfold(line)}$" in page
    assert f"```mermaid\n{meshfold('network show kiln.toml --as mermaid')}```" in page
    assert json.loads(meshfold("network run kiln.toml --once --store kiln.db --json"))["value"] == 910.0
    assert "alarm" not in meshfold("network run kiln.toml --once --store kiln.db")


@pytest.mark.covers("R35")
def test_check_lists_every_error_once(meshfold: Command) -> None:
    links = [("a.out", "b.in"), ("b.out", "a.in"), ("typo.out", "a.in"), ("bytes.out", "root.in")]
    uses = {"a": "pass", "b": "pass", "typo": "pas", "bytes": "from_stream", "root": "sqrt"}
    text = "".join(f'actors.{name}.use = "{use}"\n' for name, use in uses.items())
    text += "".join(f'[[connections]]\nsource = "{source}"\nsink = "{sink}"\n' for source, sink in links)
    Path("desk.toml").write_text(HEAD + text)
    typo, cycle, types = json.loads(meshfold("network check desk.toml --json", 1))["errors"]
    assert "did you mean pass" in typo and "cycle b -> a -> b" in cycle and "has the type bytes" in types


@pytest.mark.covers("R32")
def test_a_file_has_only_the_effects_of_the_command(meshfold: Command) -> None:
    text = (
        'actors.w = { use = "write_file", config.path = "out/x", types.in = "str" }\n'
        'initial = [{ port = "w.in", value = "a" }]'
    )
    Path("desk.toml").write_text(HEAD + text)
    assert "needs --allow-files" in meshfold("network check desk.toml")
    assert "--allow-files" in meshfold("network run desk.toml --once", 2)
    meshfold("network run desk.toml --once --allow-files out")
    assert Path("out/x").read_text() == "a"


@pytest.mark.covers("R35")
def test_watch_shows_queues_and_failures_of_own_actors(meshfold: Command) -> None:
    Path("desk_actors.py").write_text(
        "from meshfold.actors import actor\n@actor\ndef ratio(a: int, b: int) -> float:\n    return a / b\n"
    )
    initial = "".join(f'[[initial]]\nport = "r.{port}"\nvalue = 0\n' for port in "aaab")
    Path("desk.toml").write_text(f'{HEAD}actors.r.use = "ratio"\n{initial}')
    line = "network run desk.toml --actors desk_actors.py --once --watch"
    (row,) = json.loads(meshfold(f"{line} --json", 1).splitlines()[-1])["actors"]
    assert (row["actor"], row["received"], row["queued"], row["failed"]) == ("desk/r", 4, 2, 1)
    assert re.search(r"desk/r .* 4 +2 +1", meshfold(line, 1))


@pytest.mark.covers("R32")
def test_an_imported_graph_runs(meshfold: Command) -> None:
    Path("graph.json").write_text(KILN)
    assert "is now delay" in meshfold("network import graph.json kiln.toml")
    assert "exists" in meshfold("network import graph.json kiln.toml", 2)
    assert "fahrenheit 113.9\n" in meshfold("network run kiln.toml --once")


@pytest.mark.covers("R43")
def test_an_unsigned_pack_is_in_the_audit_log(meshfold: Command) -> None:
    network_source(Path("units"))
    meshfold("pack build units --out u")
    assert "not trusted\nscale(factor=2.0): x float -> out float" in meshfold("pack show u")
    assert "packs.trust" in meshfold("pack load u", 2)
    meshfold("pack load u --unsigned")
    assert "pack_load units@2.0.0: unsigned" in meshfold("node audit --file packs/audit.log")
    assert meshfold("pack ls").splitlines()[0].split() == ["units@2.0.0", "unsigned", "scale"]
    Path("packs/units@2.0.0/pack.mfpack").write_bytes(b"")
    assert "damaged" in meshfold("pack ls", 1)
    meshfold("pack rm units@2.0.0")
    assert json.loads(meshfold("pack ls --json"))["packs"] == []


def test_commands_answer_in_json(meshfold: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    def document(line: str) -> Any:
        return json.loads(meshfold(f"{line} --json"))

    network_source(Path("units"))
    key = document("pack key k")["key"]
    assert document("pack key k") == {"key": key, "created": False}
    monkeypatch.setenv("MESHFOLD_PACKS_TRUST", key)
    assert document("pack build units --key k --out u")["signers"] == [key]
    assert document("pack show u")["trusted"] and document("pack load u")["trusted"]
    assert document("pack rm units@2.0.0") == {"removed": "units@2.0.0"}
    assert document("network show units/scale.toml --as mermaid")["diagram"].startswith("flowchart")
    Path("graph.json").write_text('{"processes": {"a": {"component": "tpl_split"}}}')
    assert document("network import graph.json a.toml")["changes"] == ["a: tpl_split is now split()"]


@pytest.mark.covers("R18")
def test_sigterm_drains_a_network_file(meshfold: Command) -> None:
    Path("desk.toml").write_text(
        HEAD + 'actors.c.use = "collect"\nexposed.rest = "c.out"\ninitial = [{ port = "c.in", value = 1 }]'
    )
    with running("network run desk.toml") as process:
        process.terminate()
        assert (process.stdout.read(), process.wait()) == ("rest [1]\n", 0)


CRASHING = """
import ctypes, resource
from meshfold.actors import actor

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

@actor
def peek(address: int) -> bytes:
    return ctypes.string_at(address)
"""


def test_an_actor_that_crashes_the_process_is_named(tmp_path: Path) -> None:
    (tmp_path / "crashing.py").write_text(CRASHING)
    (tmp_path / "desk.toml").write_text(
        HEAD + 'actors.p = { use = "peek", run = "thread" }\ninitial = [{ port = "p.address", value = 0 }]'
    )
    command = [
        sys.executable,
        "-m",
        "meshfold",
        "network",
        "run",
        "desk.toml",
        "--actors=crashing.py",
        "--once",
    ]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == -signal.SIGSEGV, ended.stderr
    assert 'crashing.py", line 9 in peek' in ended.stderr


@pytest.mark.covers("R45")
def test_the_network_of_the_guide_runs_on_two_nodes_and_is_watched(
    meshfold: Command, mesh: LocalMesh
) -> None:
    from_guide("Run it on several nodes")
    with mesh.node("hub"):
        assert "OWN" in meshfold("network run kiln.toml --node gateway", 3)
        meshfold("grant issue gateway kiln/clock/> --action OWN")
        with (
            running("network run kiln.toml --node gateway") as gateway,
            running("network run kiln.toml --node office") as office,
        ):
            assert [office.stdout.readline() for _ in range(3)] == ["count 1\n", "count 2\n", "count 3\n"]
            rows = json.loads(meshfold("network watch kiln --json"))["actors"]
            assert {(row["actor"], row["node"], row["received"] > 0) for row in rows} == {
                ("kiln/clock", "gateway", False),
                ("kiln/count", "office", True),
            }
            assert re.search("kiln/count +office", meshfold("network watch --every 1ms"))
            for process in (office, gateway):
                process.terminate()
                assert process.wait() == 0, process.stderr.read()


COUNTING = """
from dataclasses import dataclass
from meshfold.actors import Actor, In, Out

class Check(Actor):
    number, out = In(int), Out(int)

    @dataclass
    class State:
        seen: int = 0

    def run(self, tick):
        tick.state.seen += 1
        tick.done(out=tick.state.seen if tick[self.number] == tick.state.seen else -1)
"""


@pytest.mark.covers("R45")
def test_a_node_that_is_killed_loses_and_repeats_nothing(meshfold: Command, mesh: LocalMesh) -> None:
    Path("counting.py").write_text(COUNTING)
    Path("desk.toml").write_text(f"""{HEAD}
        exposed = {{ out = "last.out", checked = "check.out" }}
        actors.clock = {{ use = "interval", config.every = 0.005, on = "ends" }}
        actors.first = {{ use = "compute", config.expression = "value.count", on = "ends" }}
        actors.check = {{ use = "Check", run = "thread", on = "middle" }}
        actors.last = {{ use = "pass", on = "ends" }}
        connections = [
          {{ source = "clock.out", sink = "first.in" }},
          {{ source = "first.out", sink = "check.number" }},
          {{ source = "check.out", sink = "last.in" }},
        ]""")
    line = "network run desk.toml --actors counting.py --node"
    with mesh.node("hub"):
        with mesh.node("ends"), mesh.node("middle"):
            pass
        meshfold("grant issue ends desk/first/out --action OWN")
        meshfold("grant issue middle desk/check/out --action OWN")
        with running(f"{line} ends") as ends:
            seen = 0
            for life in range(3):
                with running(f"{line} middle") as middle:
                    until = int(middle.stdout.readline().split()[1]) + 200
                    while seen < until:
                        seen += 1
                        assert (
                            next(text for text in ends.stdout if text.startswith("out")) == f"out {seen}\n"
                        ), f"life {life}"
                    if life == 1:
                        middle.terminate()
                        assert middle.wait() == 0, middle.stderr.read()

"""What a user can do while `meshfold up` runs. The tests share one mesh, because its start is expensive."""

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from integration.health_pages import address_in, ask
from integration.machines import RUN_S
from integration.up_process import Up, wait_until
from mesh.tests.support.otlp_sink import OtlpSink, Seen

pytestmark = pytest.mark.slow

MESHFOLD = (sys.executable, "-m", "meshfold")


def open_feed(link: str) -> Any:
    """Log in with a link, and return the feed of the mesh after it has named the node `edge`."""
    base, token = link.split("#/login/")
    fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    with fetch(
        urllib.request.Request(f"{base}api/login", b"", {"authorization": f"Bearer {token}"})
    ) as answer:
        headers = {"authorization": f"Bearer {json.load(answer)['key']}"}
    wanted = json.dumps({"stream": "test", "feeds": {"1": ["mesh", ""]}}).encode()
    feed = fetch(urllib.request.Request(f"{base}api/stream", wanted, headers))
    assert any(b"status/edge" in line for line in feed)
    return feed


def console_link(mesh: Up) -> str:
    return str(wait_until(lambda: re.search(r"console: (\S+)\n", mesh.errors()), "the link")[1])


@pytest.fixture(scope="module")
def sink() -> Iterator[OtlpSink]:
    with OtlpSink() as running:
        yield running


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("up")


@pytest.fixture(scope="module")
def mesh(folder: Path, sink: OtlpSink) -> Iterator[Up]:
    """A running mesh. At the end, Ctrl-C must stop it while a page and a command wait for events."""
    options = (
        "--state-dir",
        str(folder / "state"),
        "--otlp",
        sink.url,
        "--health-listen",
        "127.0.0.1:0",
        "--ui",
    )
    process = Up(folder, *options)
    try:
        wait_until(process.is_ready, "a running mesh")
        yield process
        with (
            open_feed(console_link(process)),
            subprocess.Popen(
                [*MESHFOLD, "route", "watch", "edge/host/memory"],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=process.environment,
                text=True,
            ) as waiting,
        ):
            assert waiting.stdout is not None
            assert waiting.stdout.readline()
            process.children()
            process.ctrl_c()
            code, _ = process.finish()
            _, said = waiting.communicate(timeout=RUN_S)
        assert code == 0 and "Traceback" not in process.errors(), process.errors()
        assert process.leftovers() == []
        assert waiting.returncode == 1 and "has stopped" in said
    finally:
        process.stop()


def document_of(mesh: Up, *arguments: str) -> Any:
    answer = mesh.command(*arguments, "--json")
    assert answer.returncode == 0, answer.stderr
    return json.loads(answer.stdout)


def test_a_second_terminal_finds_the_running_mesh(mesh: Up) -> None:
    status = document_of(mesh, "status")
    assert {"edge", "hub"} <= {node["name"] for node in status["nodes"]}
    (control,) = (group for group in status["groups"] if group["group"] == "control")
    assert control["leader"] == "hub" and control["term"] >= 1
    led = document_of(mesh, "control", "leader", "control")
    assert (led["leader"], led["term"]) == ("hub", control["term"])
    assert document_of(mesh, "status", "--flow")["unexplained"] == 0

    def row_with_rate() -> dict[str, Any] | None:
        top = document_of(mesh, "route", "top", "--every", "500ms")
        row = {(row["route"], row["reader"]): row for row in top["routes"]}["edge/host/cpu", "hub"]
        return row if row["rate_hz"] > 0 else None

    # On a busy machine, half a second may pass without an event.
    assert {"credit", "lag", "dropped", "pending"} <= set(wait_until(row_with_rate, "a rate"))
    assert "hub" in {
        span["service"] for span in document_of(mesh, "why", "--spans", "hub/host/pressure")["spans"]
    }
    watched = mesh.command("route", "watch", "edge/host/memory", "--count", "3", "--json")
    assert watched.returncode == 0, watched.stderr


def test_the_signals_of_a_terminal_do_not_reach_its_children(mesh: Up) -> None:
    """`up` stops them in order."""
    children = mesh.children()
    assert len(children) >= 4
    assert os.getpgid(mesh.process.pid) not in {os.getpgid(child.pid) for child in children}


@pytest.mark.usefixtures("mesh")
def test_the_traces_of_every_node_reach_the_given_receiver(sink: OtlpSink) -> None:
    def posted(service: str, **fields: str) -> Seen:
        def newest() -> Seen | None:
            spans = (span for span in sink.spans[::-1] if span.service == service)
            return next((span for span in spans if fields.items() <= vars(span).items()), None)

        return wait_until(newest, f"a span of {service} with {fields}")

    assert posted("outsider", name="deny META_READ").error == "grant_denied"
    arrived = posted("hub", name="process edge/host/cpu")
    sent = posted("edge", span=arrived.parent)
    assert (sent.name, sent.trace) == ("publish edge/host/cpu", arrived.trace)


def test_one_address_has_the_health_and_the_metrics_of_every_node(mesh: Up) -> None:
    address = wait_until(lambda: address_in(mesh.errors()), "the address of health")
    wait_until(lambda: ask(address, "/readyz")[0] == 200, "readiness")
    wait_until(lambda: 'route="hub/host/pressure"' in ask(address, "/metrics")[1], "the derived route")
    _, metrics = ask(address, "/metrics")
    for node in ("edge", "hub"):
        assert f'meshfold_broker_connected{{node="{node}"}} 1.0' in metrics


def test_a_second_console_stops_with_a_page_open(mesh: Up) -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [*MESHFOLD, "ui", "--json"], env=mesh.environment, stdout=pipe, stderr=pipe, text=True
    ) as ui:
        try:
            assert ui.stdout is not None
            feed = open_feed(json.loads(ui.stdout.readline())["url"])
        finally:
            ui.terminate()
        with feed:
            assert "Traceback" not in ui.communicate()[1] and ui.returncode == 0


def test_a_second_mesh_in_the_same_folder_is_rejected_and_the_first_continues(mesh: Up, folder: Path) -> None:
    second = mesh.command("up", "--state-dir", str(folder / "state"), "--for", "1s")
    assert second.returncode == 2
    assert "is in use by another mesh" in second.stderr
    assert len(second.stderr.strip().splitlines()) == 1
    assert mesh.command("route", "watch", "edge/host/cpu", "--count", "2").returncode == 0


def test_a_leader_that_is_told_to_step_down_is_followed_by_a_higher_token(mesh: Up) -> None:
    def token() -> int:
        answer = mesh.command("control", "leader", "pressure", "--json")
        return int(json.loads(answer.stdout)["term"]) if answer.returncode == 0 else 0

    before = wait_until(token, "a leader of the derived route")
    done = mesh.command("control", "leader", "pressure", "--step-down", "--json")
    assert done.returncode in (0, 1), done.stderr
    refused = mesh.command("control", "leader", "control", "--step-down")
    assert refused.returncode == 2
    assert "one voter" in refused.stderr
    wait_until(lambda: token() > before, "a later leadership")

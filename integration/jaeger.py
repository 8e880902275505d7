"""Starts a real Jaeger 2 for a test, on free ports, and reads traces from its query API.

The binary is the one in `MESHFOLD_TEST_JAEGER`, `jaeger` on the PATH, or the one that `tools/build_jaeger.sh`
has cached. If there is none, the test is skipped, and fails if `CI` is set. The message names the command
that builds Jaeger.
"""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest

HERE = Path(__file__).parent
BUILD = HERE.parent / "tools/build_jaeger.sh"
#: Timeout for a start or an answer. No test depends on its speed.
WAIT_S = 60.0
#: How often to try to start Jaeger. Another process may take a free port before Jaeger does.
STARTS_MAX = 3


def find_jaeger() -> Path:
    """Return the path of the binary. If there is none, skip the test, or fail it if `CI` is set."""
    named = os.environ.get("MESHFOLD_TEST_JAEGER") or shutil.which("jaeger")
    if named:
        return Path(named)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "meshfold"
    built = sorted(cache.glob("jaeger-*"), key=lambda path: path.stat().st_mtime)
    if built:
        return built[-1]
    missing = pytest.fail if os.environ.get("CI") else pytest.skip
    missing(f"Jaeger was not found: build it with {BUILD}")


def _free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


@dataclass(frozen=True)
class JaegerSpan:
    """A span from the query API. `parents` and `links` contain (trace id, span id)."""

    service: str
    instance: str
    name: str
    trace: str
    span: str
    parents: tuple[tuple[str, str], ...]
    links: tuple[tuple[str, str], ...]
    tags: dict[str, Any]
    start_us: int
    #: what Jaeger finds wrong with the span or its trace
    warnings: tuple[str, ...]


class JaegerServer:
    """A context manager that runs Jaeger.

    Nodes send spans to `otlp_url`, and `query_url` is the address of the query API.
    """

    def __init__(self, folder: Path) -> None:
        self._binary = find_jaeger()
        self._log = folder / "jaeger.log"
        self._process: subprocess.Popen[bytes] | None = None
        self.otlp_url = self.grpc_url = self.query_url = ""

    def __enter__(self) -> Self:
        for _ in range(STARTS_MAX):
            self._start()
            try:
                self.wait(lambda: "Everything is ready" in self._log.read_text(), "Jaeger's start")
                return self
            except ChildProcessError:
                self._stop()
        raise AssertionError(f"Jaeger does not start: {self._log.read_text()[-2000:]}")

    def _start(self) -> None:
        query, otlp_http, otlp_grpc, query_grpc = (f"127.0.0.1:{port}" for port in _free_ports(4))
        self.query_url = f"http://{query}"
        self.otlp_url = f"http://{otlp_http}"
        self.grpc_url = f"http://{otlp_grpc}"
        config = {
            "receivers": {
                "otlp": {"protocols": {"http": {"endpoint": otlp_http}, "grpc": {"endpoint": otlp_grpc}}}
            },
            "exporters": {"jaeger_storage_exporter": {"trace_storage": "traces"}},
            "extensions": {
                # The backend `memory` of Jaeger 2.12 finds nothing for `error=true`.
                "jaeger_storage": {"backends": {"traces": {"badger": {"ephemeral": True}}}},
                "jaeger_query": {
                    "storage": {"traces": "traces"},
                    "http": {"endpoint": query},
                    "grpc": {"endpoint": query_grpc},
                },
            },
            "service": {
                "extensions": ["jaeger_storage", "jaeger_query"],
                "pipelines": {"traces": {"receivers": ["otlp"], "exporters": ["jaeger_storage_exporter"]}},
                # Otherwise Jaeger serves its own metrics on a fixed port.
                "telemetry": {"metrics": {"level": "none"}},
            },
        }
        with self._log.open("wb") as log:
            command = [str(self._binary), f"--config=yaml:{json.dumps(config)}"]
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    def wait(self, condition: Callable[[], Any], what: str) -> Any:
        """Wait until `condition` returns a true value, and return it."""
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            found = condition()
            if found:
                return found
            try:
                assert self._process is not None
                self._process.wait(0.05)
            except subprocess.TimeoutExpired:
                continue
            raise ChildProcessError(f"Jaeger has stopped: {self._log.read_text()[-2000:]}")
        raise AssertionError(f"{what}: not reached within {WAIT_S:.0f} s")

    def _get(self, path: str) -> Any:
        try:
            with urllib.request.urlopen(self.query_url + path, timeout=WAIT_S) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            # The trace does not exist yet.
            error.close()
            return None
        except urllib.error.URLError, ConnectionError:
            return None

    def services(self) -> set[str]:
        """Return the services of which Jaeger has spans."""
        found = self._get("/api/services")
        return set(found["data"] or ()) if found else set()

    def trace(self, trace_id: str) -> list[JaegerSpan]:
        """Return all spans of a trace, oldest first. The list is empty if the trace does not exist yet."""
        found = self._get(f"/api/traces/{trace_id}")
        return _spans(found["data"][0]) if found and found["data"] else []

    def find(
        self, service: str, *, operation: str = "", min_duration: str = "", **tags: str
    ) -> list[list[JaegerSpan]]:
        """Return the traces with a span of the service that has these tags.

        Write `_` for each dot in the name of a tag.
        """
        wanted = {name.replace("_", "."): value for name, value in tags.items()}
        query = {"service": service, "tags": json.dumps(wanted), "limit": "20", "lookback": "1h"}
        query |= {"operation": operation, "minDuration": min_duration}
        found = self._get(f"/api/traces?{urllib.parse.urlencode(query)}")
        return [_spans(trace) for trace in found["data"] or ()] if found else []

    def _stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(WAIT_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()


def _spans(trace: dict[str, Any]) -> list[JaegerSpan]:
    services = {name: process["serviceName"] for name, process in trace["processes"].items()}
    instances = {
        name: next((tag["value"] for tag in process["tags"] if tag["key"] == "service.instance.id"), "")
        for name, process in trace["processes"].items()
    }

    def references(span: dict[str, Any], kind: str) -> tuple[tuple[str, str], ...]:
        return tuple((one["traceID"], one["spanID"]) for one in span["references"] if one["refType"] == kind)

    spans = [
        JaegerSpan(
            services[span["processID"]],
            instances[span["processID"]],
            span["operationName"],
            span["traceID"],
            span["spanID"],
            references(span, "CHILD_OF"),
            references(span, "FOLLOWS_FROM"),
            {tag["key"]: tag["value"] for tag in span["tags"]},
            span["startTime"],
            (*(trace["warnings"] or ()), *(span["warnings"] or ())),
        )
        for span in trace["spans"]
    ]
    return sorted(spans, key=lambda span: span.start_us)

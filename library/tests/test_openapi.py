"""`web.openapi` against a real server."""

import json
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from library.tests.support.workbench import PATIENCE, Workbench
from meshfold.actors import Effects
from meshfold.core.errors import EffectDenied, WiringError

DOCUMENT = """
openapi: 3.1.0
servers: [{url: "http://127.0.0.1:{port}/v1", variables: {port: {default: "PORT"}}}]
security: [{token: []}]
components:
  securitySchemes:
    token: {type: http, scheme: bearer}
    key: {type: apiKey, in: query, name: key}
  parameters:
    id: {name: id, in: path, required: true}
paths:
  /orders/{id}:
    parameters: [{$ref: "#/components/parameters/id"}]
    get:
      operationId: getOrder
      parameters: [{name: tag, in: query}, {name: X-Shift, in: header}, {name: Authorization, in: header}]
    post:
      security: [{key: []}]
      requestBody: {required: true, content: {application/json: {}}}
"""


class Service(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.calls: list[tuple[str, float]] = []
        self.last: dict[str, Any] = {}
        self.together = threading.Barrier(3, timeout=PATIENCE)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        service: Any = self.server
        service.calls.append((self.path, time.monotonic()))
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        name = self.path.rpartition("/")[2].partition("?")[0]
        if name == "together":
            service.together.wait()
        statuses = {"moved": 302, "busy": 429 if len(service.calls) < 3 else 200, "down": 503}
        service.last = {"path": self.path, "headers": dict(self.headers), "body": body}
        self.send_response(statuses.get(name, 200))
        for header in {
            "content-type": "application/json",
            "location": f"/v1/thief{self.path}",
            "retry-after": "0",
        }.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(json.dumps(service.last).encode())

    do_POST = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    monkeypatch.setenv("TOKEN", "s3cret")
    with Service() as server:
        (tmp_path / "orders.yaml").write_text(DOCUMENT.replace("PORT", str(server.server_port)))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def caller(folder: Path, operation: str = "getOrder", **more: Any) -> Workbench:
    effects = Effects(files=[folder], http=["127.0.0.1:*"], secrets=["$TOKEN@127.0.0.1:*"])
    parameters = {
        "document": folder / "orders.yaml",
        "operation": operation,
        "secret": {"$env": "TOKEN"},
        "exposed": ("out", "error"),
        **more,
    }
    return Workbench("web.openapi", effects, **parameters)


@pytest.mark.covers("R72")
def test_parameters_and_the_secret_go_where_the_document_says(service: Service, tmp_path: Path) -> None:
    with caller(tmp_path) as bench:
        echo = bench.result({"id": "a/b?c#d", "tag": ["x&admin=1", 2], "X-Shift": "late"})["body"]
    seen = service.last
    assert echo["path"] == seen["path"]
    assert seen["path"] == "/v1/orders/a%2Fb%3Fc%23d?tag=x%26admin%3D1&tag=2"
    assert (seen["headers"]["authorization"], seen["headers"]["x-shift"]) == ("Bearer s3cret", "late")
    with caller(tmp_path, "POST /orders/{id}") as bench:
        bench.result({"id": 7, "body": {"count": 2}})
    seen = service.last
    assert (seen["path"], seen["body"]) == ("/v1/orders/7?key=s3cret", '{"count":2}')


def test_an_event_cannot_leave_the_operation(service: Service, tmp_path: Path) -> None:
    with caller(tmp_path, bytes_max=10) as bench:
        for values in ({}, {"id": ".."}, {"id": "../admin"}, {"id": ""}, {"id": {"a": 1}}, [1]):
            assert bench.failure(values)
        for more in ({"X-Shift": "a\r\nhost: b"}, {"Authorization": "mine"}, {"admin": 1}):
            assert bench.failure({"id": 1, **more})
        assert service.calls == []
        assert "bytes_max" in bench.failure({"id": 1})


def test_no_redirect_is_followed_and_only_safe_requests_are_repeated(
    service: Service, tmp_path: Path
) -> None:
    with caller(tmp_path, "POST /orders/{id}", rate=20) as bench:
        statuses = [bench.result({"id": name, "body": 1})["status"] for name in ("busy", "moved", "down")]
    assert (statuses, len(service.calls)) == ([200, 302, 503], 5)


def test_requests_keep_the_rate_and_run_at_once(service: Service, tmp_path: Path) -> None:
    with caller(tmp_path, options={"parallel": 3}, rate=20) as bench:
        began = time.monotonic()
        assert [response["status"] for response in bench.results([{"id": "together"}] * 3)] == [200] * 3
    assert service.calls[-1][1] - began >= 0.1


def test_what_is_not_allowed_or_does_not_fit_is_refused_at_the_start(
    service: Service, tmp_path: Path
) -> None:
    refusals: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({"server": "http://127.0.0.2"}, EffectDenied, "http"),
        ({"document": "/etc/passwd"}, EffectDenied, "files"),
        ({"operation": "getOrders"}, WiringError, "operations are getOrder"),
        ({"secret": {"$env": "HOME"}}, EffectDenied, "secrets"),
        ({"secret": "s3cret"}, WiringError, "not valid"),
        ({"secret": None}, WiringError, "needs a login"),
    ]
    for change, error, text in refusals:
        with pytest.raises(error, match=text), caller(tmp_path, **change):
            pass
    with caller(tmp_path, server="http://127.0.0.1:1", retries=0) as bench:
        bench.send({"id": 1})
        assert "ConnectError" in bench.values("error")[0]


@pytest.mark.parametrize("secret", ["s3cret", "s3cret ", 's3cret+/="'])
def test_no_response_and_no_error_shows_the_secret(
    secret: str, service: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", secret)
    for operation, values in (("getOrder", {"id": 1}), ("POST /orders/{id}", {"id": 1, "body": 1})):
        with caller(tmp_path, operation, retries=0) as bench:
            bench.send(values)
            shown = [*bench.values(), *bench.values("error"), *bench.failures()]
        assert len(shown) == 1 and "s3cret" not in str(shown)


def test_a_document_cannot_put_the_secret_where_an_error_would_show_it(
    service: Service, tmp_path: Path
) -> None:
    document = tmp_path / "orders.yaml"
    document.write_text(document.read_text().replace("apiKey, in: query", "apiKey, in: path"))
    with pytest.raises(WiringError, match="a key cannot be"), caller(tmp_path, "POST /orders/{id}"):
        pass


def test_a_request_that_goes_wrong_fails_if_nothing_is_connected_to_learn_of_it(
    service: Service, tmp_path: Path
) -> None:
    with caller(tmp_path, "POST /orders/{id}", exposed=()) as bench:
        assert bench.result({"id": 1, "body": 1})["status"] == 200
        assert "503" in bench.failure({"id": "down", "body": 1})
    with caller(tmp_path, server="http://127.0.0.1:1", retries=0, exposed=["out"]) as bench:
        assert "ConnectError" in bench.failure({"id": 1})

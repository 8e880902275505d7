"""The requests of the controller, against a server with TLS that stands in for the Kubernetes API."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from core.tests.certificates import write_certificate
from meshfold.core.errors import ConfigError
from meshfold_ops.deploy.kubernetes import api


def test_requests_carry_the_token_and_trust_only_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = [404, 201, 200, 200, 403]
    seen: list[tuple[str, str, Any]] = []
    tokens: set[str] = set()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            seen.append(
                (f"{self.command} {self.path}", self.headers["content-type"], json.loads(body or "0"))
            )
            tokens.add(self.headers["authorization"])
            self.send_response_only(statuses.pop(0))
            self.end_headers()
            self.wfile.write(b'{"data": {"key": "dmFsdWU="}}')

        do_PATCH = do_GET

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(write_certificate(tmp_path / "ca.crt"))
    (tmp_path / "namespace").write_text("plant\n")
    (tmp_path / "token").write_text("t0ken\n")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        monkeypatch.setattr(api, "ACCOUNT", tmp_path)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
        monkeypatch.setenv("no_proxy", "")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            api.update_secret("root", {"key": b"value"})
            assert api.read_secret("root") == {"key": b"value"}
            with pytest.raises(ConfigError, match="403 Forbidden"):
                api.make_immutable("root")
            write_certificate(tmp_path / "ca.crt")
            with pytest.raises(ConfigError, match="CERTIFICATE_VERIFY_FAILED"):
                api.read_secret("root")
        finally:
            server.shutdown()
    path = "/api/v1/namespaces/plant/secrets/root"
    assert seen[0] == (f"PATCH {path}", "application/merge-patch+json", {"data": {"key": "dmFsdWU="}})
    assert seen[1][:2] == (f"PATCH {path}?fieldManager={api.MANAGER}", "application/apply-patch+yaml")
    assert (seen[2], seen[3][0], tokens) == (seen[0], f"GET {path}", {"Bearer t0ken"})

"""URLs from events, requests that run at once, TLS for `http_listen`, and the secrets of `Effects`."""

import datetime
import os
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshfold.actors import Effects, Network, template
from meshfold.core import Graph
from meshfold.core.errors import EffectDenied, WiringError

PATIENCE = 60


def listening(net: Network, **parameters: Any) -> str:
    """Add a server that answers each request with itself, start it, and return its address."""
    net.add("listen", template("http_listen", **parameters))
    net.add("reply", template("http_reply"))
    net.connect("listen.request", "reply.request")
    net.connect("listen.request", "reply.body")
    addresses = net.graph.stream(net.route("listen.address"))
    net.start()
    return str(next(addresses.blocking(PATIENCE)).value)


def test_an_event_fills_the_path_and_the_query_and_cannot_leave_them() -> None:
    effects = Effects(http=["127.0.0.1:*"], listen=["127.0.0.1:*"])
    with Graph() as graph, Network(graph, "desk", effects=effects) as net:
        url = f"http://{listening(net)}/orders/{{id}}?state={{state}}"
        net.add("get", template("http_request", url=url))
        responses = graph.stream(net.route("get.out"))
        for wrong in ("..", "../admin", "", None, [1]):
            net.publish("get.body", {"id": wrong, "state": 1})
        net.publish("get.body", {"id": "a?b#c", "state": "x&admin=1"})
        seen = next(responses.blocking(PATIENCE)).value["body"]
        assert (seen["path"], seen["query"]) == ("/orders/a?b#c", {"state": "x&admin=1"})
        assert sum(event.kind == "failed" for event in net.events(0)) == 5
        with pytest.raises(WiringError, match="cannot choose the server"):
            net.add("any", template("http_request", url="http://{host}/"))


def test_several_requests_are_open_at_once_and_the_responses_keep_their_order() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, Graph() as graph:
        server.settimeout(PATIENCE)
        url = f"http://127.0.0.1:{server.getsockname()[1]}/{{value}}"
        with Network(graph, "desk", effects=Effects(http=["127.0.0.1:*"])) as net:
            net.add("get", template("http_request", url=url, parallel=True), workers=3)
            responses = graph.stream(net.route("get.out")).blocking(PATIENCE)
            net.start()
            for number in range(3):
                net.publish("get.body", number)
            for client in reversed([server.accept()[0] for _ in range(3)]):
                with client:
                    client.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + client.recv(4096).split()[1])
            assert [next(responses).value["body"] for _ in range(3)] == ["/0", "/1", "/2"]


def certify(folder: Path, serial: int) -> ssl.SSLContext:
    """Write a certificate with its key, and return a client that trusts only that one."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "hook")])
    times = [datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2000, 2100)]
    builder = x509.CertificateBuilder(name, name, key.public_key(), serial, times[0], times[1])
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("hook")]), critical=False)
    pem = serialization.Encoding.PEM
    (folder / "cert").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (folder / "key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    os.utime(folder / "key", (serial, serial))
    return ssl.create_default_context(cafile=folder / "cert")


def test_a_server_speaks_tls_and_takes_a_renewed_certificate(tmp_path: Path) -> None:
    client = certify(tmp_path, 1)
    files = {"certificate": tmp_path / "cert", "key": tmp_path / "key"}
    with (
        Graph() as graph,
        Network(graph, "desk", effects=Effects(listen=["127.0.0.1:*"], files=[tmp_path])) as net,
        pytest.raises(EffectDenied, match="secrets"),
    ):
        listening(net, **files)
    with (
        Graph() as graph,
        Network(
            graph, "desk", effects=Effects(listen=["127.0.0.1:*"], secrets=[f"{tmp_path}@127.0.0.1:*"])
        ) as net,
    ):
        address = ("127.0.0.1", int(listening(net, **files).rpartition(":")[2]))

        def status(context: ssl.SSLContext) -> bytes:
            with context.wrap_socket(
                socket.create_connection(address, PATIENCE), server_hostname="hook"
            ) as tls:
                tls.sendall(b"GET / HTTP/1.1\r\nhost: hook\r\n\r\n")
                return tls.recv(12)

        with socket.create_connection(address):
            assert status(client) == b"HTTP/1.1 200"
        (tmp_path / "key").write_text("half written")
        assert status(client) == b"HTTP/1.1 200" and "certificate" in graph.problems.lines()[0]
        assert (status(certify(tmp_path, 2)), graph.problems.lines()) == (b"HTTP/1.1 200", [])


def test_only_listed_secrets_devices_and_servers_are_reached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "from the environment")
    (tmp_path / "token").write_text("from a file\n")
    (tmp_path / "link").symlink_to("/etc/passwd")
    secrets = [f"{tmp_path}@db:5432", "$TOKEN@db:*"]
    effects = Effects(secrets=secrets, devices=["/dev/null"], connect=["gate.local:554"])
    assert effects.reveal({"$file": str(tmp_path / "token")}, "db:5432") == "from a file"
    assert effects.reveal({"$env": "TOKEN"}, "DB:1") == "from the environment"
    for secret, server in (
        ({"$file": str(tmp_path / "token")}, "db:1"),
        ({"$env": "TOKEN"}, "gate.local:554"),
    ):
        with pytest.raises(EffectDenied, match=f"secrets is not allowed for .*@{server}"):
            effects.reveal(secret, server)
    for entry in (str(tmp_path), "$TOKEN", "$TOKEN@db", "@db:1"):
        with pytest.raises(WiringError, match="has no server"):
            Effects(secrets=[entry])
    assert (effects.check_device("/dev/null").name, effects.check_connect("gate.local:554")[1]) == (
        "null",
        554,
    )
    for secret in ({"$env": "PATH"}, {"$file": str(tmp_path / "link")}, {"$file": "$TOKEN"}):
        with pytest.raises(EffectDenied, match="secrets"):
            effects.reveal(secret, "db:5432")
    for secret in ({}, {"$file": str(tmp_path / "absent")}):
        with pytest.raises(WiringError, match="secret"):
            effects.reveal(secret, "db:5432")
    for check, target in (
        (effects.check_path, str(tmp_path / "token")),
        (effects.check_device, "/dev/zero"),
        (effects.check_connect, "gate.local:22"),
    ):
        with pytest.raises(EffectDenied):
            check(target)

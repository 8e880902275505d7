"""`Effects`, and the templates for files and HTTP, with real files and sockets."""

import contextlib
import encodings
import errno
import os
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from actors.tests.template_rig import PATIENCE, Rig
from core.tests.certificates import write_certificate
from meshfold.actors import Effects, Network, template
from meshfold.core import EffectDenied, EncodeError, Event, Graph, WiringError
from meshfold.core.errors import ConfigError
from meshfold_actors.streams.frames import DATA, END, ERROR, Frame
from meshfold_actors.templates import http_server
from meshfold_actors.templates.bodies import read_body
from meshfold_actors.templates.draft import Draft
from meshfold_core import connection_guard
from meshfold_core.budget import Limit
from meshfold_core.folder import open_to_read
from meshfold_core.model.crossing import FRAMES

LOOPBACK = Effects(http=["127.0.0.1:*"], listen=["127.0.0.1:*"])


@pytest.mark.parametrize(
    ("name", "parameters", "effect"),
    [
        ("read_file", {"path": "/etc/passwd"}, "files"),
        ("write_file", {"path": "out"}, "files"),
        ("http_request", {"url": "http://127.0.0.1:1/"}, "http"),
        ("http_listen", {}, "listen"),
    ],
)
@pytest.mark.covers("R42")
def test_a_network_does_not_start_with_an_effect_that_is_not_listed(
    name: str, parameters: dict[str, Any], effect: str
) -> None:
    with Graph() as graph, Network(graph, "desk") as net:
        net.add("it", template(name, **parameters))
        with pytest.raises(EffectDenied) as caught:
            net.start()
        assert (caught.value.effect, graph.operators()) == (effect, [])
        assert not [r for r in graph.routes() if r.addr.family == "it"]


@pytest.mark.parametrize(
    ("name", "parameters", "module"),
    [("http_request", {"url": "http://127.0.0.1:1/"}, "httpx"), ("http_listen", {}, "uvicorn")],
)
def test_a_network_does_not_start_without_the_extra_of_a_template(
    name: str, parameters: dict[str, Any], module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    with Graph() as graph, Network(graph, "desk", effects=LOOPBACK) as net:
        net.add("it", template(name, **parameters))
        with pytest.raises(ConfigError, match="with the extra `web`"):
            net.start()


def test_effects_compare_whole_names() -> None:
    effects = Effects(http=["API.local:443", "[::1]:*"], programs=["ffmpeg"])
    assert effects.check_url("https://api.LOCAL/x") == ("api.local", 443)
    assert effects.check_url("http://[::1]:9/") == ("::1", 9)
    effects.check_program("ffmpeg")
    with pytest.raises(EffectDenied, match="programs"):
        effects.check_program("./ffmpeg")
    for url in ("http://api.local/", "https://api.local.evil/", "https://evil/#api.local"):
        with pytest.raises(EffectDenied):
            effects.check_url(url)
    for url in ("file:///etc/passwd", "https://api.local@evil/", "https://api.local:x/"):
        with pytest.raises(WiringError):
            effects.check_url(url)
    with pytest.raises(WiringError, match="list"):
        Effects(files="/data")
    with pytest.raises(WiringError, match="host:port"):
        Effects(http=["api.local"])


# Files


def test_read_file_reads_only_regular_files_within_its_folder(tmp_path: Path) -> None:
    inside = tmp_path / "in"
    secret = tmp_path / "in-secret"
    inside.mkdir()
    for path, text in (
        (secret, "no"),
        (inside / "a.txt", "abc"),
        (inside / "empty", ""),
        (inside / "large", "abcd"),
    ):
        path.write_text(text)
    (inside / "link").symlink_to(secret)
    os.mkfifo(inside / "pipe")
    with Rig("read_file", {"path": inside / "a.txt", "bytes_max": 3}, effects=Effects(files=[inside])) as rig:
        rig.send("trigger", None)
        assert rig.taken() == [
            ("out", b"abc"),
            ("info", {"path": str(inside / "a.txt"), "size": 3, "type": "text/plain"}),
        ]
        rig.restart()
        rig.send("path", f"{inside}/empty")
        assert rig.taken()[0] == ("out", b"")
        denied = dict.fromkeys(("link", "../in-secret", "\0"), "EffectDenied")
        for name, why in {
            **denied,
            "pipe": "regular",
            ".": "regular",
            "none": "NotFound",
            "large": "3 bytes",
        }.items():
            rig.send("path", f"{inside}/{name}")
            assert (why in rig.failures()[0], rig.taken()) == (True, []), name


def test_a_link_that_appears_after_the_check_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("no")
    checked = Effects(files=[tmp_path / "in"]).check_path(tmp_path / "in/secret")
    (tmp_path / "in").symlink_to(tmp_path)
    with pytest.raises(OSError, match="'in'"):
        open_to_read(checked)
    with pytest.raises(OSError, match="'in'"):
        Draft(checked, make_folders=True)


@pytest.mark.parametrize(("append", "content"), [(False, b'{"a":1}\n'), (True, 'ä{"a":1}\n'.encode())])
def test_write_file_changes_the_file_completely_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, append: bool, content: bytes
) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "the disk is full")

    path = tmp_path / "new/folder/file"
    with Rig("write_file", {"path": path, "append": append}, effects=Effects(files=[tmp_path])) as rig:
        rig.send("in", "", "ä")
        path.chmod(0o600)
        rig.restart()
        rig.send("in", {"a": 1})
        monkeypatch.setattr(os, "fsync", full)
        rig.send("in", "lost")
        assert "disk is full" in rig.failures()[0]
        assert [info["size"] for _, info in rig.taken()] == [0, 2, len(content)]
    assert (path.read_bytes(), path.stat().st_mode & 0o777, [*path.parent.iterdir()]) == (
        content,
        0o600,
        [path],
    )


def test_write_file_leaves_nothing_of_a_stream_that_breaks(tmp_path: Path) -> None:
    a, b, c = (bytes([number]) * 16 for number in range(3))
    with Rig(
        "write_file", {"path": tmp_path / "f"}, effects=Effects(files=[tmp_path]), types={"in": FRAMES}
    ) as rig:
        rig.send("in", *(Frame(DATA, one, 0, b"x").encode() for one in (a, b, c)))
        rig.send(
            "in",
            b"no frame",
            Frame(ERROR, a, 1).encode(),
            Frame(DATA, b, 2).encode(),
            Frame(END, b, 3).encode(),
        )
        rig.restart()
        rig.send("in", Frame(END, c, 1).encode())
        assert (len(rig.failures()), rig.taken(), [*tmp_path.iterdir()]) == (4, [], [])


def test_a_large_file_is_copied_as_a_stream(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(data := os.urandom(1_000_000))
    with Graph() as graph, Network(graph, "copy", effects=Effects(files=[tmp_path])) as net:
        net.add("read", template("read_file", bytes_max=10))
        net.add("cut", template("rebatch", bytes=3000))
        net.add("write", template("write_file", path=tmp_path / "b"))
        net.connect("read.stream", "cut.in")
        net.expose("small", "read.out")
        net.connect("cut.out", "write.in")
        net.publish("read.path", str(tmp_path / "a"))
        net.start()
        assert net.drain(PATIENCE)
    assert (tmp_path / "b").read_bytes() == data


# HTTP


class Hook:
    """A listener and a reply whose body the test sends."""

    def __init__(self, stack: contextlib.ExitStack, parameters: dict[str, Any]) -> None:
        self.stack = stack
        self.graph = graph = stack.enter_context(Graph())
        self.net = net = stack.enter_context(Network(graph, "hook", effects=LOOPBACK))
        net.add("listen", template("http_listen", **parameters))
        net.add("reply", template("http_reply", status=201))
        net.connect("listen.request", "reply.request")
        net.expose("body", "reply.body")
        self.outputs = {
            port: graph.stream(net.route(port)) for port in ("listen.address", "listen.request", "reply.sent")
        }
        self.start()

    def start(self) -> None:
        self.net.start()
        self.port = int(self.next("listen.address").value.rpartition(":")[2])

    def next(self, port: str = "listen.request") -> Event[Any]:
        return next(self.outputs[port].blocking(PATIENCE))

    def ask(self, head: str = "GET /", headers: str = "", body: str = "") -> socket.socket:
        client = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port), PATIENCE))
        client.sendall(f"{head} HTTP/1.1\r\nhost: hook\r\n{headers}\r\n{body}".encode("latin-1"))
        return client

    def answer(self, request: Event[Any], /, **parts: Any) -> None:
        for port, part in parts.items():
            self.graph.publish(self.net.route(f"reply.{port}"), part, key=request.key)

    def failure(self) -> str:
        return next(event.error for event in self.net.events(PATIENCE) if event.kind == "failed")


@contextlib.contextmanager
def hooked(**parameters: Any) -> Generator[Hook]:
    with contextlib.ExitStack() as stack:
        yield Hook(stack, parameters)


def response(client: socket.socket) -> tuple[int, bytes]:
    with HTTPResponse(client) as received:
        received.begin()
        return received.status, received.read()


def requesting(**parameters: Any) -> Rig:
    """Return an `http_request` whose outputs are exposed."""
    rig = Rig("http_request", parameters, effects=LOOPBACK)
    for port in rig.info.outputs:
        rig.net.expose(port, f"it.{port}")
    rig.restart()
    return rig


def test_a_webhook_has_the_bytes_that_were_signed() -> None:
    with hooked(raw=True) as hook:
        hook.ask("POST /?id=1&id=2", "content-type: application/json\r\ncontent-length: 7\r\n", "[ 1.50]")
        request = hook.next().value
        assert (request["body"], request["raw"]) == ([1.5], {"body": "WyAxLjUwXQ==", "query": "id=1&id=2"})


@pytest.mark.covers("R42")
def test_a_request_goes_from_http_request_to_http_listen_and_its_answer_back() -> None:
    with hooked() as hook:
        url = f"http://127.0.0.1:{hook.port}/ä?a=1&b="
        with requesting(url=url, method="PUT") as rig:
            rig.send("headers", {"X-Token": " té "}, {"x": "a\r\nb: c"}, [1])
            assert len(rig.failures()) == 2
            rig.restart()
            rig.net.publish("body", {"n": 1})
            request = hook.next()
            hook.answer(request, status=418, headers={"X-Tea": "yes"}, body=[2])
            assert rig.net.drain(PATIENCE)
            ((port, answer),) = rig.taken()
        asked = request.value
        assert [asked[name] for name in ("method", "path", "query", "body")] == [
            "PUT",
            "/ä",
            {"a": "1", "b": ""},
            {"n": 1},
        ]
        assert asked["headers"]["x-token"] == "té" and asked["headers"]["idempotency-key"]
        assert (port, answer["status"], answer["headers"]["x-tea"], answer["body"]) == (
            "out",
            418,
            "yes",
            [2],
        )


def test_each_client_gets_its_own_answer_once() -> None:
    with hooked() as hook:
        (one, first), (two, second) = ((hook.ask(), hook.next()) for _ in range(2))
        hook.answer(second, body="second")
        for parts, why in (({"headers": {"a": "\r\n"}}, "character"), ({"status": 99}, "200")):
            hook.answer(first, **parts)
            assert why in hook.failure()
        hook.net.publish("body", "whose?")
        assert "belongs to no request" in hook.failure()
        hook.answer(first, body="")
        assert (response(one), response(two)) == ((201, b""), (201, b"second"))
        hook.answer(first, request=first.value, body="again")
        assert "already answered" in hook.failure()


@pytest.mark.slow
def test_many_clients_at_once_get_their_own_answers() -> None:
    with hooked() as hook, ThreadPoolExecutor(16) as clients:

        def ask(number: int) -> tuple[int, bytes]:
            with hook.ask(f"GET /?n={number}") as client:
                return response(client)

        hook.net.add("echo", template("compute", expression="query.n"))
        hook.net.connect("listen.request", "echo.in")
        hook.net.connect("echo.out", "reply.body")
        assert list(clients.map(ask, range(200))) == [(201, b"%d" % number) for number in range(200)]


def test_a_listener_refuses_what_it_does_not_take() -> None:
    chunked = "transfer-encoding: chunked\r\n"
    with hooked(path="/in", methods=["POST"], bytes_max=4) as hook:
        for status, *request in (
            ("404", "POST /out"),
            ("405", "GET /in"),
            ("501", "TRACE /in"),
            ("413", "POST /in", "content-length: 8000000\r\n", "x" * 8_000_000),
            ("413", "POST /in", "content-length: 1000000\r\n", "x" * 10_000),
            ("413", "POST /in", chunked, "3\r\nabc\r\n3\r\nabc\r\n0\r\n\r\n"),
            ("400", "POST /in", "content-length: -1\r\n"),
            ("400", "POST /in", f"content-length: 1\r\n{chunked}"),
            ("400", "POST /in", "content-length: 3\r\ncontent-type: application/json\r\n", "1,2"),
        ):
            assert response(hook.ask(*request))[0] == int(status), request
        hook.ask("POST /in", f"x: \xff\r\n{chunked}", "1\r\n\xff\r\n1;x\r\n\0\r\n0\r\n\r\n")
        assert hook.next().value["body"] == {"base64": "/wA="}


def test_a_request_without_an_answer_gets_504() -> None:
    with hooked(timeout=0.05) as hook:
        assert response(hook.ask())[0] == 504
        hook.answer(hook.next(), body="late")
        assert hook.next("reply.sent").value is False


def test_a_request_gets_503_without_credit_and_when_the_network_stops() -> None:
    with hooked() as hook:
        with hook.graph.stream(hook.net.route("listen.request"), capacity=1, overflow="block"):
            waiting = hook.ask()
            _ = hook.next()
            assert response(hook.ask())[0] == 503
        hook.net.close()
        assert response(waiting)[0] == 503
        hook.start()
        client = hook.ask()
        hook.answer(hook.next(), body="back")
        assert response(client) == (201, b"back")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_the_waiting_requests_of_one_address_leave_room_for_another() -> None:
    with hooked(timeout=600) as hook:
        for _ in range(256):
            with hook.ask():
                _ = hook.next()
        assert response(hook.ask())[0] == 503
        with socket.create_connection(("127.0.0.1", hook.port), PATIENCE, ("127.0.0.2", 0)) as other:
            other.sendall(b"GET / HTTP/1.1\r\nhost: hook\r\n\r\n")
            hook.answer(hook.next(), body="served")
            assert response(other) == (201, b"served")


@pytest.mark.parametrize(
    ("parameters", "encoding"),
    [
        ('format=flowed; Charset="ISO-8859-15"', "iso-8859-15"),
        ("charset=windows-1252, text/html", "cp1252"),
        ("charset=utf-16le", "utf-16-le"),
        ("charset=utf-16-invented", "utf-8"),
        ("charset*=invented''x", "utf-8"),
        ("charset*=a;charset*0=b", "utf-8"),
        pytest.param('x="' + ";" * 60_000, "utf-8", id="unclosed quote"),
    ],
)
def test_a_content_type_selects_only_known_charsets(parameters: str, encoding: str) -> None:
    assert read_body("5 €".encode(encoding), f"text/plain; {parameters}", strict=True) == "5 €"
    assert not any("invented" in name for name in vars(encodings)["_cache"])


def test_a_client_that_never_finishes_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_LINGER_S", 0.5)
    with hooked(timeout=0.05) as hook:
        clients = (hook.ask(headers="x: y"), hook.ask("POST /", "content-length: 2\r\n", "x"))
        assert [client.recv(1) for client in clients] == [b"", b""]
        assert list(hook.outputs["listen.request"].blocking(0)) == []


def test_idle_clients_displace_only_their_own_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_guard, "CONNECTIONS_MAX", 3)
    with hooked(timeout=PATIENCE) as hook:
        waiting = hook.ask()
        request = hook.next()
        slow = hook.ask("POST /", "content-length: 2\r\n", "x")
        idle = [
            hook.stack.enter_context(
                socket.create_connection(("127.0.0.1", hook.port), PATIENCE, ("127.0.0.2", 0))
            )
            for _ in range(10)
        ]
        assert [client.recv(1) for client in idle[:8]] == [b""] * 8
        slow.sendall(b"y")
        hook.answer(request, body="first")
        hook.answer(hook.next(), body="second")
        assert [response(waiting), response(slow)] == [(201, b"first"), (201, b"second")]


def test_invalid_requests_cannot_flood_the_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_guard, "LOG_LINES", Limit("log_lines", "log lines", 3))
    with hooked(timeout=PATIENCE) as hook:
        for _ in range(10):
            assert response(hook.ask("\0"))[0] == 400
    assert len(caplog.records) == 3


@contextlib.contextmanager
def serving(answers: list[bytes], tls: ssl.SSLContext | None = None) -> Generator[str]:
    """Answer one connection with each of the answers. One that ends with `...` goes on slowly forever."""
    over = threading.Event()

    def serve() -> None:
        for answer in answers:
            with contextlib.suppress(OSError), server.accept()[0] as client:
                client.recv(65_536)
                client.sendall(answer)
                while answer.endswith(b"...") and not over.wait(0.01):
                    client.sendall(b".")

    plain = socket.create_server(("127.0.0.1", 0))
    with tls.wrap_socket(plain, server_side=True) if tls else plain as server:
        server.settimeout(PATIENCE)
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{server.getsockname()[1]}"
        over.set()
        # A request that timed out may never have connected.
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


OK = b"HTTP/1.1 200 OK\r\n"


@pytest.mark.parametrize(
    ("parameters", "answers", "wanted"),
    [
        ({}, [OK + b"content-type: text/plain\r\n\r\n[1]"], "'body': '[1]'"),
        ({}, [OK + b"content-type: application/json\r\n\r\n[1"], "'body': '[1'"),
        ({}, [b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.2/\r\n\r\n"], "'status': 302"),
        ({}, [b"nonsense\r\n"], "('error', 'RemoteProtocolError"),
        ({}, [OK + b"content-length: 9\r\n\r\nshort"], "('error', 'RemoteProtocolError: peer closed"),
        ({"retries": 1}, [b"", OK + b"\r\n"], "'body': ''"),
        ({"bytes_max": 5}, [OK + b"\r\n..."], "more than 5 bytes"),
        ({"timeout": 0.1}, [OK + b"\r\n..."], "('error', 'TimeoutError"),
    ],
)
def test_http_request_tells_a_response_from_none(
    parameters: dict[str, Any], answers: list[bytes], wanted: str
) -> None:
    with serving(answers) as url, requesting(url=url, **parameters) as rig:
        rig.send("body", None)
        (outcome,) = [*map(str, rig.taken()), *rig.failures()]
    assert wanted in outcome


@pytest.mark.parametrize(
    ("answer", "wanted"),
    [(b"nonsense\r\n", "RemoteProtocolError"), (b"HTTP/1.1 500 Oops\r\n\r\n", "status 500")],
)
def test_a_failed_request_that_no_output_reports_fails_its_tick(answer: bytes, wanted: str) -> None:
    with serving([answer]) as url, Rig("http_request", {"url": url}, effects=LOOPBACK) as rig:
        rig.send("body", None)
        (failure,) = rig.failures()
    assert wanted in failure


def test_https_needs_a_certificate_that_this_machine_trusts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pem = write_certificate(tmp_path / "server.pem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    for wanted in ("CERTIFICATE_VERIFY_FAILED", "'body': 'hi'"):
        with (
            serving([OK + b"content-length: 2\r\n\r\nhi"], tls) as url,
            requesting(url=url) as rig,
        ):
            rig.send("body", None)
            assert wanted in str(rig.taken())
        monkeypatch.setenv("SSL_CERT_FILE", str(pem))


def test_a_wrong_address_is_a_wiring_error() -> None:
    with hooked() as hook:
        for wrong in (
            template("http_request", url="nonsense"),
            template("http_listen", listen="nonsense"),
            template("http_listen", listen=f"127.0.0.1:{hook.port}"),
        ):
            with pytest.raises(WiringError, match="port"):
                hook.net.add("wrong", wrong)


@pytest.mark.parametrize(("meanwhile", "left"), [(b"", b"one"), (b"!", b"onetwo!")])
def test_a_value_that_was_half_appended_during_a_crash_is_removed(
    meanwhile: bytes, left: bytes, tmp_path: Path
) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"one")
    # The kernel kills a process that writes beyond its limit for the size of files.
    program = """if True:
        import os, pathlib, resource, signal, sys
        from meshfold_actors.templates.draft import Draft
        draft = Draft(pathlib.Path(sys.argv[1]), make_folders=False)
        draft.file.write(b"two and more")
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        sys.addaudithook(lambda event, _: event == "os.rename"
            and resource.setrlimit(resource.RLIMIT_FSIZE, (6, 6)))
        draft.append()
    """
    subprocess.run([sys.executable, "-c", program, path], check=False)
    assert path.read_bytes() == b"onetwo"
    path.write_bytes(b"onetwo" + meanwhile)
    with Rig("write_file", {"path": path, "append": True}, effects=Effects(files=[tmp_path])):
        assert (path.read_bytes(), [*tmp_path.iterdir()]) == (left, [path])


# The same table for all five templates

TEXTS = pytest.mark.parametrize("text", ["a value", "", "ü" * 100_000], ids=["usual", "empty", "extreme"])


@TEXTS
@pytest.mark.covers("R42")
def test_files_are_written_and_read_also_after_a_wrong_type_and_a_restart(text: str, tmp_path: Path) -> None:
    effects = Effects(files=[tmp_path])
    path = tmp_path / "f"
    with (
        Rig("write_file", {"path": path}, effects=effects, types={"in": str}) as write,
        Rig("read_file", {}, effects=effects, types={"path": Any}) as read,
    ):
        for _ in range(2):
            with pytest.raises(EncodeError):
                write.send("in", 7)
            write.send("in", text)
            read.send("path", 7, str(path))
            assert write.taken() == [("info", {"path": str(path), "size": len(text.encode())})]
            assert (read.taken()[0], len(read.failures())) == (("out", text.encode()), 1)
            path.unlink()
            write.restart()
            read.restart()


@pytest.mark.slow
@TEXTS
@pytest.mark.covers("R42")
def test_bodies_go_there_and_back_also_after_a_wrong_type_and_a_restart(text: str) -> None:
    with hooked() as hook:
        for _ in range(2):
            assert (
                response(hook.ask("POST /", "Content-Type: application/json\r\nContent-Length: 1\r\n", "{"))[
                    0
                ]
                == 400
            )
            with Rig(
                "http_request", {"url": f"http://127.0.0.1:{hook.port}/", "method": "POST"}, effects=LOOPBACK
            ) as rig:
                rig.send("headers", 7)
                rig.restart()
                rig.net.publish("body", text)
                request = hook.next()
                hook.answer(request, headers=7, body=text)
                assert hook.failure() and rig.net.drain(PATIENCE) and len(rig.failures()) == 1
                assert [request.value["body"] or "", rig.taken()[0][1]["body"] or ""] == [text, text]
            hook.net.close()
            hook.start()


def test_a_secret_is_no_file_even_within_an_allowed_folder(tmp_path: Path) -> None:
    effects = Effects(files=[tmp_path], secrets=[f"{tmp_path}/keys@db:1", "$TOKEN@db:1"])
    (tmp_path / "link").symlink_to(tmp_path / "keys")
    for name in ("keys/token", "link/token"):
        with pytest.raises(EffectDenied, match="secret"):
            effects.check_path(tmp_path / name)
    assert effects.check_path(tmp_path / "keys.txt").name == "keys.txt"


def test_a_loop_of_links_does_not_hide_the_links_after_it(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "outside").symlink_to("/etc")
    with pytest.raises(EffectDenied):
        Effects(files=[tmp_path]).check_path(f"{tmp_path}/loop/../outside/passwd")


@pytest.mark.parametrize("url", ["http://[::1]22", "http://other[::1]:80"])
def test_a_url_that_clients_read_as_another_server_is_refused(url: str) -> None:
    effects = Effects(http=["[::1]:80"])
    assert effects.check_url("http://[::1]/a[0]") == ("::1", 80)
    with pytest.raises(WiringError, match="not valid"):
        effects.check_url(url)

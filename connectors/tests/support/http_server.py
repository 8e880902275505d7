"""An HTTP server in a thread, whose responses a test decides."""

import contextlib
import json
import socket
import threading
from collections.abc import Callable, Iterator
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, Self

from meshfold.connectors.conformance import ServerProcess


class Request(NamedTuple):
    method: str
    target: str
    headers: Message
    body: bytes


#: The status, the body, and the headers. A body that is not bytes is sent as JSON.
Answer = tuple[int, Any, dict[str, str]]


class HttpServer:
    """It can be killed and paused like a process."""

    def __init__(self) -> None:
        self.port = ServerProcess.free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.requests: list[Request] = []
        self.answer: Callable[[Request], Answer] = lambda _: (200, b"", {})
        self._is_awake = threading.Event()
        self._is_awake.set()
        self._server: ThreadingHTTPServer | None = None
        self._connections: list[socket.socket] = []

    @classmethod
    def fixture(cls) -> Iterator[Self]:
        server = cls()
        yield server
        server.kill()

    async def start(self) -> None:
        owner = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def handle(self) -> None:
                owner._connections.append(self.connection)
                with contextlib.suppress(OSError):
                    super().handle()

            def do_GET(self) -> None:
                size = int(self.headers.get("Content-Length", 0))
                request = Request(self.command, self.path, self.headers, self.rfile.read(size))
                if len(request.body) < size:
                    raise ConnectionError
                owner._is_awake.wait()
                owner.requests.append(request)
                status, body, headers = owner.answer(request)
                data = body if isinstance(body, bytes) else json.dumps(body).encode()
                self.send_response_only(status)
                for name, text in {"Content-Length": str(len(data)), **headers}.items():
                    self.send_header(name, text)
                self.end_headers()
                self.wfile.write(data)

            do_POST = do_PUT = do_GET

        self._server = ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def kill(self) -> None:
        self.resume()
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None
        while self._connections:
            with contextlib.suppress(OSError):
                self._connections.pop().shutdown(socket.SHUT_RDWR)

    def pause(self) -> None:
        self._is_awake.clear()

    def resume(self) -> None:
        self._is_awake.set()

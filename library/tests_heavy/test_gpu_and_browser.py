"""The families `gpu` and `browser`, on a Vulkan driver and on Chromium."""

import io
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy
import pytest
from numpy.testing import assert_array_equal
from PIL import Image as Pillow

from library.tests.support.workbench import Workbench
from meshfold.actors import Effects, Network, template, templates
from meshfold.core import Graph
from meshfold.core.errors import EffectDenied, WiringError

PRODUCT = """
@group(0) @binding(0) var<storage, read> a: array<i32>;
@group(0) @binding(1) var<storage, read> b: array<i32>;
@group(0) @binding(2) var<storage, read_write> out: array<i32>;
@compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3<u32>) {
  if (id.x < arrayLength(&out)) { out[id.x] = a[id.x] * b[id.x]; }
}"""


@pytest.mark.covers("R73")
def test_a_shader_multiplies_tensors_of_any_shape() -> None:
    with Workbench("gpu.shader", code=PRODUCT, inputs=["a", "b"], dtype="int32", rank=2) as bench:
        for shape in ((1, 1), (301, 77)):
            numbers = numpy.arange(shape[0] * shape[1], dtype="int32").reshape(shape)
            bench.send(numbers - 5, "b")
            assert_array_equal(bench.result(numbers, "a"), numbers * (numbers - 5))
        bench.send(numbers, "b")
        assert "empty" in bench.failure(numbers[:0], "a")


@pytest.mark.parametrize("code", ["fn main( {", PRODUCT])
def test_a_wrong_shader_does_not_start(code: str) -> None:
    with pytest.raises(WiringError, match="cannot run its shader"), Workbench("gpu.shader", code=code):
        pass


@pytest.mark.parametrize("family", ["vision", "video", "inference", "gpu", "browser", "web"])
def test_the_example_of_each_template_can_be_added(family: str) -> None:
    with Graph() as graph, Network(graph, "all") as net:
        for info in templates(family):
            net.add(info.name.replace(".", "_"), template(info.name, **info.example))
        net.check()


PAGE = """<body style="background: rgb(0, 0, 255)"><h1>Kiln</h1><script>
const inner = "127.0.0.1:PORT";
const socket = new WebSocket(`ws://${inner}/`);
const peer = new RTCPeerConnection({iceServers: [{urls: `stun:${inner}`},
  {urls: `turn:${inner}?transport=tcp`, username: "a", credential: "b"}]});
peer.createDataChannel("x");
Promise.allSettled([
  fetch(`http://${inner}/`), fetch("/moved"), fetch("file:///etc/passwd"),
  new Promise((done) => (socket.onclose = done)),
  peer.setLocalDescription().then(() => new Promise((done) => setTimeout(done, 500))),
]).then(() => document.body.insertAdjacentHTML("beforeend", "<p>tried</p>"));
</script><iframe src="http://127.0.0.1:PORT/"></iframe>"""


@pytest.fixture
def site() -> Iterator[tuple[str, Effects]]:
    """A page that tries to reach a port which is not allowed. Afterwards, nothing may have arrived there."""
    with socket.create_server(("127.0.0.1", 0)) as inner, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        port = inner.getsockname()[1]
        datagrams.bind(("127.0.0.1", port))

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response({"/": 200, "/moved": 302}.get(self.path, 404))
                self.send_header("location", f"http://127.0.0.1:{port}/")
                self.send_header("content-type", "text/html")
                self.end_headers()
                self.wfile.write(PAGE.replace("PORT", str(port)).encode() if self.path == "/" else b"no")

            def log_message(self, format: str, *args: Any) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            address = f"127.0.0.1:{server.server_port}"
            yield f"http://{address}/", Effects(http=[address], programs=["chromium"])
            server.shutdown()
        for listener, take in ((inner, inner.accept), (datagrams, lambda: datagrams.recv(99))):
            listener.setblocking(False)
            with pytest.raises(BlockingIOError):
                take()


@pytest.mark.covers("R74")
def test_a_page_gives_its_text_and_reaches_only_what_is_allowed(site: tuple[str, Effects]) -> None:
    url, effects = site
    with Workbench("browser.page", effects, selector="body:has(p)") as bench:
        assert bench.result(url, "url").split() == ["Kiln", "tried"]
        assert "404" in bench.failure(f"{url}absent", "url")
        for wrong in (f"{url}moved", "file:///etc/passwd", "http://127.0.0.1:1/"):
            assert bench.failure(wrong, "url")
    with pytest.raises(EffectDenied, match="programs"), Workbench("browser.page", effects, program="sh"):
        pass


def test_a_page_gives_its_picture(site: tuple[str, Effects]) -> None:
    with Workbench("browser.page", site[1], returns="picture", width=500, height=400) as bench:
        picture = Pillow.open(io.BytesIO(bench.result(site[0], "url")))
    assert (picture.size, picture.convert("RGB").getpixel((490, 390))) == ((500, 400), (0, 0, 255))

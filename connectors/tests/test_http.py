"""The HTTP source and sink, against a server that fails in each way."""

import base64
import gzip
import json
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from connectors.tests.support.direct import (
    TRACE_ID,
    TRACEPARENT,
    declared,
    events_of,
    opened,
    read_until,
)
from connectors.tests.support.http_server import Answer, HttpServer, Request
from meshfold.connectors import HttpSink, HttpSource, Influx, Setup, Sink, Source
from meshfold.connectors.conformance import SinkConformance, SourceConformance
from meshfold.core import Graph, Retry
from meshfold.core.errors import ConfigError, Rejected
from meshfold_connectors.conformance.harness import NUMBERS, RESULTS, Harness, until
from meshfold_mesh.connectors.side_routes import quality_route


def parameter(request: Request, name: str) -> str:
    return parse_qs(urlsplit(request.target).query).get(name, [""])[0]


@cache
def compressed_zeros() -> bytes:
    packer = zlib.compressobj(1, wbits=31)
    return gzip.compress(b"".join(packer.compress(bytes(1 << 20)) for _ in range(70)) + packer.flush())


class Meter(HttpServer):
    """It has a current value, and a log that is read with a cursor."""

    def __init__(self, *, has_log: bool) -> None:
        super().__init__()
        self._has_log = has_log
        self.is_polled = not has_log
        self._values: list[object] = [] if has_log else [0]
        self._costly: list[Answer] = []
        self.answer = self._answer

    def _answer(self, request: Request) -> Answer:
        if self._costly:
            return self._costly.pop()
        if not self._has_log:
            return 200, self._values[-1], {}
        rows = [{"id": number + 1, "value": value} for number, value in enumerate(self._values)]
        return 200, {"items": rows[int(parameter(request, "after") or 0) :][:7]}, {}

    def connector(self) -> Callable[[], Source]:
        log = {"cursor": "last(items).id", "next_page": "last(items).id"}
        url = self.url + "?after={cursor}" * self._has_log
        log_options: Any = log | {"fields": {"each": "items", "value": "value"}} if self._has_log else {}
        return partial(HttpSource, url, every="50ms", timeout="2s", key="meter", **log_options)

    async def send(self, numbers: Sequence[int]) -> None:
        self._values += numbers

    async def send_bad(self) -> None:
        self._values.append("broken")

    async def send_costly(self) -> None:
        self._costly.append((200, compressed_zeros(), {"Content-Encoding": "gzip, gzip"}))

    async def send_text(self, text: str) -> None:
        line = text.replace("\n", "\n ")
        headers = {"Link": line, "Content-Type": f"text/plain; {line}", "Set-Cookie": f"a={line[:9000]}"}
        self._costly.append((200, {"items": []} if self._has_log else 0, headers))
        await until(lambda: not self._costly)


@pytest.mark.slow
class TestSource(SourceConformance):
    @pytest.fixture(params=[False, True], ids=["current value", "cursor"])
    def peer(self, request: pytest.FixtureRequest) -> Meter:
        return Meter(has_log=request.param)


class Collector(HttpServer):
    """It honours the idempotency key, and rejects negative numbers."""

    def __init__(self, form: Any) -> None:
        super().__init__()
        self._format = form
        self._values_max = 1000
        self.is_exactly_once = form == "single"
        self._by_key: dict[str, list[float]] = {}
        self.answer = self._answer

    def _answer(self, request: Request) -> Answer:
        document = json.loads(request.body)
        values = document if isinstance(document, list) else [document]
        if len(values) > self._values_max:
            return 413, b"", {}
        if min(values) < 0:
            return 422, {"error": "negative"}, {}
        assert self._by_key.setdefault(request.headers["Idempotency-Key"], values) == values
        return 201, b"", {}

    def use_smallest_limits(self) -> None:
        self._values_max = 7

    def connector(self) -> Callable[[], Sink]:
        return partial(HttpSink, self.url, format=self._format)

    async def received(self) -> list[float]:
        return [value for values in list(self._by_key.values()) for value in values]

    async def rejected_event(self) -> tuple[float, str]:
        return -1.0, "a"


@pytest.mark.slow
class TestSink(SinkConformance):
    @pytest.fixture(params=["single", "array"])
    def peer(self, request: pytest.FixtureRequest) -> Collector:
        return Collector(request.param)


@pytest.fixture
def server() -> Iterator[HttpServer]:
    yield from HttpServer.fixture()


async def serve(server: HttpServer, *answers: Answer) -> None:
    """Give these answers in turn, and then the last one again."""
    server.answer = lambda _: answers[min(len(server.requests), len(answers)) - 1]
    await server.start()


async def values_of(source: Source, count: int, **options: Any) -> list[Any]:
    async with opened(source, **options):
        return [item.value for item in await read_until(source, lambda items: len(items) >= count)]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"cursor": "watt"}], ids=["", "cursor"])
async def test_an_error_response_is_bad_quality_and_a_problem_and_never_a_reading(
    bench: Harness, server: HttpServer, options: Any
) -> None:
    await serve(server, (200, {"watt": 1500}, {}), (503, {"watt": 0}, {}))
    events = bench.collect(NUMBERS)
    qualities = bench.collect(quality_route(NUMBERS))
    source = HttpSource(
        server.url + "?after={cursor}" * bool(options), every="50ms", fields={"value": "watt"}, **options
    )
    async with bench.gateway(source) as (node, _):
        await bench.until_problem(node, "responded with 503")
        await until(lambda: qualities and qualities[-1].value.quality == "bad")
        server.answer = lambda _: (200, {"watt": 1600}, {})
        await until(lambda: qualities[-1].value.quality == "good" and len(events) > 1)
    assert {event.value for event in events} == {1500, 1600}


@pytest.mark.parametrize(
    ("options", "first", "headers"),
    [
        ({}, {}, {"Link": '</a?page=1>; rel="first", </a?page=2>; rel="next"'}),
        (
            {},
            {},
            {"Link": '</a;b>; title="rel=next, <c>"; rel=up, </a?page=2>; title="a=b"; rel="Next last"'},
        ),
        ({"next_page": "links.next"}, {"links": {"next": "?page=2"}}, {}),
        ({"next_page": "token"}, {"token": 2}, {}),
        ({"next_page": "headers['x-next']"}, {}, {"X-Next": "2"}),
    ],
)
async def test_a_poll_reads_all_pages(server: HttpServer, options: Any, first: Any, headers: Any) -> None:
    # The last page links to itself.
    await serve(server, (200, first | {"items": [1, 2]}, headers), (200, first | {"items": [3]}, headers))
    query = "" if options.get("next_page") in (None, "links.next") else "?page={page}"
    source = HttpSource(f"{server.url}/a{query}", every="1h", fields={"each": "items"}, **options)
    assert await values_of(source, 3) == [1, 2, 3]
    assert [request.target for request in server.requests] == ["/a", "/a?page=2"]
    assert source._position.poll is None


@pytest.mark.parametrize(
    ("answer", "options", "error"),
    [
        ((200, 1, {"Link": '<http://other.local/>; rel="next"'}), {}, "on another server"),
        ((302, 1, {"Location": "http://other.local/"}), {}, "302: http://other.local/"),
        ((200, b"1" * (9 << 20), {}), {}, "is larger than"),
        ((200, gzip.compress(b"12")[:-9], {"Content-Encoding": "gzip"}), {}, "incomplete"),
        ((200, gzip.compress(b"1") * 99, {"Content-Encoding": "gzip"}), {}, "compressed streams"),
        ((200, b"1", {"Content-Encoding": "zstd"}), {}, "only gzip and deflate"),
        ((200, 1, {}), {"cursor": "last_id"}, "has no value"),
        ((403, b"sesame is wrong", {}), {"token": "sesame"}, "403: REDACTED is wrong"),
    ],
    ids=["link", "redirect", "size", "truncated", "streams", "encoding", "cursor", "secret"],
)
async def test_a_response_that_cannot_be_used_gives_no_reading(
    server: HttpServer, answer: Answer, options: Any, error: str
) -> None:
    await serve(server, answer)
    with pytest.raises((ConfigError, ConnectionError), match=error):
        await values_of(HttpSource(server.url + "?after={cursor}" * ("cursor" in options), **options), 1)


@pytest.mark.parametrize(
    ("encoding", "body"),
    [
        ("GZIP", gzip.compress(b"21") + gzip.compress(b".5")),
        ("deflate", zlib.compress(b"21.5", wbits=-15)),
        ("deflate, gzip", gzip.compress(zlib.compress(b"21.5"))),
        ("utf-8", b"21.5"),
    ],
    ids=range(4),
)
async def test_a_response_is_decompressed(server: HttpServer, encoding: str, body: bytes) -> None:
    await serve(server, (200, body, {"Content-Encoding": encoding}))
    assert await values_of(HttpSource(server.url), 1) == [21.5]


@pytest.mark.parametrize(
    ("charset", "body", "text"),
    [
        ("punycode", b"gre-6ka8i", "gre-6ka8i"),
        ("Latin1", "größe".encode("latin-1"), "größe"),
        ("Shift_JIS", "温度".encode("shift_jis"), "温度"),
    ],
)
async def test_a_server_selects_only_charsets_that_decode_in_one_pass(
    server: HttpServer, charset: str, body: bytes, text: str
) -> None:
    await serve(server, (200, body, {"Content-Type": f"text/plain; charset={charset}"}))
    source = HttpSource(server.url)
    async with opened(source, declared("str")):
        assert [item.value for item in (await source.read()).items] == [text]


async def test_a_key_in_the_query_is_redacted_from_an_echo(server: HttpServer) -> None:
    await server.start()
    server.answer = lambda request: (403, request.target.encode(), {})
    with pytest.raises(ConnectionError, match="line=7&api_key=REDACTED&k=REDACTED"):
        await values_of(HttpSource(f"{server.url}?line=7&api_key=se%2Bsame&k=0123456789abcdef"), 1)


async def test_cookies_do_not_accumulate(server: HttpServer) -> None:
    await server.start()
    server.answer = lambda _: (200, 1, {"Set-Cookie": f"cookie{len(server.requests)}=1"})
    source = HttpSource(server.url, every="1ms")
    async with opened(source):
        await read_until(source, lambda items: len(items) > 55)
    assert max(request.headers.get("Cookie", "").count("=") for request in server.requests) == 50


async def test_a_charset_a_body_and_each_simple_login_are_used(server: HttpServer) -> None:
    await serve(server, (200, "größe".encode("latin-1"), {"Content-Type": "text/plain; charset=ISO-8859-1"}))
    with_user = server.url.replace("//", "//ada@")
    for source in (
        HttpSource(with_user, password="sesame", method="POST", body="{}"),
        HttpSource(server.url, token="sesame "),
        HttpSource(server.url, token="sesame", token_header="X-API-Key"),
    ):
        assert await values_of(source, 1, route=declared("str")) == ["größe"]
    basic, bearer, key = server.requests
    assert (basic.method, basic.body) == ("POST", b"{}")
    assert basic.headers["Authorization"] == f"Basic {base64.b64encode(b'ada:sesame').decode()}"
    assert (bearer.headers["Authorization"], key.headers["X-API-Key"]) == ("Bearer sesame", "sesame")
    assert "Authorization" not in key.headers


@pytest.mark.parametrize("in_form", [False, True])
@pytest.mark.parametrize("expires_in", ["0.001", 3600, None])
async def test_an_access_token_is_renewed_before_it_expires_or_after_a_401(
    server: HttpServer, expires_in: object, in_form: bool
) -> None:
    tokens: list[str] = []
    used: set[str] = set()

    def answer(request: Request) -> Answer:
        login = request.headers["Authorization"]
        if request.target == "/token":
            form = parse_qs(request.body.decode())
            assert (form["grant_type"], form["scope"]) == (["client_credentials"], ["meters"])
            basic = f"Basic {base64.b64encode(b'gateway:a%2Bb').decode()}"
            if not (form.get("client_secret") == ["a+b"] if in_form else login == basic):
                return 401, {"error": "invalid_client"}, {}
            tokens.append(f"token-{len(tokens)}")
            return 200, {"access_token": tokens[-1], "expires_in": expires_in}, {}
        # Each token works once.
        is_valid = login == f"Bearer {tokens[-1]}" and login not in used
        used.add(login)
        return 200 if is_valid else 401, len(tokens), {}

    server.answer = answer
    await server.start()
    source = HttpSource(
        server.url,
        every="10ms",
        token_url=f"{server.url}/token",
        client_id="gateway",
        client_secret=lambda: "a+b",
        token_parameters={"scope": "meters"},
    )
    assert await values_of(source, 3) == [1, 2, 3]


DATE = "Wed, 21 Oct 2015 07:28:00 GMT"


@pytest.mark.parametrize(
    "headers", [{"Retry-After": "600"}, {"Retry-After": DATE.replace(":28", ":38"), "Date": DATE}]
)
async def test_no_request_is_sent_before_retry_after(
    server: HttpServer, headers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(server, (429, b"slow down", headers), (200, b"", {}))
    sink, events = HttpSink(server.url), events_of(NUMBERS, 1.0)
    for error in ("429: slow down", "429: slow down.*again in"):
        with pytest.raises(ConfigError, match=error):
            async with opened(sink):
                await sink.write(events, b"")
    assert len(server.requests) == 1
    clock = type("Clock", (), {"monotonic": staticmethod(lambda: time.monotonic() + 600)})
    monkeypatch.setattr("meshfold_connectors.http_client.time", clock)
    async with opened(sink):
        await sink.write(events, b"")
    assert {request.headers["Idempotency-Key"] for request in server.requests} == {events[0].id}


@pytest.mark.slow
async def test_an_outage_uses_up_no_retries_and_a_rejected_event_blocks_no_other(
    bench: Harness, server: HttpServer
) -> None:
    statuses = iter([503, 429, 500, 401, 200, 400])
    server.answer = lambda _: (next(statuses, 200), b"", {})
    await server.start()
    for number in (1.0, 2.0, 3.0, 4.0):
        await bench.hub.publish(RESULTS, number)
    async with bench.mesh.node("gateway") as node:
        sink = node.sink("up", HttpSink(server.url), of=RESULTS, retry=Retry(0))
        await until(lambda: sink.counters.get("written") == 3)
        await bench.until_problem(node, "has dead letters: 1")
    assert [float(request.body) for request in server.requests] == [1] * 5 + [2, 3, 4]


async def test_a_retried_batch_keeps_its_key_although_events_have_joined(server: HttpServer) -> None:
    await serve(server, (503, b"", {}), (200, b"", {}))
    sink, events = HttpSink(server.url, format="lines", envelope=True), events_of(NUMBERS, 1.0, 2.0, 3.0)
    async with opened(sink):
        with pytest.raises(ConfigError, match="503"):
            await sink.write(events[:2], b"")
        await sink.write(events, b"")
    keys = [request.headers["Idempotency-Key"] for request in server.requests]
    batches = [
        [json.loads(line)["value"] for line in request.body.splitlines()] for request in server.requests
    ]
    assert (batches, keys[0] == keys[1] != keys[2]) == ([[1, 2], [1, 2], [3]], True)


async def test_a_conflict_is_retried_only_after_an_unknown_outcome(server: HttpServer) -> None:
    await serve(server, (504, b"", {}), (409, b"running", {}), (200, b"", {}), (409, b"exists", {}))
    sink, (first, second) = HttpSink(server.url), events_of(NUMBERS, 1.0, 2.0)
    async with opened(sink):
        for status in ("504", "409"):
            with pytest.raises(ConfigError, match=status):
                await sink.write([first], b"")
        await sink.write([first], b"")
        with pytest.raises(Rejected, match="exists"):
            await sink.write([second], b"")


async def test_influxdb_2_names_a_conflict_at_the_end_of_a_long_response(server: HttpServer) -> None:
    conflict = (
        "failure writing points to database: partial write: field type conflict: input field"
        f' "value" on measurement "{"m" * 100}" is type float, already exists as type integer dropped=1'
    )
    server.answer = lambda request: (
        (422, {"code": "unprocessable entity", "message": conflict}, {})
        if b" value=" in request.body
        else (204, b"", {})
    )
    await server.start()
    async with opened(sink := Influx(f"{server.url}/api/v2/write?bucket=b", measurement="m" * 100)):
        await sink.write(events_of(NUMBERS, 1.5), b"")
    assert b" value_float=1.5" in server.requests[-1].body


async def test_the_url_can_have_the_device_and_the_key(server: HttpServer) -> None:
    await serve(server, (200, b"", {}), (404, b"no such press", {}))
    sink = HttpSink(f"{server.url}/{{device}}/tags?name={{key}}", method="PUT")
    await sink.open(Setup("tested", "tested", NUMBERS))
    publish = partial(Graph().publish, NUMBERS, 1.0, key="a&b")
    await sink.write([publish(device="line/7")], b"")
    for device, error in (("press", "no such press"), ("..", "cannot be a part"), (None, "cannot be a part")):
        with pytest.raises(Rejected, match=error):
            await sink.write([publish(device=device)], b"")
    await sink.close()
    assert (server.requests[0].method, server.requests[0].target) == ("PUT", "/line%2F7/tags?name=a%26b")
    assert len(server.requests) == 2


@pytest.mark.slow
async def test_a_trace_continues_from_a_response_to_the_request_of_a_sink(
    bench: Harness, server: HttpServer
) -> None:
    headers = {"Traceparent": TRACEPARENT, "tracestate": "vendor=1"}
    await serve(server, (200, 1.0, {"traceparent": "invalid"}), (200, 2.0, headers))
    events = bench.collect(NUMBERS)
    async with bench.gateway(HttpSource(server.url, every="50ms")):
        await until(lambda: len(events) > 1)
    async with opened(sink := HttpSink(server.url)):
        await sink.write(events[:2], b"")
    untraced, traced = (request.headers for request in server.requests if request.method == "POST")
    assert "traceparent" not in untraced
    assert TRACE_ID in traced["traceparent"] and traced["tracestate"] == "vendor=1"


async def test_a_server_error_says_how_to_skip_its_event(server: HttpServer) -> None:
    server.answer = lambda _: (500, b"", {})
    await server.start()
    events = events_of(RESULTS, 1.0, 2.0)
    async with opened(sink := HttpSink(server.url), RESULTS):
        with pytest.raises(ConfigError, match=f"500.*consumer skip tested --event {events[0].id}"):
            await sink.write(events, b"")

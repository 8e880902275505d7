"""The pages, the cursor and the request templates of the HTTP source."""

import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from connectors.tests.support.direct import opened
from connectors.tests.support.http_server import Answer, HttpServer, Request
from meshfold.connectors import HttpSource, Setup
from meshfold.core.errors import ConfigError
from meshfold_connectors.conformance.harness import NUMBERS
from meshfold_connectors.http_template import RequestTemplate

FIELDS = {"each": "items", "value": "id"}


def query_of(request: Request) -> dict[str, str]:
    return dict(parse_qsl(urlsplit(request.target).query))


class Orders(HttpServer):
    """It lists the records after `since`, ten on each page."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 30
        self.step = 1
        #: by the number of the request, from 1
        self.failures: dict[int, Answer] = {}
        self.answer = self._answer
        self.paged_url = self.url + "?since={cursor}&skip={page}"

    def _answer(self, request: Request) -> Answer:
        query = json.loads(request.body) if request.body else query_of(request)
        since = int(str(query.get("since") or 0).removeprefix("order-"))
        skip = int(query.get("skip") or 0)
        rest = range(since + 1, self.count + 1)[:: self.step][skip:]
        items = [{"id": number, "name": f"order-{number}"} for number in rest[:10]]
        link = {"Link": f'<?since={since}&skip={skip + 10}>; rel="next"'} if rest[10:] else {}
        page = {"items": items, "newest": self.count, "next": skip + 10 if link else None}
        return self.failures.get(len(self.requests), (200, page, link))


@pytest.fixture
async def orders() -> AsyncIterator[Orders]:
    server = Orders()
    await server.start()
    yield server
    server.kill()


class Runner:
    """Saves offsets and opens a source again after a failure, as a node does."""

    def __init__(self, server: HttpServer, make: Callable[[], HttpSource]) -> None:
        self._server = server
        self._make = make
        self._offset: bytes | None = None
        self.problems = Setup("tested", "tested", NUMBERS).problems
        self.values: list[float] = []

    async def run(self, requests: int) -> None:
        end = len(self._server.requests) + requests
        while len(self._server.requests) < end:
            source = self._make()
            with contextlib.suppress(ConfigError, ConnectionError):
                await source.open(Setup("tested", "tested", NUMBERS, self._offset, problems=self.problems))
                while True:
                    readings = await source.read()
                    self.values += [item.value for item in readings.items if item.quality == "good"]
                    self._offset = readings.offset or self._offset
                    if len(self._server.requests) >= end:
                        break
            await source.close()


@pytest.mark.slow
@pytest.mark.parametrize("paging", ["query", "body", "link"])
@pytest.mark.parametrize(
    ("step", "cursor"),
    [
        (1, "last(items).id"),
        (1, "last(items).name"),
        (1, "newest"),
        (-1, "items[0].id"),
        (-1, "items[0].name"),
        (-1, "newest"),
    ],
)
async def test_each_record_is_read_once_although_pages_fail(
    orders: Orders, paging: str, step: int, cursor: str
) -> None:
    orders.step = step
    orders.failures = {2: (503, b"", {}), 4: (200, b"<html>maintenance", {}), 5: (404, b"", {})}
    options: dict[str, Any] = {
        "query": {"url": orders.paged_url, "next_page": "next"},
        "body": {
            "url": orders.url,
            "method": "POST",
            "body": '{"since": {cursor}, "skip": {page}}',
            "next_page": "next",
        },
        "link": {"url": orders.url + "?since={cursor}"},
    }
    runner = Runner(orders, partial(HttpSource, every="1ms", fields=FIELDS, cursor=cursor, **options[paging]))
    await runner.run(8)
    orders.count = 45
    await runner.run(4)
    assert sorted(runner.values) == list(range(1, 46)) and not runner.problems.open()


async def test_a_record_that_is_added_during_a_poll_is_read_by_the_next(orders: Orders) -> None:
    orders.step = -1
    source = HttpSource(
        orders.paged_url, every="1ms", fields=FIELDS | {"id": "id"}, cursor="newest", next_page="next"
    )
    runner = Runner(orders, lambda: source)
    await runner.run(1)
    orders.count = 31
    await runner.run(5)
    assert set(runner.values) == set(range(1, 32))


async def test_a_poll_begins_again_if_its_page_has_expired(orders: Orders) -> None:
    orders.failures = {number: (410, b"", {}) for number in (2, 3, 4)}
    source = HttpSource(orders.paged_url, every="1ms", fields=FIELDS, cursor="newest", next_page="next")
    runner = Runner(orders, lambda: source)
    await runner.run(8)
    assert runner.values == [*range(1, 11), *range(1, 31)] and "repeated" in str(runner.problems.lines())


@pytest.mark.parametrize("next_page", [None, "message_time"])
async def test_only_a_next_page_skips_the_interval(orders: Orders, next_page: str | None) -> None:
    orders.answer = lambda _: (200, 5, {})
    source = HttpSource(orders.url + "?from={cursor}", every="1h", cursor="message_time", next_page=next_page)
    async with opened(source):
        assert (source._due_s > time.monotonic()) == (next_page is None)


async def test_the_periods_of_polls_leave_no_gap_across_failures_and_restarts(orders: Orders) -> None:
    orders.failures = {2: (503, b"", {})}
    orders.count = 1
    url = orders.url + "?from={last_poll_time:ns}&to={poll_time:ns}"
    await Runner(orders, partial(HttpSource, url, every="1ms", fields=FIELDS)).run(4)
    first, _, second, third = map(query_of, orders.requests)
    assert first["from"] < first["to"] == second["from"] < second["to"] == third["from"]


async def test_a_cursor_that_cannot_pass_a_full_page_is_a_problem(orders: Orders) -> None:
    records = [{"id": number, "at": min(number, 5)} for number in range(30)]

    def answer(request: Request) -> Answer:
        return (
            200,
            {"items": [row for row in records if row["at"] >= int(query_of(request)["from"])][:10]},
            {},
        )

    orders.answer = answer
    source = HttpSource(
        orders.url + "?from={cursor}",
        every="1ms",
        fields=FIELDS | {"id": "id"},
        cursor="last(items).at",
        initial_cursor=0,
    )
    runner = Runner(orders, lambda: source)
    await runner.run(3)
    assert "does not advance from '5'" in str(runner.problems.lines())
    del records[8:]
    await runner.run(1)
    assert not runner.problems.open()


@pytest.mark.parametrize(
    ("content_type", "body", "expected"),
    [
        ("application/json", '[{cursor}, "> {cursor}", "{page}"]', r'["a&\"", "> a&\"", null]'),
        ("application/json", "[{poll_time:ms}, {poll_time}]", '[1500, "1970-01-01T00:00:01.500Z"]'),
        ("application/x-www-form-urlencoded", "p={page}&c={cursor}&y={poll_time:%Y}", "c=a%26%22&y=1970"),
        ("text/xml", "<c>{cursor}</c>", "<c>a&amp;&quot;</c>"),
    ],
)
def test_a_value_cannot_change_the_structure_of_a_request(
    content_type: str, body: str, expected: str
) -> None:
    template = RequestTemplate("http://erp/{cursor}?page={page}", body, content_type)
    values: Any = {"cursor": 'a&"', "page": None, "poll_time": 1_500_000_000}
    assert (template.url(values), template.body(values)) == ("http://erp/a%26%22", expected.encode())
    with pytest.raises(ConfigError, match="part of the path"):
        template.url(values | {"cursor": ".."})

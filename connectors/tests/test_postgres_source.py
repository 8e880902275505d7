"""The source for PostgreSQL against a real server."""

import re
from dataclasses import dataclass
from functools import partial

import asyncpg
import pytest

from connectors.tests.support.direct import opened, outcomes
from connectors.tests.support.real_peers import Database
from meshfold.connectors import PostgresSource
from meshfold.connectors.conformance import SourceConformance
from meshfold.core import route
from meshfold.core.errors import ConfigError
from meshfold_connectors import postgres_source
from meshfold_connectors.conformance.harness import close_connections

pytestmark = pytest.mark.slow


@dataclass
class Contract:
    customer: str
    cents: float | None
    fields: list[str]


CONTRACTS = route("gateway/erp/contracts", Contract | None, retention="1h", latest=True)
PRICES = route("gateway/erp/prices", float | None, retention="1h", latest=True)


class Table(Database):
    async def start(self):
        await super().start()
        await self.query("CREATE TABLE IF NOT EXISTS numbers (id int, value text)")

    def connector(self):
        query = "SELECT * FROM numbers ORDER BY id"
        return partial(PostgresSource, self.url, query=query, key_column="id", every="100ms")

    async def send(self, numbers):
        await self.query(f"INSERT INTO numbers SELECT n, n FROM unnest(ARRAY{list(numbers)}) AS n")

    async def send_bad(self):
        await self.query("INSERT INTO numbers VALUES (0, 'many')")

    async def rows(self, into, query, **settings):
        source = PostgresSource(self.url, query=query, **{"key_column": "id"} | settings)
        async with opened(source, into):
            return (await source.read()).items


@pytest.fixture
def peer():
    yield from Table.fixture()


class TestSource(SourceConformance):
    pass


async def test_columns_become_the_key_the_time_and_the_value(peer):
    await peer.start()
    query = """
        SELECT * FROM (VALUES
            (7, '2026-03-01 00:00:00.000001+01'::timestamptz, 'O''Hara "x"', 30.25, ARRAY['a']),
            (8, 'epoch', 'Li', NULL, '{}'), (9, '-infinity', 'Li', 1, '{}'), (10, 'epoch', NULL, 1, '{}')
        ) AS contracts (id, "valid from", customer, cents, fields) -- all of them
    """
    rows = await peer.rows(CONTRACTS, query, time_column="valid from")
    assert [(row.key, row.time, row.value) for row in rows[:2]] == [
        ("7", 1_772_319_600_000_001_000, Contract('O\'Hara "x"', 30.25, ["a"])),
        ("8", 0, Contract("Li", None, [])),
    ]
    assert [(row.key, row.quality) for row in rows[2:]] == [("9", "refused"), ("10", "refused")]
    rows = await peer.rows(PRICES, "SELECT * FROM (VALUES ('a', 1.5), ('b', NULL)) AS prices (id, value);")
    assert outcomes(rows) == {"a": 1.5, "b": None}


async def test_a_query_that_does_not_fit_gives_no_rows(peer, monkeypatch):
    monkeypatch.setattr(postgres_source, "RESULT_BYTES_MAX", 1000)
    await peer.start()
    await peer.query("CREATE SEQUENCE counter")
    for query, settings, text in [
        ("SELECT generate_series(1, 1000000000) AS id, 1 AS a", {"rows_max": 3}, "more than 3 rows"),
        ("SELECT 1 AS id, repeat('1', 2000) AS a", {}, "has more than"),
        ("SELECT 1 AS meter, 1 AS a", {}, "no column id"),
        ("SELECT 1 AS id, 1 AS a, 2 AS a", {}, "same name"),
        ("SELECT 1 AS id, 1 AS a, 2 AS b", {}, "2 columns for the value"),
        ("SELECT 1 AS id, 1 AS a, current_date AS since", {"time_column": "since"}, "AT TIME ZONE"),
        ("SELECT 1 AS id, nextval('counter')", {}, "read-only transaction"),
        ("DELETE FROM numbers RETURNING *", {}, "syntax error"),
        ("SELECT 1 AS id, pg_sleep(600)::text", {"timeout": "100ms"}, "statement timeout"),
    ]:
        with pytest.raises((ConfigError, asyncpg.PostgresError), match=re.escape(text)):
            await peer.rows(PRICES, query, **settings)


@pytest.mark.parametrize("idle_s", [0, 60])
async def test_a_closed_connection_is_no_failure_and_an_empty_result_is_returned(peer, monkeypatch, idle_s):
    monkeypatch.setattr(postgres_source, "IDLE_S", idle_s)
    await peer.start()
    await peer.send([1])
    source = peer.connector()()
    async with opened(source, PRICES):
        assert outcomes((await source.read()).items) == {"1": 1}
        close_connections(peer.port)
        await peer.query("DELETE FROM numbers")
        assert not (await source.read()).items

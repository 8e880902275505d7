"""The sink for PostgreSQL against a real server."""

import asyncio
import math
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import asyncpg
import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import declared, events_of, opened
from connectors.tests.support.real_peers import Database
from mesh.tests.support.versions import replace, withdraw
from mesh.tests.support.window_results import hourly_result, result, store
from meshfold.connectors import Postgres, Setup, Sink, Tls
from meshfold.connectors.conformance import SinkConformance
from meshfold.core import Graph, route, sum_
from meshfold.core.errors import ConfigError, Rejected
from meshfold_connectors.conformance.harness import RESULTS, Harness, until
from meshfold_core.model.registry import Action, Taint
from meshfold_ops.lookup.consumers import find_consumer, listed_tasks, submit_command
from meshfold_security import Capability

pytestmark = pytest.mark.slow

OWN_TABLE = "CREATE TABLE numbers (time timestamptz, device text, key text, event_id text, value float8 {})"


class Table(Database):
    is_exactly_once = True

    def connector(self) -> Callable[[], Sink]:
        return partial(Postgres, self.url, table="numbers")

    async def received(self) -> list[float]:
        return [value for (value,) in await self.query("SELECT value FROM numbers ORDER BY value")]

    async def recreate(self) -> None:
        await self.query("DROP TABLE numbers")

    async def rejected_event(self) -> tuple[float, str]:
        """A unique key of the table's owner refuses it."""
        await self.query(OWN_TABLE.format("UNIQUE, UNIQUE (time, event_id)"))
        return 1.0, "again"


@pytest.fixture
def peer() -> Iterator[Table]:
    yield from Table.fixture()


class TestSink(SinkConformance):
    pass


async def test_sinks_that_start_together_create_their_tables_without_a_failure(peer: Table) -> None:
    async def open_one(table: str) -> None:
        async with opened(Postgres(peer.url, table=table)):
            pass

    await peer.start()
    await asyncio.gather(*(open_one(f"numbers_{index % 2}") for index in range(8)))


async def test_what_a_restored_backup_or_table_lacks_is_written_again(peer: Table, bench: Harness) -> None:
    async def write_up_to(last: int) -> None:
        async def is_complete() -> bool:
            return await peer.received() == list(range(last + 1))

        await bench.hub.publish(RESULTS, float(last))
        await until(is_complete)

    await peer.start()
    async with bench.gateway(peer.connector()()):
        await write_up_to(0)
        peer.kill()
        peer.copy(peer.data, peer.folder / "backup")
        await peer.start()
        await write_up_to(1)
        await write_up_to(2)
        peer.kill()
        peer.copy(peer.folder / "backup", peer.data)
        await peer.start()
        await write_up_to(3)
        # Only the table, and while the connection stays open.
        await peer.query("DELETE FROM numbers WHERE value > 1")
        await write_up_to(4)


async def test_a_large_offset_is_appended_to_and_never_mixed_with_that_of_another_node(peer: Table) -> None:
    async def stored() -> object:
        async with opened(peer.connector()(), RESULTS) as offset:
            return offset

    async def sizes() -> list[int]:
        rows = await peer.query("SELECT length(sink_offset) FROM meshfold_offsets WHERE route LIKE '% %'")
        return sorted(size for (size,) in rows)

    await peer.start()
    first, second = (peer.connector()() for _ in range(2))
    async with opened(first, RESULTS), opened(second, RESULTS):
        offset = b"a" * 50_000
        for more in (b"", b"b" * 10, b"c" * 20):
            await first.write(events_of(RESULTS, 1.0), offset := offset + more)
        assert (await stored(), await sizes()) == (offset, [10, 20, 50_000])
        await second.write(events_of(RESULTS, 2.0), other := b"z" * 40_000)
        with pytest.raises(ConnectionResetError, match="another node"):
            await first.write(events_of(RESULTS, 3.0), offset + b"d")
        assert (await stored(), await sizes()) == (other, [40_000])
        assert 3.0 not in await peer.received()
        await second.write(events_of(RESULTS, 4.0), b"small")
        assert await stored() == b"small"


async def test_a_result_has_one_row_and_no_older_update_replaces_it(peer: Table) -> None:
    async def rows() -> list[tuple[object, ...]]:
        return await peer.query("SELECT value, provisional FROM numbers ORDER BY value")

    await peer.start()
    # Adding failover gives a consumer another producer id.
    before = partial(result, Graph(name="before"), RESULTS)
    after = partial(result, Graph(name="after"), RESULTS)
    first, second, other = before(1, 10.0), before(1, 11.0, key="high"), before(2, 20.0)
    async with opened(sink := peer.connector()(), RESULTS):
        await sink.write(events_of(RESULTS, 0.0), b"0")
        for events in ([first, other], [second], [first], [second]):
            await sink.write(events, b"1")
        assert await rows() == [(0, False), (11, True), (20, True)]
        final = after(1, 13.0, final=True)
        await sink.write([after(1, 12.0), final, after(2, 21.0)], b"2")
    async with opened(sink := peer.connector()(), RESULTS) as offset:
        assert offset == b"2"
        for events in ([second], [final]):
            await sink.write(events, b"3")
        assert await rows() == [(0, False), (13, False), (21, True)]
        await peer.query("ALTER TABLE numbers ADD CHECK (value < 99)")
        with pytest.raises(Rejected):
            await sink.write([after(2, 99.0)], b"4")
        await sink.write([before(1, 14.0, final=True)], b"4")
        assert await rows() == [(0, False), (13, False), (14, False), (21, True)]
    async with opened(sink, RESULTS) as offset:
        assert offset == b"4"


def hour(number: int) -> datetime:
    return datetime(1970, 1, 1, number, tzinfo=UTC)


async def test_a_table_of_an_earlier_release_gets_the_bounds_of_windows_if_it_can(peer: Table) -> None:
    async def rows() -> list[tuple[object, ...]]:
        return await peer.query("SELECT value, window_start, window_end FROM numbers ORDER BY value")

    await peer.start()
    provisional = result(graph := Graph(), RESULTS, 1, 1.0)
    async with opened(sink := peer.connector()(), RESULTS):
        await sink.write([provisional], b"1")
    await peer.query("ALTER TABLE numbers DROP window_start, DROP window_end")
    await peer.query("CREATE USER writer")
    await peer.query("GRANT ALL ON numbers, meshfold_offsets TO writer")

    # Only its owner may change a table.
    setup = Setup("tested", "tested", RESULTS)
    writer = Postgres(peer.url.replace("plant@", "writer@"), table="numbers")
    try:
        await writer.open(setup)
        await writer.write([hourly_result(RESULTS, 20)], b"2")
        (warning,) = setup.problems.open()
        assert warning.severity == "warning"
        await peer.query(warning.fix.removeprefix("run: "))
        await writer.write([hourly_result(RESULTS, 21)], b"3")
        assert not setup.problems.open()
    finally:
        await writer.close()
    assert await rows() == [(1, None, None), (20, None, None), (21, hour(21), hour(22))]

    # A column that the owner has added as a workaround stays as it is.
    await peer.query("ALTER TABLE numbers DROP window_start, DROP window_end")
    await peer.query("ALTER TABLE numbers ADD window_start timestamptz GENERATED ALWAYS AS (time) STORED")
    final = result(graph, RESULTS, 1, 2.0, final=True)
    async with opened(sink, RESULTS):
        await sink.write([final, *events_of(RESULTS, 3.0), hourly_result(RESULTS, 22)], b"4")
    ends = [(2, hour(0) + timedelta(minutes=1)), (3, None), (20, None), (21, None), (22, hour(23))]
    assert [(value, end) for value, _, end in await rows()] == ends


async def test_a_row_from_partial_state_is_marked(peer: Table) -> None:
    graph = Graph()
    await peer.start()
    for values in ([1.0], [2.0, 3.0], [4.0]):
        events = [
            graph.publish(RESULTS, value, taints=[Taint.STATE_PARTIAL] * (value == 2)) for value in values
        ]
        async with opened(sink := peer.connector()(), RESULTS):
            await sink.write(events, b"1")
    rows = await peer.query("SELECT value, state_partial FROM numbers ORDER BY value")
    assert rows == [(1, False), (2, True), (3, False), (4, False)]


async def test_a_provisional_row_appears_at_once_and_the_final_one_replaces_it(
    peer: Table, bench: Harness
) -> None:
    async def has(value: float) -> bool:
        return await peer.received() == [value]

    await peer.start()
    async with bench.gateway(peer.connector()()):
        for value, final in ((1.0, False), (2.0, False), (3.0, True)):
            await store(bench.hub, RESULTS, 1, value, final=final)
            await until(partial(has, value))


async def test_a_rewind_upstream_leaves_only_the_corrected_rows(peer: Table, bench: Harness) -> None:
    """The fixed code changes one sum, and removes the one that was written last."""
    hub = bench.hub
    readings, minutes = (
        route(f"{hub.name}/fuel/{name}", float, retention="1d") for name in ("raw", "minutes")
    )
    is_fixed = False

    def litres(value: float) -> list[float]:
        return [value] if not is_fixed else [2 * value] * (value < 100)

    async def has(*values: float) -> bool:
        return await peer.received() == sorted(values)

    await peer.start()
    (
        hub.pipe(readings)
        .flat_map(litres)
        .tumbling_window("1m", aggregate=sum_())
        .into(minutes, name="minutes")
    )
    hub.pipe(minutes).tumbling_window("1h", aggregate=sum_()).into(RESULTS, name="hours")
    async with bench.gateway(peer.connector()()):
        await store(hub, RESULTS, 1, 0.5, final=True)
        for minute, value in ((0, 1.0), (60, 2.0), (90, 3.0), (120, 100.0), (180, 100.0)):
            await hub.publish(
                readings, value, time=datetime(2020, 1, 1, tzinfo=UTC) + timedelta(minutes=minute)
            )
        await until(partial(has, 0.5, 1.0, 5.0, 100.0))
        is_fixed = True
        since_ns = int(datetime(2020, 1, 1, 1, 15, tzinfo=UTC).timestamp()) * 10**9

        async def is_listed() -> bool:
            return len(await listed_tasks(hub)) == 3

        await until(is_listed)
        bench.mesh.grant("operator", Capability(Action.KEY_ADMIN | Action.META_READ, ">"))
        async with bench.mesh.node("operator") as operator:
            await submit_command(
                operator, await find_consumer(operator, "minutes"), "seek_backward", since_ns
            )
        await until(partial(has, 0.5, 1.0, 8.0))
        await store(hub, RESULTS, 2, 0.25, final=True)
        await until(partial(has, 0.25, 0.5, 1.0, 8.0))


#: Records the values that each transaction commits.
AUDIT = """
    CREATE TABLE versions (id bigint PRIMARY KEY, numbers float8[]);
    CREATE FUNCTION audit() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO versions VALUES (txid_current(), ARRAY(SELECT value FROM numbers ORDER BY time))
            ON CONFLICT (id) DO UPDATE SET numbers = excluded.numbers;
        RETURN NULL;
    END $$;
    CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON numbers
        FOR EACH STATEMENT EXECUTE FUNCTION audit()
"""


async def test_no_query_sees_both_versions_of_a_rewound_row_or_neither(peer: Table, bench: Harness) -> None:
    hub = bench.hub
    readings = route(f"{hub.name}/fuel/raw", float, retention="1d")
    factor = 1

    async def has(*values: float) -> bool:
        return await peer.received() == list(values)

    async def is_listed() -> bool:
        return len(await listed_tasks(hub)) == 2

    await peer.start()
    scaled = hub.pipe(readings).map(lambda litres: factor * litres)
    scaled.tumbling_window("1m", aggregate=sum_()).into(RESULTS, name="sums")
    for minute, value in enumerate((1.0, 2.0, 3.0, 0.0)):
        await hub.publish(readings, value, time=datetime(2020, 1, 1, tzinfo=UTC) + timedelta(minutes=minute))
    bench.mesh.grant("operator", Capability(Action.KEY_ADMIN | Action.META_READ, ">"))
    async with bench.gateway(peer.connector()()):
        await until(partial(has, 1, 2, 3))
        await until(is_listed)
        owner = await asyncpg.connect(peer.url, ssl=False)
        await owner.execute(AUDIT)
        await owner.close()
        factor = 10
        async with bench.mesh.node("operator") as operator:
            await submit_command(operator, await find_consumer(operator, "sums"), "seek_backward", None)
        await until(partial(has, 10, 20, 30))
    versions = [numbers for (numbers,) in await peer.query("SELECT numbers FROM versions")]
    assert {len(numbers) for numbers in versions} == {3}


@dataclass
class Before:
    count: int
    at: datetime
    note: str | None


@dataclass
class After(Before):
    parts: list[int]


async def test_an_event_that_is_written_again_fills_a_new_column_unless_updates_are_denied(
    peer: Table,
) -> None:
    await peer.start()
    at = datetime(2030, 1, 31, tzinfo=UTC)
    records = route("hub/line/records", After)
    events = events_of(records, After(1, at, "new", [3]))

    async def write_again(url: str) -> list[tuple[object, ...]]:
        sink = Postgres(url, table="numbers")
        async with opened(sink, records):
            await sink.write([*events, *events], b"1")
        return await peer.query("SELECT count, parts FROM numbers")

    await write_again(peer.url)
    await peer.query("ALTER TABLE numbers DROP COLUMN parts")
    assert await write_again(peer.url) == [(1, "[3]")]
    await peer.query("UPDATE numbers SET parts = NULL")
    await peer.query("CREATE ROLE appender LOGIN")
    await peer.query("GRANT SELECT, INSERT ON numbers TO appender")
    await peer.query("GRANT ALL ON meshfold_offsets TO appender")
    assert await write_again(re.sub(r"//[^@]*@", "//appender@", peer.url)) == [(1, None)]


async def test_fields_become_columns_also_in_the_next_version(peer: Table) -> None:
    await peer.start()
    at = datetime(2030, 1, 31, tzinfo=UTC)
    for value in (Before(1, at, None), After(2, at, 'a "b"', [3])):
        records = route("hub/line/records", type(value))
        sink = Postgres(peer.url, table='public.Odd "name"')
        async with opened(sink, records):
            await sink.write(events_of(records, value), b"1")
            with pytest.raises(Rejected):
                await sink.write(events_of(records, After(3, at, "\0", [])), b"2")
    rows = await peer.query('SELECT count, at, note, parts FROM "Odd ""name""" ORDER BY 1')
    assert rows == [(1, at, None, None), (2, at, 'a "b"', "[3]")]

    sink = Postgres(peer.url, table="numbers", refill=False)
    await peer.query(OWN_TABLE.format(""))
    with pytest.raises(ConfigError, match="CREATE UNIQUE INDEX"):
        async with opened(sink, RESULTS):
            await sink.write(events_of(RESULTS, 1.0), b"1")
    await peer.query("CREATE UNIQUE INDEX ON numbers (time, event_id)")
    async with opened(sink, RESULTS) as offset:
        assert offset == b""
        await sink.write(events_of(RESULTS, math.inf), b"7")
        assert await peer.query("DELETE FROM numbers RETURNING value") == [(math.inf,)]
    async with opened(sink, RESULTS) as offset:
        assert offset == b"7"


async def test_it_logs_in_only_with_what_it_was_given(
    peer: Table, certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = "hostssl all gateway 127.0.0.1/32 scram-sha-256 clientcert=verify-ca"
    peer.secure(certificates.server, rule)
    await peer.start()
    await peer.query("CREATE USER gateway SUPERUSER PASSWORD 'sesame'")
    (tmp_path / ".postgresql").mkdir()
    client = certificates.client
    for source, name in (
        (client.ca, "root.crt"),
        (client.cert, "postgresql.crt"),
        (client.key, "postgresql.key"),
    ):
        shutil.copy(str(source), tmp_path / ".postgresql" / name)
    (tmp_path / ".pgpass").write_text("*:*:*:*:sesame\n")
    (tmp_path / ".pgpass").chmod(0o600)
    for name, text in {"HOME": str(tmp_path), "PGPASSWORD": "sesame", "PGSSLMODE": "require"}.items():
        monkeypatch.setenv(name, text)
    make = partial(Postgres, peer.url.replace("plant@", "gateway@"), table="numbers")
    for sink in (
        make(password="sesame"),
        make(tls=client),
        make(password="sesame", tls=Tls(client.ca)),
        make(password="sesame", tls=Tls(None, client.cert, client.key)),
    ):
        with pytest.raises((asyncpg.InvalidAuthorizationSpecificationError, OSError)):
            async with opened(sink):
                pass
    async with opened(make(password=lambda: "sesame", tls=client)):
        pass


async def test_columns_are_widened_without_changing_a_stored_value(peer: Table) -> None:
    await peer.start()
    await peer.query(OWN_TABLE.replace("float8", "smallint").format(", UNIQUE (time, event_id)"))
    for table, values in (("created", [90, 88.5, 3]), ("numbers", [1, 2**60 + 1, 0.5])):
        for value in values:
            numbers = route("hub/line/numbers", type(value))
            async with opened(sink := Postgres(peer.url, table=table), numbers):
                await sink.write(events_of(numbers, value), b"1")
        assert [value for (value,) in await peer.query(f"SELECT value FROM {table} ORDER BY time")] == values


async def test_an_error_for_every_row_names_its_fix_and_rejects_no_event(peer: Table) -> None:
    await peer.start()
    sink = Postgres(peer.url, table="numbers")
    for change, undo in (
        ("ALTER value TYPE boolean USING true", None),
        ("ADD site text NOT NULL DEFAULT 'a'; ALTER site DROP DEFAULT", None),
        ("DROP CONSTRAINT numbers_pkey", None),
        ("ADD CONSTRAINT closed CHECK (false) NOT VALID", "ALTER TABLE numbers DROP CONSTRAINT closed"),
    ):
        async with opened(sink, RESULTS):
            await sink.write(events_of(RESULTS, 1.5), b"1")
            for step in change.split(";"):
                await peer.query(f"ALTER TABLE numbers {step}")
            with pytest.raises(ConfigError) as raised:
                await sink.write(events_of(RESULTS, 2.5), b"2")
        await peer.query(undo or str(raised.value).partition("run: ")[2])


async def test_a_constraint_rejects_events_only_if_it_accepts_another_row(peer: Table) -> None:
    await peer.start()
    await peer.query("CREATE TABLE allowed (value float8 PRIMARY KEY)")
    await peer.query("CREATE TABLE empty (value float8 PRIMARY KEY)")
    await peer.query("INSERT INTO allowed VALUES (2)")
    bad, good, later = events_of(RESULTS, 1.0, 2.0, 2.0)
    for constraint in ("CHECK (value = 2)", "REFERENCES allowed", "REFERENCES allowed INITIALLY DEFERRED"):
        await peer.query(OWN_TABLE.format(f"{constraint}, UNIQUE (time, event_id)"))
        async with opened(sink := Postgres(peer.url, table="numbers"), RESULTS):
            for events, error in (([bad], ConfigError), ([bad, good], Rejected), ([bad], Rejected)):
                with pytest.raises(error):
                    await sink.write(events, b"1")
            assert await peer.received() == []
            await sink.write([good], b"2")
            with pytest.raises(Rejected):
                await sink.write([bad], b"3")
            await peer.query("ALTER TABLE numbers ADD FOREIGN KEY (value) REFERENCES empty NOT VALID")
            with pytest.raises(ConfigError):
                await sink.write([later], b"3")
        await peer.query("DROP TABLE numbers")


@pytest.mark.parametrize("kind", ["timestamptz(3)", "timestamp", "date", "text"])
async def test_a_time_column_that_changes_times_is_refused_until_it_is_altered(
    peer: Table, kind: str
) -> None:
    await peer.start()
    await peer.query(OWN_TABLE.replace("timestamptz", kind).format(", UNIQUE (time, event_id)"))
    with pytest.raises(ConfigError, match="changes the times") as raised:
        async with opened(peer.connector()()):
            pass
    await peer.query(raised.value.fix.removeprefix("run: "))
    async with opened(sink := peer.connector()()):
        await sink.write(events_of(RESULTS, 1.0), b"")
    assert await peer.received() == [1]


async def test_fields_with_the_names_of_system_columns_are_renamed(peer: Table) -> None:
    await peer.start()
    boxes = declared({"xmin": "float", "xmin_": "float", "ctid": "int"})
    async with opened(sink := peer.connector()(), boxes):
        await sink.write(events_of(boxes, {"xmin": 1.5, "xmin_": 2.5, "ctid": 3}), b"")
        # A pooler in transaction mode would lose those with names.
        named = "SELECT count(*) FROM pg_prepared_statements"
        assert await vars(sink)["_connection"].fetchval(named) == 0
    assert await peer.query("SELECT xmin__, xmin_, ctid_ FROM numbers") == [(1.5, 2.5, 3)]


@pytest.mark.parametrize("may_update", [True, False])
async def test_corrections_replace_and_delete_rows_any_number_of_times(
    peer: Table, monkeypatch: pytest.MonkeyPatch, may_update: bool
) -> None:
    async def write(*events: object) -> None:
        """The table must never seem to have lost its last row."""
        for _ in range(2):
            async with opened(sink := peer.connector()(), RESULTS):
                await sink.write(events, b"offset")
        async with opened(peer.connector()(), RESULTS) as offset:
            assert offset == b"offset"

    async def nothing(_: object) -> str:
        return "NOTHING"

    if not may_update:
        monkeypatch.setattr(Postgres, "_conflict_action", nothing)
    graph = Graph()
    first, second, third, unseen = (
        graph.publish(RESULTS, value, time=10**9) for value in (1.0, 2.0, 3.0, 4.0)
    )
    await peer.start()
    await write(first, second, third)
    await write(withdrawal := withdraw(graph, third))
    assert await peer.received() == [1.0, 2.0]
    await write(replace(graph, replace(graph, first, 11.0), 21.0), replace(graph, unseen, 14.0), unseen)
    assert await peer.received() == [2.0, 14.0, 21.0]
    await write(replace(graph, withdrawal, 13.0), withdraw(graph, second))
    rows = await peer.query("SELECT value, event_id FROM numbers ORDER BY value")
    assert list(map(tuple, rows)) == [(13.0, third.id), (14.0, unseen.id), (21.0, first.id)]


async def test_corrections_of_results_replace_final_and_provisional_rows(peer: Table) -> None:
    graph = Graph()
    final, provisional = (result(graph, RESULTS, minute, 1.0, final=minute == 1) for minute in (1, 2))
    update = result(graph, RESULTS, 2, 2.0)
    await peer.start()
    async with opened(sink := peer.connector()(), RESULTS):
        await sink.write([final, provisional, update], b"1")
        corrections = [
            replace(graph, final, 5.0, _result=(final.result_id, False)),
            withdraw(graph, provisional, _result=(provisional.result_id, False)),
        ]
        await sink.write(corrections, b"2")
    assert list(map(tuple, await peer.query("SELECT value, provisional FROM numbers"))) == [(5.0, False)]


async def test_a_correction_removes_a_mark_that_an_earlier_connection_has_written(peer: Table) -> None:
    graph = Graph()
    marked = graph.publish(RESULTS, 1.0, time=10**9, taints=["STATE_PARTIAL"])
    await peer.start()
    for event in (marked, replace(graph, marked, 1.0)):
        async with opened(sink := peer.connector()(), RESULTS):
            await sink.write([event], b"offset")
    assert list(map(tuple, await peer.query("SELECT value, state_partial FROM numbers"))) == [(1.0, False)]

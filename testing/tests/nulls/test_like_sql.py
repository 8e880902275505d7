"""Filters, windows and joins over records with optional fields give the results of DuckDB."""

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from random import Random
from typing import Any, TypedDict

import duckdb
import pytest

import meshfold as mf
from core.tests.window_kinds import windowed
from meshfold import core
from meshfold.testing import simulate
from testing.tests.nulls.queries import END_S, FIELDS, SECOND, Query, draw_queries, draw_records

pytestmark = pytest.mark.slow

Records = dict[str, list[dict[str, Any]]]


@dataclass
class WithNulls:
    t: int
    i: int | None = None
    f: float | None = None
    b: bool | None = None
    s: str | None = None


class WithAbsentFields(TypedDict, total=False):
    t: int
    i: int | None
    f: float | None
    b: bool | None
    s: str | None


def drawn(seed: int) -> tuple[Records, list[Query]]:
    dice = Random(seed)
    return {"a": draw_records(dice, 30), "b": draw_records(dice, 15)}, draw_queries(dice)


def comparable(rows: Iterable[Sequence[Any]]) -> Counter[tuple[Any, ...]]:
    """A bool must not equal 1, and the last digits of a float depend on the order of a sum."""
    return Counter(
        tuple(
            str(own) if isinstance(own, bool) else round(own, 7) if isinstance(own, float) else own
            for own in row
        )
        for row in rows
        if row[0] < END_S
    )


def check(records: Records, results: Iterable[tuple[Query, list[tuple[Any, ...]]]]) -> None:
    with duckdb.connect(config={"threads": 1}) as database:
        structure = json.dumps([{"t": "BIGINT", **{name: own[1] for name, own in FIELDS.items()}}])
        for table, rows in records.items():
            select = f"SELECT unnest(from_json('{json.dumps(rows)}', '{structure}'), recursive := true)"
            database.execute(f"CREATE TABLE {table} AS {select}")
        for query, emitted in results:
            assert comparable(emitted) == comparable(database.execute(query.sql).fetchall()), query


def aggregate_of(text: str) -> core.Aggregate[Any]:
    name, _, operand = text.partition("(")
    of = core.expression(operand[:-1]) if operand else None
    if name == "median":
        return core.quantile(0.5, of=of)
    return core.Aggregate(name, of=of)


def pipeline_of(query: Query, pipe: mf.Pipeline[Any, Any], right: mf.Route[Any]) -> mf.Pipeline[Any, Any]:
    if query.kind == "compute":
        return pipe.map(
            core.struct(**{name: core.expression(text) for name, (text, _) in query.columns.items()})
        )
    by = core.expression(query.by)
    if query.kind == "filter":
        return pipe.filter(by).map(core.struct(t=mf.field("t")))
    if query.kind.endswith("window"):
        aggregates = {name: aggregate_of(text) for name, (text, _) in query.columns.items()}
        extent: dict[str, Any] = {"width": "10s"} if query.kind == "window" else {"size": 3}
        return windowed(pipe.key_by(by), aggregate=aggregates, **extent)
    pair = core.struct(left=mf.field(0, "t"), right=mf.field(1, "t"))
    missing: Any = "none" if query.is_outer else "drop"
    if query.kind == "lookup join":
        return pipe.lookup_join(right, pair, missing=missing, key_by=(by, by))
    return pipe.interval_join(right, "8s", pair, missing=missing, key_by=(by, by))


@pytest.mark.seeds(range(6), new=300)
def test_pipelines_agree_with_duckdb(seed: int) -> None:
    records, queries = drawn(seed)
    kind: Any = (WithNulls, WithAbsentFields, dict[str, Any])[seed % 3]
    routes = {table: mf.route(f"site/tables/{table}", kind) for table in records}
    results: list[list[tuple[Any, ...]]] = [[] for _ in queries]
    with mf.Graph() as graph:
        for number, (query, rows) in enumerate(zip(queries, results, strict=True)):

            def add(event: mf.Event[dict[str, Any]], rows: list[tuple[Any, ...]] = rows) -> None:
                rows.append(
                    (event.time // SECOND, *event.value.values(), *({"STATE_PARTIAL"} & {*event.taints}))
                )

            output = mf.route(f"site/results/query-{number}", dict[str, Any])
            graph.observe(output, add)
            pipeline_of(query, graph.pipe(routes["a"]), routes["b"]).into(output)
        # A row of the table comes before a lookup with the same time.
        merged = sorted(
            ((table, row) for table in "ba" for row in records[table]), key=lambda own: own[1]["t"]
        )
        for _, run in groupby(merged, lambda own: own[0] if seed % 2 else id(own)):
            names, batch = zip(*run, strict=True)
            values = [kind(**row) for row in batch]
            graph.publish_many(routes[names[0]], values, times=[row["t"] * SECOND for row in batch])
        graph.finish()
        assert graph.failures() == (0, [])
    check(records, zip(queries, results, strict=True))


def actors_of(query: Query) -> tuple[list[tuple[str, dict[str, Any]]], dict[str, str]]:
    """Return a chain of templates with their settings, and the schema of its results."""
    schema = {name: kind for name, (_, kind) in query.columns.items()}
    texts = {name: text for name, (text, _) in query.columns.items()}
    if query.kind == "filter":
        return [("branch", {"when": query.by}), ("compute", {"expression": "{'t': t}"})], {"t": "int"}
    if query.kind == "compute":
        fields = ", ".join(f"'{name}': {text}" for name, text in texts.items())
        return [("compute", {"expression": f"{{{fields}}}"})], schema
    if query.kind.endswith("window"):
        extent = {"width": "10s"} if query.kind == "window" else {"size": 3}
        return [("key_by", {"by": query.by}), ("window", {"aggregate": texts, **extent})], schema
    missing = "none" if query.is_outer else "drop"
    join = {"within": "8s", "left_by": query.by, "right_by": query.by, "missing": missing}
    pair = {"expression": "{'left': left.t, 'right': right.t}"}
    return [("join", join), ("compute", pair)], {"left": "int", "right": "int?"}


def toml(value: Any) -> str:
    if not isinstance(value, dict):
        return json.dumps(value)
    table: dict[str, Any] = value
    return f"{{ {', '.join(f'{name} = {toml(own)}' for name, own in table.items())} }}"


def gateway_file(queries: Sequence[Query]) -> str:
    entries: dict[str, dict[str, Any]] = {}
    links: list[tuple[str, str]] = []
    record = {"t": "int", **{name: f"{own[0]}?" for name, own in FIELDS.items()}}
    for table in "ab":
        entries[f"routes.{table}"] = {"address": f"site/tables/{table}", "schema": record}
        config = {"url": "mqtt://broker.local", "topics": [table]}
        entries[f"sources.{table}"] = {"use": "mqtt", "into": table, "config": config, "behind_max": False}
    for number, query in enumerate(queries):
        actors, schema = actors_of(query)
        output, previous = f"query-{number}", "a"
        for use, config in actors:
            name = f"{use}-{number}"
            entries[f"actors.{name}"] = {"use": use, "config": config}
            links += (
                [(previous, f"{name}.left"), ("b", f"{name}.right")]
                if use == "join"
                else [(previous, f"{name}.in")]
            )
            previous = f"{name}.yes" if use == "branch" else f"{name}.out"
        links.append((previous, output))
        entries[f"routes.{output}"] = {"address": f"site/results/{output}", "schema": schema}
        config = {"url": "nats://office.local", "subject": output}
        entries[f"sinks.to-{output}"] = {"use": "nats", "of": output, "config": config}
    connections = ", ".join(toml({"source": source, "sink": sink}) for source, sink in links)
    lines = ['format = "meshfold-network/1"', 'name = "line"', f"connections = [{connections}]"]
    return "\n".join([*lines, *(f"{name} = {toml(entry)}" for name, entry in entries.items())])


@pytest.mark.seeds([0], new=30)
def test_gateway_files_agree_with_duckdb(seed: int, tmp_path: Path) -> None:
    records, queries = drawn(seed)
    # There is no template for a lookup.
    queries = [query for query in queries if query.kind != "lookup join"]
    path = tmp_path / "gateway.toml"
    path.write_text(gateway_file(queries))

    async def scenario(mesh: Any) -> list[list[tuple[Any, ...]]]:
        await mesh.start(("site", path))
        gateway = mesh.gateway("site")
        for table, rows in records.items():
            for row in rows:
                gateway.source(table).send(row, key="sensor", time=start_ns + row["t"] * SECOND)
        await mesh.advance(5)
        assert not (await mesh.status()).problems
        return [
            [
                (
                    (event.time - start_ns) // SECOND,
                    *map(event.value.get, actors_of(query)[1]),
                    *({"STATE_PARTIAL"} & {*event.taints}),
                )
                for event in gateway.sink(f"to-query-{number}").events
            ]
            for number, query in enumerate(queries)
        ]

    start_ns = 1_600_000_000 * SECOND
    check(records, zip(queries, simulate(scenario), strict=True))

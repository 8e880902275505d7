"""Draws records with optional fields, and queries over them, each for Meshfold and in SQL.

The SQL differs only where the reference says so: `==` and `!=` are `IS [NOT] DISTINCT FROM`, a sum of no
values is 0, and a bool counts as 0 or 1.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

SECOND: Final = 10**9
#: The results from this second on are not compared, because only the last record ends their windows.
END_S: Final = 500
#: The type of each optional field in a gateway file and in SQL, and its values.
FIELDS: Final[dict[str, tuple[str, str, tuple[Any, ...]]]] = {
    "i": ("int", "BIGINT", (-2, 0, 1, 3)),
    "f": ("float", "DOUBLE", (-1.5, 0.0, 0.25, 1.0, 3.0)),
    "b": ("bool", "BOOLEAN", (True, False)),
    "s": ("str", "VARCHAR", ("", "a", "Ab", "null")),
}
_AGGREGATES: Final = {
    "sum": "coalesce(sum({}) {}, 0)",
    "mean": "avg({}) {}",
    "min": "min({}) {}",
    "max": "max({}) {}",
    "std": "stddev_pop({}) {}",
    "median": "quantile_cont({}, 0.5) {}",
}


class Term(NamedTuple):
    """An expression in the text form, and in SQL."""

    text: str
    sql: str


@dataclass(frozen=True)
class Query:
    """The rows of `sql` are the second of a result, and then the fields of its value.

    :param kind: `filter`, `compute`, `window`, `count window`, `interval join` or `lookup join`
    :param columns: the expression or the aggregate for each field of a result, with its type
    :param by: the condition, or the key on each side
    """

    kind: str
    sql: str
    columns: dict[str, tuple[str, str]] = field(default_factory=dict[str, tuple[str, str]])
    by: str = ""
    is_outer: bool = False


def draw_records(dice: Random, count: int) -> list[dict[str, Any]]:
    """Return records with their second `t`. A missing field is null or absent."""
    shares = {name: dice.choice((0.1, 0.5, 0.9)) for name in FIELDS}
    records: list[dict[str, Any]] = []
    for second in sorted(dice.sample(range(60), count)):
        drawn = {name: dice.choice(FIELDS[name][2]) for name in FIELDS if dice.random() > shares[name]}
        nulls = dict.fromkeys(name for name in FIELDS if dice.random() < 0.5)
        records.append({"t": second, **nulls, **drawn})
    return [*records, {"t": 2 * END_S}]


def _combined(text: str, sql: str, *operands: Term) -> Term:
    texts, sqls = zip(*operands, strict=True)
    return Term(f"({text.format(*texts)})", f"({sql.format(*sqls)})")


def draw_term(dice: Random, kind: str, depth: int) -> Term:
    """Draw an expression of the type `float`, `str` or `bool`. An int counts as a float."""
    if not depth or dice.random() < 0.2:
        leaves = {"float": ["i", "f", "i", "f", "1", "0.5"], "str": ["s", "s", "'a'"], "bool": ["b"]}[kind]
        leaf = dice.choice(leaves)
        return Term(leaf, f"{leaf}::DOUBLE" if kind == "float" else leaf)
    other = dice.choice(("float", "str", "bool"))
    ordered = dice.choice(("float", "str"))
    number = "float"
    text = "str"
    truth = "bool"
    choices: dict[str, list[tuple[str, ...]]] = {
        number: [
            *((f"{{}} {sign} {{}}", f"{{}} {sign} {{}}", number, number) for sign in "+-*"),
            ("{} / 4", "{} / 4", number),
            ("-{}", "-{}", number),
            ("{} + {}", "{} + {}::INT", number, truth),
            *((f"{name}({{}})", f"{name}({{}})", number) for name in ("abs", "floor")),
            ("min({}, {})", "least({}, {})", number, number),
            ("max({}, {})", "greatest({}, {})", number, number),
            ("length({})", "length({})", text),
        ],
        text: [
            ("{} + {}", "{} || {}", text, text),
            ("lower({})", "lower({})", text),
            ("to_text({})", "{}::VARCHAR", truth),
        ],
        truth: [
            *(
                (f"{{}} {sign} {{}}", f"{{}} {sign} {{}}", ordered, ordered)
                for sign in ("<", "<=", ">", ">=")
            ),
            ("{} == {}", "{} IS NOT DISTINCT FROM {}", other, other),
            ("{} != {}", "{} IS DISTINCT FROM {}", other, other),
            ("{} == None", "{} IS NULL", other),
            *((f"{{}} {word} {{}}", f"{{}} {word} {{}}", truth, truth) for word in ("and", "or") * 2),
            ("not {}", "NOT {}", truth),
            ("starts_with({}, {})", "starts_with({}, {})", text, text),
        ],
    }
    ours, sql, *kinds = dice.choice(
        [
            *choices[kind],
            ("coalesce({}, {})", "coalesce({}, {})", kind, kind),
            ("if_else({}, {}, {})", "CASE WHEN {} THEN {} ELSE {} END", truth, kind, kind),
        ]
    )
    return _combined(ours, sql, *(draw_term(dice, own, depth - 1) for own in kinds))


def _aggregates(dice: Random, over: str) -> tuple[dict[str, tuple[str, str]], str]:
    """Draw the aggregates of a window. `over` makes them window functions of SQL."""
    columns = {"n": ("count", "int")}
    sqls = [f"count(*) {over}"]
    for name in dice.sample(sorted(_AGGREGATES), 3):
        term = draw_term(dice, dice.choice(("float", "float", "bool")), dice.randrange(2))
        columns[name] = (f"{name}({term.text})", "float" if name == "sum" else "float?")
        sqls.append(_AGGREGATES[name].format(f"{term.sql}::DOUBLE", over))
    for name, sql in (
        ("first", "arg_min({}, t) {}"),
        ("last", "arg_max({}, t) {}"),
        ("count", "count({}) {}"),
    ):
        own = dice.choice(sorted(FIELDS))
        columns[name] = (f"{name}({own})", "int" if name == "count" else f"{FIELDS[own][0]}?")
        sqls.append(sql.format(own, over))
    return columns, ", ".join(sqls)


def draw_queries(dice: Random) -> list[Query]:
    """Return queries over the tables `a` and `b`."""
    queries: list[Query] = []
    for _ in range(2):
        condition = draw_term(dice, "bool", 3)
        queries.append(Query("filter", f"SELECT t, t FROM a WHERE {condition.sql}", by=condition.text))
    terms = {kind: draw_term(dice, kind, 3) for kind in ("float", "str", "bool")}
    columns = {f"as_{kind}": (term.text, f"{kind}?") for kind, term in terms.items()}
    queries.append(
        Query("compute", f"SELECT t, {', '.join(own.sql for own in terms.values())} FROM a", columns)
    )

    by = dice.choice(sorted(FIELDS))
    columns, selected = _aggregates(dice, "")
    sql = f"SELECT t // 10 * 10 + 9, {selected} FROM a GROUP BY t // 10, {by}"
    queries.append(Query("window", sql, columns, by))
    columns, selected = _aggregates(dice, f"OVER (PARTITION BY {by} ORDER BY t ROWS 2 PRECEDING)")
    queries.append(Query("count window", f"SELECT t, {selected} FROM a", columns, by))

    for is_outer in (False, True):
        by = dice.choice(sorted(FIELDS))
        join = "LEFT JOIN" if is_outer else "JOIN"
        sql = (
            f"SELECT greatest(a.t, b.t), a.t, b.t FROM a {join} b ON a.{by} = b.{by} AND abs(a.t - b.t) <= 8"
        )
        queries.append(Query("interval join", sql, by=by, is_outer=is_outer))
        sql = f"SELECT a.t, a.t, max(b.t) FROM a {join} b ON a.{by} = b.{by} AND b.t <= a.t GROUP BY a.t"
        queries.append(Query("lookup join", sql, by=by, is_outer=is_outer))
    return queries

"""The table of all native templates: for each a usual case, an empty one, one with a wrong type,
and an extreme one.

A case has its kind, its parameters and a script. The steps of a script are separated by `;`,
and values are Python literals:

- `port < value` publishes, and `port > value` is the next result
- `! text` is a failure with this text, and `+ seconds` moves the clock
- `refused text` means that the actor cannot be added

Inputs take any JSON where they can, so that wrong values reach the template. The parameter `types` gives
ports other types. A frame is written as `(kind, index, body)`, with the first letter of begin, data, end, or
`x` for an error.
"""

from typing import Any

MAX = 2**63 - 1
MIN = -(2**63)
FLOAT = {"types": {"in": float}}
INTS = {"types": {"a": int, "b": int}}
BOX = {"centre": [0, 0], "size": [4, 2]}
DOOR = {
    "initial": "shut",
    "context": {"n": 0},
    "guards": {"knows": "event.payload == 42", "worn": "context.n >= 2"},
    "states": {
        "shut": {
            "on": {"push": [{"target": "open", "guard": "knows"}]},
            "always": {"target": "broken", "guard": "worn"},
        },
        "open": {
            "entry": {"add": {"n": 1}},
            "exit": {"emit": [{"id": "bang"}]},
            "after": {"seconds": 5, "target": "shut"},
        },
        "broken": {"final": True},
    },
}
SHUT = "state > 'shut'; context > {'n': 0}"
PUSH = "event < {'type': 'push', 'payload': 42}"


def change(old: str, new: str, event: str) -> str:
    return f"change > { {'from': old, 'to': new, 'event': event} }; state > {new!r}"


def beat(count: int, second: int, missed: int = 0) -> str:
    return f"out > { {'count': count, 'time': second * 10**9, 'missed': missed} }"


def parts(hour: int, minute: int, offset: int) -> str:
    names = ("year", "month", "day", "hour", "minute", "second", "nanosecond", "weekday", "offset")
    return f"parts > {dict(zip(names, (1970, 1, 1, hour, minute, 0, 0, 4, offset), strict=True))}"


def stats(size: int, frames: int, seconds: float, error: str | None = None) -> str:
    return f"stats > { {'bytes': size, 'frames': frames, 'seconds': seconds, 'type': None, 'error': error} }"


GAP = "a frame of the stream is missing"

# Tables with one case on each line.
# ruff: disable[E501]
# fmt: off
OPERATORS: dict[str, list[tuple[str, dict[str, Any], str]]] = {
    "window": [
        ("usual", {"width": "10s", "aggregate": "mean"}, "+ 1; in < 1; in < 2; + 10; in < 9; out > 1.5"),
        ("usual", {"size": 2, "aggregate": {"n": "count", "sum": "sum(value.a)"}}, "in < {'a': 1.5}; out > {'n': 1, 'sum': 1.5}"),
        ("empty", {"width": "10s", "aggregate": "count"}, "+ 1; in < 1; + 100; in < 1; out > 1"),
        ("empty", {"width": "10s", "aggregate": "increase", "empty": True}, "+ 1; in < 1; in < 3; + 20; in < 4; out > 2.0; out > 0.0"),
        ("wrong", {"width": "10s", "aggregate": "total"}, "refused there is no aggregate"),
        ("extreme", {"width": "0s", "aggregate": "sum"}, "refused width"),
    ],
    "join": [
        ("usual", {"within": "2s", "by_key": False}, "left < 1; + 1; right < 'a'; out > {'left': 1, 'right': 'a'}; + 5; right < 'b'"),
        ("empty", {}, "left < None; + 100; right < []; out > {'left': None, 'right': []}"),
        ("empty", {"within": "2s", "by_key": False, "missing": "none"}, "left < 1; + 5; right < 'a'; left < 2; out > {'left': 2, 'right': 'a'}; out > {'left': 1, 'right': None}"),
        ("wrong", {"within": "soon"}, "refused within"),
        ("wrong", {"missing": "none"}, "refused a left join needs an interval"),
        ("extreme", {"within": "0s", "by_key": False}, f"left < {MAX}; right < 0; out > {{'left': {MAX}, 'right': 0}}"),
    ],
    "lookup_join": [
        ("usual", {}, "right < 2; left < 1; out > {'left': 1, 'right': 2}; right < 3; left < 4; out > {'left': 4, 'right': 3}"),
        ("empty", {"missing": "none"}, "left < 1; out > {'left': 1, 'right': None}"),
        ("wrong", {"missing": "skip"}, "refused missing"),
        ("extreme", {"by_key": False}, f"right < {MAX}; left < 0; out > {{'left': 0, 'right': {MAX}}}"),
    ],
    "scan": [
        ("usual", {"aggregate": "ema(0.5)"}, "in < 2.0; out > 2.0; in < 4.0; out > 3.0"),
        ("empty", {"aggregate": "count(value.a)"}, "in < {}; out > 0; in < {'a': 0}; out > 1"),
        ("wrong", {"aggregate": "ema"}, "refused write ema(alpha, EXPRESSION)"),
        ("extreme", {"aggregate": "max"}, "in < 1e308; out > 1e308; in < 0.0; out > 1e308"),
    ],
    "pivot": [
        ("usual", {"keys": ["a"], "width": "10s"}, "in < 1; + 20; in < 2"),
        ("empty", {"keys": [], "width": "10s"}, "refused a record needs a field"),
        ("wrong", {"keys": ["a"], "width": "soon"}, "refused width"),
        ("extreme", {"keys": [f"tag-{number}" for number in range(200)], "width": "1s"}, "in < 1"),
    ],
    "throttle": [
        ("usual", {"seconds": 5}, "in < 1; out > 1; in < 2; + 5; in < 3; out > 3"),
        ("empty", {"seconds": 5}, "in < None; out > None"),
        ("wrong", {"seconds": 0}, "refused seconds"),
        ("extreme", {"seconds": "300d"}, "in < 1; out > 1; + 1e7; in < 2"),
    ],
    "debounce": [
        ("usual", {"seconds": 2}, "in < 1; + 1; in < 2; + 1; + 1; out > 2"),
        ("empty", {"seconds": 2}, "+ 10"),
        ("wrong", {"seconds": -1}, "refused seconds"),
        ("extreme", {"seconds": 1e-6}, "in < 1; + 1; out > 1"),
    ],
    "resample": [
        ("usual", {"every": 10}, "+ 1; in < 1; in < 2; + 9; out > 2; + 10"),
        ("empty", {"every": 10}, "+ 100"),
        ("wrong", {"every": "often"}, "refused every"),
        ("extreme", {"every": 1}, "in < 1; + 1e7; out > 1"),
    ],
    "watchdog": [
        ("usual", {"seconds": 30}, "in < 1; + 20; in < 2; + 20; + 10; out > 2; + 100"),
        ("empty", {"seconds": 30}, "+ 100"),
        ("wrong", {"seconds": 0}, "refused seconds"),
        ("extreme", {"seconds": 1}, "in < 1; + 1e7; out > 1"),
    ],
    "hysteresis": [
        ("usual", {"low": 80, "high": 90}, "in < 95; out > True; in < 85; in < 80; out > False"),
        ("empty", {"low": 0, "high": 1, "of": "value.a"}, "in < {'a': 0}; out > False; in < {}; in < {'a': None}; in < {'a': True}; out > True"),
        ("wrong", {"low": 90, "high": 80}, "refused low"),
        ("extreme", {"low": 0, "high": 1, "high_for": "3s"}, "in < 1; out > False; + 2; + 1; out > True"),
        ("extreme", {"low": 0, "high": 1e300}, "in < 1e308; out > True"),
    ],
    "key_by": [
        ("usual", {"by": "tag"}, "in < {'tag': 'a'}; out > {'tag': 'a'}"),
        ("empty", {"by": "value", "per_device": True}, "in < ''; out > ''"),
        ("wrong", {"by": "value"}, "in < [1]; ! partition key"),
        ("extreme", {"by": "value"}, f"in < {MAX}; out > {MAX}"),
    ],
    "distinct": [
        ("usual", {}, "in < 1; out > 1; in < 1; in < 2; out > 2"),
        ("empty", {}, "in < []; out > []; in < []"),
        ("wrong", {}, "in < 1; out > 1; in < '1'; out > '1'"),
        ("extreme", {}, f"in < {MAX}; out > {MAX}; in < {MAX - 1}; out > {MAX - 1}"),
    ],
    "deadband": [
        ("usual", {"by": 1}, "in < 1.0; out > 1.0; in < 1.6; in < 2.2; out > 2.2; in < 1.6"),
        ("empty", {"by": 1, "field": "a"}, "in < {}; in < {'a': None}; in < {'a': 0}; out > {'a': 0}"),
        ("extreme", {"by": 0.1}, "in < 0.2; out > 0.2; in < 0.3; out > 0.3; in < 0.39; in < 62.3; out > 62.3; in < 62.4; out > 62.4"),
        ("wrong", {"by": 0}, "refused a deadband cannot be 0"),
        ("extreme", {"by": 1, **FLOAT}, "in < nan; in < 1.0; out > 1.0; in < nan; in < inf; out > inf"),
    ],
    "dedupe": [
        ("usual", {"field": "id"}, "in < {'id': 1}; out > {'id': 1}; in < {'id': 1, 'a': 2}"),
        ("empty", {}, "in < 1; out > 1; in < 1; out > 1"),
        ("wrong", {"field": "id"}, "in < 3; ! AttributeError"),
        ("empty", {"field": "id"}, "in < {}; out > {}; in < {}; out > {}"),
        ("extreme", {"field": "id", "ids_max": 1}, "in < {'id': 1}; out > {'id': 1}; in < {'id': 2}; out > {'id': 2}; in < {'id': 1}; out > {'id': 1}"),
    ],
}
CASES: dict[str, list[tuple[str, dict[str, Any], str]]] = {
    **OPERATORS,
    "pass": [
        ("usual", {}, "in < {'a': [1]}; out > {'a': [1]}"),
        ("empty", {"types": {"in": bytes}}, "in < b''; out > b''"),
        ("wrong", {"types": {"in": int, "out": str}}, "refused cannot have the type"),
        ("extreme", {}, f"in < {2**64 - 1}; out > {2**64 - 1}; in < -0.0; out > -0.0"),
    ],
    "branch": [
        ("usual", {"when": "t > 30"}, "in < {'t': 31}; yes > {'t': 31}; in < {'t': 30}; no > {'t': 30}"),
        ("empty", {"when": "t > 30"}, "in < {}; no > {}; in < {'t': None}; no > {'t': None}"),
        ("wrong", {"when": "value"}, "in < 1; ! not a bool"),
        ("extreme", {"when": "value > 0", **FLOAT}, "in < nan; no > nan; in < inf; yes > inf"),
    ],
    "switch": [
        ("usual", {"cases": {"one": 1, "also": 1}}, "in < 1.0; one > 1.0; in < '1'; other > '1'"),
        ("empty", {"cases": {}}, "in < None; other > None"),
        ("wrong", {"cases": {"other": 1}}, "refused already exists"),
        ("wrong", {"cases": {"a": 1}, "on": "kind + 1"}, "in < {'kind': 'a'}; ! do not support; in < {}; other > {}"),
        ("extreme", {"cases": {f"c{n}": [n] for n in range(63)}}, "in < [62]; c62 > [62]"),
    ],
    "gate": [
        ("usual", {}, "in < 1; out > 1; control < 0; in < 2; blocked > 2; control < True; in < 3; out > 3; in < 4; out > 4"),
        ("empty", {"open": False}, "in < None; blocked > None"),
        ("wrong", {}, "control < 'no'; ! takes bool or number; in < 1; out > 1"),
        ("extreme", {"paired": True, "invert": True}, "in < 1; in < 2; control < 0; out > 1; control < 1e-300; blocked > 2"),
    ],
    "merge": [
        ("usual", {"wait": "zip"}, "a < 1; a < 2; b < 'x'; out > {'a': 1, 'b': 'x'}; b < []; out > {'a': 2, 'b': []}"),
        ("usual", {"wait": "latest", "as_": "list"}, "b < 1; a < 2; out > [2, 1]; a < 3; out > [3, 1]"),
        ("empty", {}, "b < None; out > {'b': None}"),
        ("wrong", {"types": {"a": float}}, "a < nan; ! NaN"),
        ("extreme", {"inputs": 64}, "bl < 1; out > {'bl': 1}"),
        ("extreme", {"inputs": 65}, "refused 1 to 64"),
    ],
    "signal": [
        ("usual", {"event": "e", "data": {"a": 1, "b": 1}}, "in < {'a': 2}; out > {'id': 'e', 'data': {'a': 2, 'b': 1}}"),
        ("empty", {"event": "e"}, "in < [1]; out > {'id': 'e', 'data': {}}"),
        ("wrong", {"event": 1}, "refused Expected `str`"),
        ("extreme", {"event": "e"}, "in < " + "{'a': " * 128 + "1" + "}" * 128 + "; ! nested too deeply"),
    ],
    "subscribe": [
        ("usual", {"event": "e"}, "in < {'id': 'f'}; in < {'id': 'e', 'data': [1]}; data > [1]; trigger > True"),
        ("empty", {}, "in < {'id': 'f'}; trigger > True; in < {}; ! missing"),
        ("wrong", {}, "in < 'e'; ! takes object"),
        ("extreme", {}, "in < {'id': '', 'data': None}; data > None; trigger > True"),
    ],
    "rules": [
        ("usual", {"rules": ["n > 1", "n < 3"], "set": {"ok": 1}, "outputs": {"lamp": "on"}},
         "in < {'n': 2}; matched > {'n': 2, 'ok': 1}; lamp > 'on'; in < {'n': 3}; unmatched > {'n': 3}"),
        ("empty", {"rules": [], "combine": "or"}, "in < {}; unmatched > {}"),
        ("wrong", {"rules": ["n > 1"]}, "in < {'n': 'a'}; ! do not support"),
        ("extreme", {"rules": [f"n == {n}" for n in range(200)], "combine": "or"}, "in < {'n': 199}; matched > {'n': 199}"),
    ],
    "within": [
        ("usual", BOX,
         "in < {'x': 0, 'y': 0}; inside > True; enter > True; in < {}; inside > True; in < {'x': 3}; inside > False; leave > True"),
        ("empty", BOX, "in < {}; in < {'x': 9}; in < {'y': 0}; inside > False"),
        ("wrong", BOX, "in < {'x': 0, 'y': 'a'}; ! not a number; in < {'y': 0}"),
        ("extreme", {**BOX, "scale": "s"}, "in < {'x': -4, 'y': 2, 's': 2}; inside > True; enter > True"),
    ],
    "add": [
        ("usual", INTS, "a < 1; a < 10; b < 2; out > 3; b < 5; out > 15"),
        ("empty", {"b": 0}, "a < 1e-12; out > 1e-12"),
        ("empty", {"b": 0, "digits": 10}, "a < 1e-12; out > 0.0"),
        ("wrong", {}, "a < 'abc'; b < 'd'; ! takes number"),
        ("extreme", INTS, f"a < {MAX}; b < 1; ! 64 bits; a < {MAX}; b < -1; out > {MAX - 1}"),
    ],
    "subtract": [
        ("usual", {"a": 10.0, "types": {"b": int}}, "b < 3; out > 7.0"),
        ("empty", {"a": 1, "b": 2}, "refused omit one"),
        ("wrong", {"b": 1}, "a < True; ! takes number"),
        ("extreme", {"b": 1}, f"a < {MIN}; ! 64 bits"),
    ],
    "multiply": [
        ("usual", {"b": 2, "types": {"a": float}}, "a < 1.5; out > 3.0"),
        ("empty", {"b": 2}, "a < None; out > None"),
        ("wrong", {"b": 2}, "a < 'ab'; ! takes number"),
        ("extreme", {"b": 10.0}, "a < 1e308; out > inf"),
    ],
    "divide": [
        ("usual", INTS, "a < 6; b < 3; out > 2.0"),
        ("empty", {"a": 1}, "b < 0; ! by zero"),
        ("wrong", {"a": 1}, "b < [1]; ! takes number"),
        ("extreme", {"a": 1, "error_port": True}, "b < -0.0; error > 'a division by zero'; b < 5e-324; out > inf"),
    ],
    "modulo": [
        ("usual", INTS, "a < -7; b < 3; out > 2"),
        ("empty", {"b": 0}, "a < 1; ! by zero"),
        ("wrong", {"b": 1}, "a < '%d'; ! takes number"),
        ("extreme", {"truncated": True}, f"a < -7; b < 3; out > -1; a < {MIN}; b < -1; out > 0"),
    ],
    "power": [
        ("usual", {"exponent": -1, "types": {"base": int}}, "base < 2; out > 0.5"),
        ("empty", {}, "base < 0; exponent < 0; out > 1"),
        ("wrong", {"exponent": 0.5}, "base < -8; ! complex; base < 'a'; ! takes number; base < 4; out > 2.0"),
        ("extreme", {"base": 2}, f"exponent < 62; out > {2**62}; exponent < 63; ! 64 bits"),
    ],
    "min_max": [
        ("usual", INTS, "a < 2; b < 1; min > 1; max > 2"),
        ("empty", {"b": 1, "types": {"a": float}}, "a < nan; min > 1.0; max > 1.0"),
        ("wrong", {"b": 1}, "a < 'a'; ! takes number"),
        ("extreme", INTS, f"a < {MAX}; b < {MAX - 1}; min > {MAX - 1}; max > {MAX}"),
    ],
    "sqrt": [
        ("usual", {"digits": 2}, "in < 2; out > 1.41"),
        ("empty", {}, "in < 0; out > 0.0"),
        ("wrong", {}, "in < -1; ! negative; in < '4'; ! takes number"),
        ("extreme", {"error_port": True, **FLOAT}, "in < inf; out > inf; in < -inf; error > 'the square root of a negative number'"),
    ],
    "absolute": [
        ("usual", {"types": {"in": int}}, "in < -3; out > 3"),
        ("empty", FLOAT, "in < -0.0; out > 0.0"),
        ("wrong", {}, "in < {}; ! takes number"),
        ("extreme", {}, f"in < {MIN}; ! 64 bits"),
    ],
    "clamp": [
        ("usual", {"min": 0, "max": 5}, "in < -1; out > 0; in < 2.5; out > 2.5; in < 9; out > 5"),
        ("empty", {}, "in < 7; out > 7"),
        ("wrong", {"min": 5, "max": 0}, "refused no range"),
        ("extreme", {"min": 0, "max": 5, **FLOAT}, "in < nan; out > nan; in < inf; out > 5.0"),
    ],
    "round": [
        ("usual", FLOAT, "in < 2.5; out > 2"),
        ("usual", {"digits": 2, "to": "away"}, "in < 2.675; out > 2.68"),
        ("empty", FLOAT, "in < nan; ! NaN"),
        ("wrong", {"to": "near"}, "refused near"),
        ("extreme", {"digits": -1, "to": "up"}, f"in < 11; out > 20; in < {MAX}; ! 64 bits"),
    ],
    "random": [
        # The first results of SplitMix64 from 0.
        ("usual", {"seed": 0}, "; ".join(f"trigger < 0; out > {(n >> 12) / 2**52}" for n in (0xE220A8397B1DCDAF, 0x6E789E6AA1B965F4))),
        ("empty", {"min": 1, "max": 1}, "refused no range"),
        ("wrong", {"seed": "a"}, "refused Expected `int"),
        ("extreme", {"min": 1, "max": 1 + 2**-52, "seed": 0}, "trigger < 0; out > 1.0"),
    ],
    "average": [
        ("usual", {}, "in < [1, 2, 6]; out > 3.0"),
        ("empty", {}, "in < []; ! empty"),
        ("wrong", {}, "in < [1, '2']; ! not a number"),
        ("extreme", {}, "in < [1e308, 1e308]; out > 1e308"),
    ],
    "sum": [
        ("usual", {"types": {"in": list[int]}}, "in < [1, 2, 6]; out > 9"),
        ("empty", {}, "in < []; out > 0"),
        ("wrong", {}, "in < 3; ! takes list"),
        ("extreme", {}, f"in < [1e100, 1, -1e100]; out > 1.0; in < [{MAX}, 1, -1]; out > {MAX}"),
    ],
    "statistics": [
        ("usual", {}, "in < [2, 4, 4, 4, 5, 5, 7, 9]; mean > 5.0; median > 4.5; deviation > 2.0; min > 2; max > 9; count > 8"),
        ("empty", {}, "in < []; count > 0"),
        ("wrong", {}, "in < ['a']; ! not a number"),
        ("extreme", {}, "in < [1e308, -1e308]; mean > 0.0; median > 0.0; deviation > 1e308; min > -1e308; max > 1e308; count > 2"),
    ],
    "compute": [
        ("usual", {"expression": "sqrt(x ** 2 + y ** 2)"}, "in < {'x': 3, 'y': 4}; out > 5.0"),
        ("empty", {"expression": ""}, "refused column 1"),
        ("wrong", {"expression": "value", "types": {"out": int}}, "in < 'a'; ! does not fit the output out"),
        ("extreme", {"expression": "value" + " + 1" * 64}, "in < 0; out > 64"),
    ],
    "decode": [
        ("usual", {"fields": {"each": "all", "value": "v"}, "types": {"out": float}}, "in < {'all': [{'v': '1'}, {'v': 2}]}; out > 1.0; out > 2.0"),
        ("empty", {}, "in < ''; skipped > 'it is empty'"),
        ("wrong", {"types": {"out": float}}, "in < 'a'; ! not a number"),
        ("extreme", {"fields": {"time": "9 * 10 ** 9", "time_unit": "s"}}, "in < 1; ! ahead_max"),
        ("extreme", {"fields": {"time": "9 * 10 ** 9", "time_unit": "s", "valid": "False"}}, "in < 1; skipped > 'valid = \"False\": it is false'"),
        ("extreme", {"fields": {"each": "message", "value": "'x' * item"}}, f"in < {[10**6] * 9}; ! over 8 MiB"),
    ],
    "each": [
        ("usual", {}, "in < ['a', [2]]; item > {'value': 'a', 'index': 0}; item > {'value': [2], 'index': 1}; done > 2"),
        ("empty", {}, "in < []; done > 0"),
        ("wrong", {}, "in < 'ab'; ! takes list"),
        ("extreme", {}, f"in < [{2**64 - 1}]; item > {{'value': {2**64 - 1}, 'index': 0}}; done > 1"),
    ],
    "collect": [
        ("usual", {"count": 2}, "in < 1; in < 'b'; out > [1, 'b']; count > 2; in < 3; flush < 0; out > [3]; count > 1"),
        ("usual", {"seconds": 2}, "in < 1; + 1; in < 2; + 1; out > [1, 2]; count > 2"),
        ("empty", {"seconds": 1}, "flush < 0; + 5"),
        ("wrong", {"count": 2, **FLOAT}, "in < 1; in < nan; ! NaN; in < 2; out > [1.0, 2.0]; count > 2"),
        ("extreme", {"count": 1}, f"in < {'[' * 128}{']' * 128}; ! nested too deeply; in < []; out > [[]]; count > 1"),
    ],
    "gather": [
        ("usual", {"timeout": 2}, "in < 1; + 1"),
        ("empty", {}, "count < 0; out > []"),
        ("wrong", {}, "count < -1; ! not an int from 0"),
        ("extreme", {"timeout": 2}, "in < 1; count < 1; + 3; ! incomplete lists were given up: 2"),
    ],
    "split": [
        ("usual", {}, "in < [1, 2, 3]; head > 1; tail > [2, 3]; count > 3"),
        ("empty", {}, "in < []; tail > []; count > 0"),
        ("wrong", {}, "in < {}; ! takes list"),
        ("extreme", {}, "in < [None]; head > None; tail > []; count > 1"),
    ],
    "map_items": [
        ("usual", {"field": "n", "to": "text"}, "in < [{'n': 1}, {'n': 'b'}]; out > ['1', 'b']"),
        ("empty", {"do": "1 / 0"}, "in < []; out > []"),
        ("wrong", {"to": "number"}, "in < ['1.5', 'abc']; ! not a number"),
        ("extreme", {"do": "value * 2"}, f"in < [1, {MAX}]; ! 64 bits"),
    ],
    "filter_items": [
        ("usual", {"when": "value > 1"}, "in < [3, 1, 2]; kept > [3, 2]; rejected > [1]"),
        ("empty", {}, "in < []; kept > []; rejected > []"),
        ("wrong", {"when": "value > 1"}, "in < [3, 'a']; ! do not support"),
        ("extreme", {}, "in < [0, '', '0', None, [], [0], {}]; kept > ['0', [0]]; rejected > [0, '', None, [], {}]"),
    ],
    "reduce_items": [
        *(("usual", {"do": do}, f"in < [2, 1, 6]; out > {out}; in < []; ! empty")
          for do, out in {"min": 1, "max": 6, "mean": 3.0, "first": 2, "last": 6}.items()),
        *(("empty", {"do": do}, f"in < []; out > {out!r}") for do, out in {"sum": 0, "product": 1, "count": 0, "concat": ""}.items()),
        ("wrong", {}, "in < [1, 'a']; ! not a number"),
        ("extreme", {"do": "product"}, f"in < [{MAX}, 2]; ! 64 bits"),
    ],
    "query_items": [
        ("usual", {"steps": [{"filter": "n > 0"}, {"transform": {"m": "n * 2"}}, {"map": "n + m"}, {"aggregate": "sum(value)"}]},
         "in < [{'n': 1}, {'n': -1}, {'n': 2}]; out > 9"),
        ("usual", {"steps": [{"group": "value"}]}, "in < [2, '2', 2.0]; out > [{'key': 2, 'items': [2, 2.0]}, {'key': '2', 'items': ['2']}]"),
        ("empty", {"steps": [{"sort": "n"}, {"group": "n"}]}, "in < []; out > []"),
        ("wrong", {"steps": [{"sort": "value"}]}, "in < [1, 'a']; ! not all numbers"),
        ("wrong", {"steps": [{"sort": "n", "map": "n"}]}, "refused 2 operations"),
        ("extreme", {"steps": [{"sort": "value[0]", "descending": True}]}, "in < [[], [1], [None], [2], [1.0]]; out > [[2], [1], [1.0], [], [None]]"),
    ],
    "sequence": [
        ("usual", {"end": 1, "step": 0.1}, f"trigger < 0; out > {[i * 0.1 for i in range(10)]}; info > {{'kind': 'range', 'count': 10}}"),
        *(("usual", {"start": 2, "end": 0, "step": -1, "count": 2, "columns": 2},
           f"params < {{'kind': {kind!r}}}; out > {out}; info > {{'kind': {kind!r}, 'count': 2}}")
          for kind, out in {"range": [2, 1], "linspace": [2.0, 0.0], "repeat": [None, None], "index": [0, 1],
                            "grid": [{"row": 0, "column": 0}, {"row": 0, "column": 1}]}.items()),
        ("empty", {"end": 0}, "trigger < 0; out > []; info > {'kind': 'range', 'count': 0}"),
        ("wrong", {}, "params < {'end': 'a'}; ! not a number; params < {'step': 0}; ! step is 0; params < {'x': 1}; ! no parameter"),
        ("extreme", {"kind": "index", "count": 1_000_001}, "refused at most 1,000,000"),
    ],
    "constant": [
        ("usual", {"value": {"a": 1}}, "trigger < 0; out > {'a': 1}; trigger < 0"),
        ("empty", {"value": None, "once": False}, "trigger < 0; out > None; trigger < 0; out > None"),
        ("usual", {"value": b"\xff"}, r"trigger < 0; out > b'\xff'"),
        ("wrong", {"value": {1}}, "refused cannot contain"),
        ("extreme", {"value": float("-inf")}, "trigger < 0; out > -inf"),
    ],
    "convert": [
        ("usual", {"do": "template", "template": "{{value.a[0]}} {x} {value}"}, """in < {'a': ['b']}; out > '{b} {x} {"a":["b"]}'"""),
        ("usual", {"do": "field", "path": "a.b"}, "in < {'a': {'b': [1]}}; out > [1]"),
        ("usual", {"do": "to_json"}, "in < [1, None]; out > '[1,null]'"),
        ("empty", {"do": "set", "path": "a.b", "value": 1}, "in < {}; out > {'a': {'b': 1}}; in < {'a': {'c': 2}}; out > {'a': {'c': 2, 'b': 1}}"),
        ("wrong", {"do": "from_json"}, "in < '{'; ! not valid JSON; in < ' 1 '; out > 1"),
        ("wrong", {"do": "lower"}, "in < 1; ! not a text; in < 'A'; out > 'a'"),
        ("extreme", {"do": "upper"}, "in < 'straße'; out > 'STRASSE'"),
    ],
    "parse_json": [
        ("usual", {"path": "a.b[0].c"}, """in < '{"a": {"b": [{"c": 7}]}}'; out > 7; in < '{}'; ! missing"""),
        ("empty", {}, "in < ''; ! not valid JSON"),
        ("wrong", {"types": {"in": bytes}}, r"in < b'\xff'; ! not valid JSON; in < b'[1]'; out > [1]"),
        ("wrong", {"path": "a..b"}, "refused not a path"),
        ("extreme", {}, f"in < '{'[' * 100_000}'; ! not valid JSON"),
    ],
    "match": [
        ("usual", {"pattern": r"(?P<n>\d)(x)?", "all": True},
         ("in < 'ä1x2'; matched > True; matches > [{'text': '1x', 'start': 1, 'end': 3, 'groups': {'n': '1', '2': 'x'}}, "
          "{'text': '2', 'start': 3, 'end': 4, 'groups': {'n': '2', '2': None}}]; groups > {'n': '1', '2': 'x'}")),
        ("empty", {"pattern": "a"}, "in < ''; matched > False; matches > []"),
        ("wrong", {"pattern": "("}, "refused unclosed group"),
        ("extreme", {"pattern": "^(a+)+$"}, f"in < '{'a' * 10_000}b'; matched > False; matches > []"),
    ],
    "delay": [
        ("usual", {"seconds": 2}, "in < 1; in < 2; + 1; in < 3; + 0.999; + 0.001; out > 1; out > 2; + 1; out > 3"),
        ("empty", {"seconds": 0}, "in < None; out > None"),
        ("wrong", {"seconds": -1}, "refused cannot be"),
        ("extreme", {"seconds": 9e8}, "in < 1; + 8e8; + 1e8; out > 1"),
    ],
    "interval": [
        ("usual", {"every": 2}, f"{beat(1, 0)}; + 1; + 2; {beat(2, 3)}; + 1; {beat(3, 4)}"),
        ("empty", {"every": 0}, "refused every"),
        ("wrong", {"every": "soon"}, "refused every"),
        ("extreme", {"every": "1s", "now": False, "most": 1}, f"+ 1e6; {beat(1, 10**6, 999_999)}; + 5"),
    ],
    "cron": [
        ("usual", {"schedule": "@hourly"}, "+ 3599; + 1; out > {'time': 3600_000_000_000, 'schedule': '@hourly'}; + 3599"),
        ("empty", {"schedule": "0 0 30 2 *"}, "refused not in the calendar"),
        ("wrong", {"schedule": "60 * * * *"}, "refused minute"),
        ("wrong", {"schedule": "@daily", "zone": "Mars"}, "refused unknown time zone"),
        ("extreme", {"schedule": "* * * * * *", "most": 1}, "+ 1e6; out > {'time': 1_000_000_000, 'schedule': '* * * * * *'}; + 9"),
    ],
    "now": [
        ("usual", {}, f"+ 60; trigger < 0; time > {60 * 10**9}; text > '1970-01-01T00:01:00+00:00'; {parts(0, 1, 0)}"),
        ("empty", {"format": ""}, f"trigger < None; time > 0; text > ''; {parts(0, 0, 0)}"),
        ("wrong", {"format": "%"}, "refused it: "),
        ("extreme", {"zone": "Asia/Kolkata", "format": "%H:%M"}, f"trigger < 0; time > 0; text > '05:30'; {parts(5, 30, 19_800)}"),
    ],
    "machine": [
        ("usual", DOOR, (f"{SHUT}; {PUSH}; {change('shut', 'open', 'push')}; context > {{'n': 1}}; + 4; + 1; "
                         f"emit > {{'id': 'bang', 'data': {{}}}}; {change('open', 'shut', 'after')}")),
        ("usual", DOOR, (f"{SHUT}; data < {{'n': 2}}; {change('shut', 'broken', 'always')}; done > 'broken'; context > {{'n': 2}}; {PUSH}; "
                         f"control < 'reset'; {change('broken', 'shut', 'reset')}; context > {{'n': 0}}")),
        ("usual", {"initial": "a", "states": {"a": {"entry": {"set": {"n": 2, "b": False}, "multiply": {"n": 3}, "toggle": ["b"]}}}},
         f"state > 'a'; context > {{'n': 6, 'b': True}}; control < 'set:a'; {change('a', 'a', 'set:a')}"),
        ("empty", DOOR, f"{SHUT}; event < ''; event < 'push'; event < {{}}; ! not a text"),
        ("wrong", DOOR, f"{SHUT}; event < 1; ! takes text or object; control < 'set:x'; ! no state x; data < {{'n': ''}}; ! guard worn; event < ''"),
        ("wrong", {**DOOR, "guards": {"know": "true"}}, "refused did you mean know"),
        ("wrong", {**DOOR, "initial": "shot"}, "refused did you mean shut"),
        ("extreme", {"initial": "a", "states": {"a": {"on": {"go": "b", "stay": "a"}}, "b": {"always": "b"}}},
         f"state > 'a'; context > {{}}; event < 'go'; ! more than 10; event < 'stay'; {change('a', 'a', 'stay')}"),
    ],
    "to_stream": [
        ("usual", {"chunk": 2, "content_type": "a/b"},
         "in < 'abc'; out > ('b', 0, b'a/b'); out > ('d', 1, b'ab'); out > ('d', 2, b'c'); out > ('e', 3, b'')"),
        ("empty", {"types": {"in": bytes}}, "in < b''; out > ('e', 0, b'')"),
        ("wrong", {}, "in < 1; ! takes bytes or text"),
        ("extreme", {"chunk": 262_145}, "refused 262144"),
    ],
    "from_stream": [
        ("usual", {}, ("in < ('b', 0, b'a/b'); in < ('d', 1, b'x'); in < ('d', 1, b'x'); in < ('d', 2, b'y'); in < ('e', 3, b''); "
                       "out > b'xy'; info > {'size': 2, 'type': 'a/b'}")),
        ("empty", {}, "in < ('e', 0, b''); out > b''; info > {'size': 0, 'type': None}"),
        ("wrong", {}, "in < b'x'; ! not a frame; in < ('d', 0, b'x'); in < ('x', 1, b'cable'); ! cable"),
        ("wrong", {}, f"in < ('d', 1, b'x'); ! {GAP}; in < ('e', 2, b'')"),
        ("extreme", {"bytes_max": 2}, "in < ('d', 0, b'xy'); in < ('d', 1, b'z'); ! more than 2 bytes; in < ('e', 2, b'')"),
    ],
    "tee": [
        ("usual", {}, "in < ('d', 0, b'x'); a > ('d', 0, b'x'); b > ('d', 0, b'x')"),
        ("empty", {}, "in < ('e', 0, b''); a > ('e', 0, b''); b > ('e', 0, b'')"),
        ("wrong", {"types": {"in": bytes}}, "refused byte-stream"),
        ("extreme", {"buffer": 1}, "in < ('x', 0, b'cable'); a > ('x', 0, b'cable'); b > ('x', 0, b'cable')"),
    ],
    "rebatch": [
        ("usual", {"bytes": 2}, ("in < ('d', 0, b'a'); in < ('d', 1, b'bcde'); out > ('d', 0, b'ab'); out > ('d', 1, b'cd'); "
                                 "in < ('e', 2, b''); out > ('d', 2, b'e'); out > ('e', 3, b'')")),
        ("empty", {}, "in < ('b', 0, b't'); out > ('b', 0, b't'); in < ('e', 1, b''); out > ('e', 1, b'')"),
        ("wrong", {}, "in < b''; ! not a frame"),
        ("extreme", {}, f"in < ('d', 0, b'a'); in < ('e', {2**64 - 1}, b''); out > ('d', 0, b'a'); out > ('x', 1, b'{GAP}')"),
    ],
    "pace": [
        ("usual", {"bytes_per_second": 1}, ("in < ('d', 0, b'ab'); out > ('d', 0, b'ab'); in < ('d', 1, b'c'); in < ('d', 2, b'd'); "
                                            "+ 1.9; + 0.8; out > ('d', 1, b'c'); + 0.3; out > ('d', 2, b'd')")),
        ("empty", {}, "refused no rate"),
        ("wrong", {"seconds": 1}, "in < b'x'; ! not a frame"),
        ("extreme", {"seconds": 1}, "+ 1e6; in < ('d', 0, b'a'); out > ('d', 0, b'a'); in < ('d', 1, b'b'); + 1; out > ('d', 1, b'b')"),
    ],
    "measure": [
        ("usual", {}, f"in < ('d', 0, b'ab'); out > ('d', 0, b'ab'); + 2; in < ('e', 1, b''); out > ('e', 1, b''); {stats(2, 1, 2.0)}"),
        ("empty", {}, f"in < ('e', 0, b''); out > ('e', 0, b''); {stats(0, 0, 0.0)}"),
        ("wrong", {}, "in < ('b', 1, b''); ! not a frame"),
        ("extreme", {}, f"in < ('d', 5, b'a'); out > ('x', 0, b'{GAP}'); {stats(0, 0, 0.0, GAP)}"),
    ],
}
# fmt: on
# ruff: enable[E501]

"""Exports in the form of reflow, for tests and for the fuzzer."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

KILN = Path(__file__).with_name("reflow_kiln.json").read_text()


def export(
    processes: Mapping[str, Any], links: list[tuple[str, str]], initial: dict[str, Any], **more: Any
) -> str:
    """Return an export. A port is written as `process port`."""

    def end(text: str) -> dict[str, str]:
        return dict(zip(("nodeId", "portId"), text.split(" "), strict=True))

    connections = [{"from": end(source), "to": end(sink)} for source, sink in links]
    connections += [{"from": end(" "), "to": end(port), "data": data} for port, data in initial.items()]
    nodes = {
        name: {"component": component, "metadata": settings}
        for name, (component, settings) in processes.items()
    }
    return json.dumps({"processes": nodes, "connections": connections, **more})


def single(component: str, settings: dict[str, Any], inputs: dict[str, Any], output: str) -> str:
    """Return an export with one process, whose output is exposed as `result`."""
    initial = {f"n {port}": data for port, data in inputs.items()}
    return export(
        {"n": (f"tpl_{component}", settings)},
        [],
        initial,
        outports={"result": {"nodeId": "n", "portName": output}},
    )


def _rules(operator: str, value: Any, **more: Any) -> dict[str, Any]:
    return {"groups": [{"rules": [{"field": "a", "operator": operator, "value": value}]}], **more}


def _operations(*operations: Any) -> dict[str, Any]:
    return {"dataOperations": [{"operations": operations}]}


ONE = {"a": 1}
ROWS = [{"a": 1}, {"a": 3}]
_STATES = {
    "a": {"on": {"GO": "b", "_timeout": {"target": "b", "delay": 900}}},
    "b": {"entry": {"emit": ONE}, "type": "final"},
}
#: Component, settings, initial events, an output, and its values. None: the case is imported, but not run.
CASES: list[tuple[str, dict[str, Any], dict[str, Any], str, list[Any] | None]] = [
    *(
        ("if_branch", {"decisionRules": _rules(operator, value)}, {"data": data}, port, [data])
        for operator, value, yes, no in [
            ("is", "it's", "it's", 1),
            ("is_not", 1, 2, 1),
            ("between", [1, 2], 2, 3),
            ("contains", "b", "abc", ["a"]),
            ("in", [1, "a"], "a", 2),
            ("empty", None, [], 0),
            ("not_empty", None, "a", {}),
        ]
        for port, data in (("true-out", {"a": yes}), ("false_output", {"a": no}), ("false-out", {}))
    ),
    ("switch", {"field": "a", "case2_value": 1}, {"data": ONE}, "case2", [ONE]),
    ("switch", {"field": "b", "case1_value": 1}, {"data": ONE}, "default", [ONE]),
    ("loop", {}, {"collection": []}, "completed", [0]),
    (
        "fsm",
        {"initial": "a", "states": _STATES},
        {"event": "GO", "tick": 1},
        "emit",
        [{"id": "b", "data": ONE}],
    ),
    ("signal", {}, {"trigger": ONE}, "signal", [{"id": "signal", "data": ONE}]),
    ("subscriber", {"event": "x"}, {"signal": {"id": "x", "data": ONE}}, "data", [ONE]),
    ("hit_test", {}, {"values": {"s2_x": 50, "s2_y": 0, "s0_x": 0, "s0_y": 0}}, "enter", [True]),
    ("map", {"operation": "to_string"}, {"input": [1]}, "output", [["1"]]),
    ("filter", {}, {"input": [0, 1, "", None, False, "a"]}, "output", [[1, "a"]]),
    ("reduce", {}, {"input": [1, 2]}, "output", [3]),
    ("merge", {}, {"d": 1}, "output", [{"d": 1}]),
    ("split", {}, {"input": [1, 2]}, "tail", [[2]]),
    ("delay", {"delayMs": 1}, {"input": 1}, "output", [1]),
    ("gate", {"invert": True}, {"input": 1, "control": True}, "blocked", [1]),
    ("collect", {"count": 1}, {"input": 1}, "output", [[1]]),
    ("passthrough", {}, {"input": 1}, "output", [1]),
    (
        "interval_trigger",
        {"interval": 2, "intervalUnit": "days", "maxExecutions": 0},
        {"start": 1},
        "trigger",
        None,
    ),
    ("cron_trigger", {"commonSchedules": "Every hour"}, {}, "trigger", None),
    ("http_request", {"url": "http://localhost/", "timeout": 500}, {"data_in": ONE}, "response_out", None),
    ("server_request", {"method": "put"}, {}, "body", None),
    ("server_response", {"statusCode": 201, "contentType": "text/plain"}, {"body": "a"}, "response", None),
    ("data_emit", {"data": ONE, "oneshot": False}, {"trigger": 1}, "output", [ONE]),
    (
        "data_transformer",
        {"operation": "template", "template": "{${value}}"},
        {"input": "a"},
        "output",
        ["{a}"],
    ),
    (
        "data_transformer",
        {"operation": "set_field", "field": "a", "value": 1},
        {"input": {}},
        "output",
        [ONE],
    ),
    (
        "data_operations",
        _operations({"type": "sort", "sortField": "a", "sortDirection": "desc"}),
        {"data": ROWS},
        "output",
        [ROWS[::-1]],
    ),
    (
        "data_operations",
        _operations({"type": "aggregate", "aggregateField": "a", "aggregateFunction": "avg"}),
        {"data": ROWS},
        "output",
        [2],
    ),
    ("generator", {"end": 2}, {"trigger": 1}, "output", [[0, 1]]),
    ("generator", {"type": "linspace", "count": 3}, {"trigger": 1}, "output", [[0, 0.5, 1]]),
    (
        "generator",
        {"type": "index", "count": 2, "template": {"n$i": ["$i", "$t", "$i at $t", None]}},
        {"trigger": 1},
        "output",
        [[{"n0": [0, 0, "0 at 0.000000", None]}, {"n1": [1, 1, "1 at 1.000000", None]}]],
    ),
    (
        "generator",
        {"type": "grid", "width": 2, "height": 1, "spacing": 3},
        {"trigger": 1},
        "output",
        [[{"x": -1.5, "y": 0, "ix": 0, "iy": 0}, {"x": 1.5, "y": 0, "ix": 1, "iy": 0}]],
    ),
    (
        "generator",
        {"type": "grid", "width": 1, "height": 2, "depth": 2, "center": False},
        {"trigger": 1},
        "output",
        [[{"x": 0, "y": y, "z": z, "ix": 0, "iy": y, "iz": z} for z in (0, 1) for y in (0, 1)]],
    ),
    ("file_save", {"path": "x"}, {"input": "a"}, "path", None),
    ("server_request", {}, {}, "params", None),
    ("map", {}, {"input": [1]}, "error", []),
    (
        "rules_engine",
        {"rules": _rules("is", 1, actions={"setOutput": [{"port": "Hit", "value": 7}]})},
        {"data": ONE},
        "hit",
        [7],
    ),
    ("json_parser", {"path": "a"}, {"input": '{"a": 1}'}, "output", [1]),
    ("regex_matcher", {"pattern": "b", "global": True}, {"input": "abc"}, "matched", [True]),
    ("date_time", {"format": "%%"}, {"_trigger": 1}, "formatted", ["%"]),
    ("file_load", {"path": "x"}, {"_trigger": 1}, "metadata", None),
    ("file_save", {"path": "x", "createDirs": False}, {"input": "a"}, "metadata", None),
    ("bytes_to_stream", {"chunkSize": 2, "contentType": "a/b"}, {"input": "a"}, "stream", None),
    ("stream_to_bytes", {}, {}, "output", []),
    ("stream_tee", {"bufferSize": 8}, {}, "stream_b", []),
    ("stream_buffer", {"bufferBytes": 8}, {}, "stream", []),
    ("stream_throttle", {"delayMs": 5}, {}, "stream", []),
    ("stream_stats", {}, {}, "stats", []),
    ("math_add", {}, {"a": 1e-12, "b": 0}, "result", [0]),
    ("math_subtract", {}, {"a": 0.3, "b": 0.1}, "result", [0.2]),
    ("math_multiply", {"precision": 1}, {"a": 1.11, "b": 2}, "result", [2.2]),
    ("math_divide", {}, {"a": 1, "b": 0}, "result", []),
    ("math_modulo", {}, {"a": -7, "b": 3}, "result", [-1]),
    ("math_power", {}, {"base": 2, "exponent": 3}, "result", [8]),
    ("math_min_max", {}, {"a": 2, "b": 3}, "max", [3]),
    ("math_sqrt", {}, {"input": 9}, "result", [3]),
    ("math_absolute", {}, {"input": -2}, "result", [2]),
    ("math_clamp", {}, {"input": 2}, "result", [1]),
    ("math_round", {"precision": 2}, {"input": 2.675}, "result", [2.68]),
    ("math_round", {"mode": "floor"}, {"input": -2.5}, "result", [-3]),
    ("math_random", {"max": 5}, {"_trigger": 1}, "result", None),
    ("math_average", {}, {"values": [1, 3]}, "result", [2]),
    ("math_sum", {}, {"values": [1, 3]}, "result", [4]),
    ("math_statistics", {}, {"values": [1, 3]}, "stddev", [1]),
    ("math_expression", {"expression": "$x * ($input + 1)"}, {"input": 2}, "result", [6]),
]

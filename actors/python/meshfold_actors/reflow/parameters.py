"""Translates settings of components that need more than new names.

Each function returns the parameters of a template.
"""

import re
from typing import Any, Final, TypeAlias

from meshfold_actors.reflow.conditions import Rule, Rules, field_of
from meshfold_actors.reflow.generator import sequence
from meshfold_actors.reflow.machine import machine
from meshfold_actors.reflow.settings import Settings, choose, no_equivalent

__all__ = ("TRANSLATIONS",)

Parameters: TypeAlias = dict[str, Any]

_UNITS_MS: Final = {
    "milliseconds": 1,
    "seconds": 1000,
    "minutes": 60_000,
    "hours": 3_600_000,
    "days": 86_400_000,
}
_SCHEDULES: Final = {
    "Every minute": "* * * * *",
    "Every 5 minutes": "*/5 * * * *",
    "Every 15 minutes": "*/15 * * * *",
    "Every 30 minutes": "*/30 * * * *",
    "Every hour": "0 * * * *",
    "Every day at midnight": "0 0 * * *",
    "Every Monday at 9 AM": "0 9 * * 1",
    "First day of month": "0 0 1 * *",
}
_CONVERSIONS: Final = {
    "to_uppercase": "upper",
    "to_lowercase": "lower",
    "to_json": "to_json",
    "from_json": "from_json",
    "extract_field": "field",
    "set_field": "set",
    "template": "template",
}
_AGGREGATES: Final = {
    "sum": "sum(value)",
    "avg": "mean(value)",
    "min": "min(value)",
    "max": "max(value)",
    "count": "length(value)",
}


def _branch(settings: Settings) -> Parameters:
    rules: Rules | None = settings.get("decisionRules", Rules)
    if rules is not None:
        return {"when": f" {rules.combine} ".join(f"({text})" for text in rules.conditions()) or "False"}
    operator = settings.get("condition_type", str, "equals")
    field = settings.get("condition_field field", str)
    return {"when": Rule(operator, field, settings.get("condition_value value")).text()}


def _switch(settings: Settings) -> Parameters:
    cases = {f"case{number}": settings.get(f"case{number}_value") for number in range(1, 5)}
    field = field_of(settings.get("switch_field field", str))
    return {
        "cases": {name: value for name, value in cases.items() if value is not None},
        "on": None if field == "value" else f"{field} if exists({field}) else None",
    }


def _within(settings: Settings) -> Parameters:
    point = settings.get("source", str, "s2")
    centre = settings.get("target", str, "s0")
    return {
        "point": [f"{point}_x", f"{point}_y"],
        "centre": [f"{centre}_x", f"{centre}_y"],
        "size": [settings.get("target_width", float, 100.0), settings.get("target_height", float, 100.0)],
    }


def _map_items(settings: Settings) -> Parameters:
    operation = settings.get("operation", str, "identity")
    if operation == "extract_field":
        return {"do": field_of(settings.get("field", str))}
    known = {"identity": {"do": "value"}, "to_string": {"to": "text"}, "to_number": {"to": "number"}}
    return choose("operation", operation, known)


def _filter_items(settings: Settings) -> Parameters:
    return {
        "when": Rule(
            settings.get("condition", str, "truthy"), settings.get("field", str), settings.get("value")
        ).text()
    }


def _merge(settings: Settings) -> Parameters:
    return {"inputs": 4, "wait": "any", "as": "list" if settings.get("mode") == "array" else "object"}


def _delay(settings: Settings) -> Parameters:
    return {"seconds": settings.seconds("delayMs", 1000)}


def _interval(settings: Settings) -> Parameters:
    unit_ms = choose("unit", settings.get("intervalUnit", str, "milliseconds"), _UNITS_MS)
    every_ms = settings.get("interval", float, 60_000) * unit_ms
    return {"every": every_ms / 1000, "most": settings.get("maxExecutions") or None}


def _cron(settings: Settings) -> Parameters:
    schedule = _SCHEDULES.get(settings.get("commonSchedules", str)) or settings.get(
        "cronExpression", str, "0 * * * *"
    )
    return {"schedule": schedule, "most": settings.get("maxExecutions") or None}


def _http_request(settings: Settings) -> Parameters:
    return {
        "method": settings.get("method", str, "GET").upper(),
        "timeout": settings.seconds("timeout", 30_000),
    }


def _http_listen(settings: Settings) -> Parameters:
    return {"methods": [settings.get("method", str, "POST").upper()]}


def _convert(settings: Settings) -> Parameters:
    do = choose("operation", settings.get("transform_type operation", str, "passthrough"), _CONVERSIONS)
    converted: Parameters = {"do": do}
    if do in ("field", "set"):
        converted["path"] = settings.get("field_name field", str)
    if do == "set":
        converted["value"] = settings.get("field_value value")
    if do == "template":
        converted["template"] = settings.get("template", str, "${value}").replace("${value}", "{value}")
    return converted


def _query_items(settings: Settings) -> Parameters:
    objects = list[dict[str, Any]]
    operations = [
        Settings(operation)
        for group in settings.get("dataOperations", objects, [])
        for operation in Settings(group).get("operations", objects, [])
        if operation.get("enabled", True)
    ]
    scripts = [
        f"{name} {script!r:.40}"
        for operation in operations
        for part in (operation, *map(Settings, operation.get("mapping", objects, [])))
        for name in ("filterExpression", "transformExpression", "transform")
        if (script := part.get(name))
    ]
    if scripts:
        raise no_equivalent(f"JavaScript ({', '.join(scripts)})")
    return {"steps": [step for operation in operations for step in _steps(operation)]}


def _steps(operation: Settings) -> list[Parameters]:
    def field(of: Settings, setting: str) -> str:
        name = of.get(setting, str, "")
        if "${" in name:
            raise no_equivalent(f"JavaScript ({setting} {name!r:.40})")
        return field_of(name)

    kind = operation.get("type", str, "transform")
    if kind == "sort":
        return [
            {"sort": field(operation, "sortField"), "descending": operation.get("sortDirection") == "desc"}
        ]
    if kind == "group":
        return [{"group": field(operation, "groupByField")}]
    if kind == "aggregate":
        function = choose("aggregate", operation.get("aggregateFunction", str, "sum"), _AGGREGATES)
        return [{"map": field(operation, "aggregateField")}, {"aggregate": function}]
    if kind == "map":
        mapping = map(Settings, operation.get("mapping", list[dict[str, Any]], []))
        pairs = (f"{entry.get('targetField', str, '')!r}: {field(entry, 'sourceField')}" for entry in mapping)
        return [{"map": f"{{{', '.join(pairs)}}}"}]
    raise no_equivalent(f"the operation {kind!r}")


def _rules(settings: Settings) -> Parameters:
    rules: Rules = settings.get("rules propertyRules", Rules, Rules())
    return {
        "rules": rules.conditions() or ["True"],
        "combine": rules.combine,
        "set": {action.key: action.value for action in rules.actions.set_property} or None,
        "outputs": {action.port: action.value for action in rules.actions.set_output} or None,
    }


def _pace(settings: Settings) -> Parameters:
    rate = settings.get("bytesPerSecond")
    return {"bytes_per_second": rate} if rate else {"seconds": settings.seconds("delayMs", 10)}


def _round(settings: Settings) -> Parameters:
    known = {"round": "away", "floor": "down", "ceil": "up", "trunc": "zero"}
    to = choose("mode", settings.get("mode", str, "round"), known)
    return {"to": to, "digits": settings.get("precision", int, 10) if to == "away" else 0}


def _compute(settings: Settings) -> Parameters:
    text = re.sub(r"\$(input|x)\b", "value", settings.get("expression", str, "0")).replace("^", "**")
    return {"expression": f"round({text}, {settings.get('precision', int, 10)})"}


#: The translation of each template that needs one.
TRANSLATIONS: Final = {
    "branch": _branch,
    "switch": _switch,
    "within": _within,
    "map_items": _map_items,
    "filter_items": _filter_items,
    "merge": _merge,
    "delay": _delay,
    "interval": _interval,
    "cron": _cron,
    "http_request": _http_request,
    "http_listen": _http_listen,
    "convert": _convert,
    "query_items": _query_items,
    "sequence": sequence,
    "rules": _rules,
    "pace": _pace,
    "round": _round,
    "compute": _compute,
    "machine": machine,
}

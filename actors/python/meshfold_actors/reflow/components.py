"""The template for each component of reflow 0.2, with the names of its ports and settings."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from meshfold_actors.design.member import DEAD_LETTERS
from meshfold_actors.reflow.generator import item_expression
from meshfold_actors.reflow.parameters import TRANSLATIONS
from meshfold_actors.reflow.settings import Settings

__all__ = ("COMPONENTS", "INPUTS", "OUTPUTS", "Adapter", "Component")

#: New names of ports, unless the template has a port of the old name.
INPUTS: Final[dict[str, str]] = dict.fromkeys(
    ("input", "data", "image", "values", "collection", "stream", "signal", "trigger", "sdf", "mesh"), "in"
)
OUTPUTS: Final = {"metadata": "info"} | dict.fromkeys(
    ("output", "result", "image", "stream", "signal", "trigger", "sdf", "mesh"), "out"
)


class Adapter(NamedTuple):
    """A template behind an output, which gives its values the form that they had in reflow."""

    output: str
    template: str
    config: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Component:
    """How a component is imported.

    :param ports: new names of ports, as `old:new` separated by spaces
    :param settings: the settings that keep their value, as `name` or `old:new`
    :param defaults: parameters that make the template behave like the component
    :param differs: how the template still behaves differently
    :param fields: outputs that are now a field of another one, as `old:output.field`
    :param translation: makes parameters of the settings, instead of the translation that the template has
    :param starts_itself: whether initial events other than objects only started it, and so are left out
    """

    template: str
    ports: str = ""
    settings: str = ""
    defaults: Mapping[str, Any] = field(default_factory=dict[str, Any])
    differs: str = ""
    fields: str = ""
    translation: Callable[[Settings], dict[str, Any]] | None = None
    starts_itself: bool = False

    def port(self, name: str) -> str:
        """Return the new name of a port."""
        return _pairs(self.ports).get(name, name)

    def adapters(self, settings: Settings) -> dict[str, Adapter]:
        """Return the outputs that need a further actor, by their old names.

        Raises the same error as `parameters`.
        """
        by_component: dict[str, Adapter] = {}
        for old, new in _pairs(f"error:{DEAD_LETTERS}.error {self.fields}").items():
            output, _, name = new.partition(".")
            by_component[old] = Adapter(output, "compute", {"expression": name})
        if self.template == "sequence" and (item := item_expression(settings)):
            by_component["output"] = Adapter("out", "map_items", {"do": item})
        return by_component

    def parameters(self, settings: Settings) -> dict[str, Any]:
        """Return the parameters of the template.

        :raises WiringError: if a setting has the wrong type, or no equivalent
        """
        translated = {new: settings.get(old) for old, new in _pairs(self.settings).items()}
        if translation := self.translation or TRANSLATIONS.get(self.template):
            translated |= translation(settings)
        return {**self.defaults, **{name: value for name, value in translated.items() if value is not None}}


def _pairs(text: str) -> dict[str, str]:
    return {pair.partition(":")[0]: pair.rpartition(":")[2] for pair in text.split()}


def _math(
    template: str, differs: str = "ints stay ints, and text is a failure", **defaults: Any
) -> Component:
    return Component(template, "stddev:deviation", "precision:digits", {"digits": 10, **defaults}, differs)


_PLAIN: Final = "values have no type tags"
_RANGE: Final = {"min": 0.0, "max": 1.0}

#: By the id of the component without `tpl_`.
COMPONENTS: Final = {
    "if_branch": Component(
        "branch",
        "true_output:yes true-out:yes false_output:no false-out:no",
        differs="comparing text with a number is a failure",
    ),
    "switch": Component("switch", "default:other", differs="1 equals 1.0"),
    "loop": Component("each", "completed:done", differs="done has the number of items, after every list"),
    "fsm": Component(
        "machine",
        "transition:change",
        differs="timeouts follow the clock; entry and exit emit separately, with the name of their state",
    ),
    "signal": Component("signal", "", "event data", {"event": "signal"}),
    "subscriber": Component("subscribe", "", "event"),
    "hit_test": Component("within", differs="enter and leave are bools, and the box has no padding"),
    "map": Component("map_items", differs="an item that cannot be converted is a failure"),
    "filter": Component("filter_items", "output:kept", differs="comparing text with a number is a failure"),
    "reduce": Component(
        "reduce_items",
        "",
        "operation:do",
        {"do": "sum"},
        "items that are not numbers, and an empty list without a result, are failures",
    ),
    "merge": Component("merge", differs=_PLAIN),
    "split": Component("split"),
    "delay": Component("delay", differs="events wait at the same time, not one after the other"),
    "gate": Component("gate", "", "invert", {"paired": True}),
    "collect": Component(
        "collect", "", "count", differs=f"{_PLAIN}, and the rest is emitted when the network drains"
    ),
    "passthrough": Component("pass"),
    "interval_trigger": Component(
        "interval",
        "",
        "startImmediately:now",
        differs="it begins with the network, and emits count, time and missed",
    ),
    "cron_trigger": Component("cron", differs="it follows the calendar, and emits time and schedule"),
    "http_request": Component(
        "http_request",
        "data_in:body headers_in:headers response_out:out error_out:error",
        "url headers",
        differs="the content type decides whether a response is JSON",
    ),
    "server_request": Component(
        "http_listen",
        "body:request",
        "path",
        {"path": "/webhook"},
        "it listens, and emits the whole request",
        "headers:request.headers params:request.query method:request.method url:request.path",
    ),
    "server_response": Component(
        "http_reply",
        "response:sent",
        "statusCode:status contentType:type",
        differs="it sends the response, and needs the request on its input request",
    ),
    "data_emit": Component(
        "constant", "", "data:value oneshot:once", differs="it emits at the start if nothing triggers it"
    ),
    "data_transformer": Component(
        "convert", differs=f"{_PLAIN}, and a value that cannot be converted is a failure"
    ),
    "data_operations": Component(
        "query_items",
        differs="missing values are sorted last, and groups are in the order of their first item",
    ),
    "generator": Component(
        "sequence", differs="params and info have the names of its parameters, such as kind"
    ),
    "rules_engine": Component("rules", differs=f"{_PLAIN}, and with OR one group must hold"),
    "json_parser": Component("parse_json", "", "path", differs="a path that is not there is a failure"),
    "regex_matcher": Component(
        "match",
        "",
        "pattern global:all",
        {"pattern": ".*"},
        "the pattern is a regular expression, and matches have their places",
    ),
    "date_time": Component(
        "now", "output:parts timestamp:time formatted:text", "format", differs="time is in nanoseconds"
    ),
    "file_load": Component("read_file", "", "path"),
    "file_save": Component("write_file", "", "path createDirs:make_folders", fields="path:info.path"),
    "bytes_to_stream": Component("to_stream", "", "chunkSize:chunk contentType:content_type"),
    "stream_to_bytes": Component("from_stream", differs="more than 64 MiB are a failure"),
    "stream_tee": Component("tee", "stream_a:a stream_b:b", "bufferSize:buffer"),
    "stream_buffer": Component("rebatch", "", "bufferBytes:bytes", differs="frames have exactly this size"),
    "stream_throttle": Component("pace"),
    "stream_stats": Component("measure", differs="frames are passed on at once"),
    "math_add": _math("add"),
    "math_subtract": _math("subtract"),
    "math_multiply": _math("multiply"),
    "math_divide": _math("divide", "text is a failure", error_port=True),
    "math_modulo": _math("modulo", error_port=True, truncated=True),
    "math_power": _math("power"),
    "math_min_max": _math("min_max"),
    "math_sqrt": _math("sqrt", "text is a failure", error_port=True),
    "math_absolute": Component("absolute", differs="ints stay ints, and the result is not rounded"),
    "math_clamp": Component("clamp", "", "min max", _RANGE, "the result is not rounded"),
    "math_round": Component("round", differs="the result is an int for 0 digits"),
    "math_random": Component("random", "", "min max", _RANGE, "the numbers are uniform"),
    "math_average": _math("average", "an empty list is a failure"),
    "math_sum": _math("sum"),
    "math_statistics": _math("statistics", "an empty list has only a count"),
    "math_expression": Component("compute", differs="% has the sign of the divisor, and text is a failure"),
}

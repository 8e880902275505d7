"""The configuration of each gateway, for Meshfold and for Telegraf. `$device` and `$database` are ports.

`$broker` is a URL.
"""

from typing import Final

__all__ = ("MESHFOLD", "SITE_RULES", "TAGS", "TELEGRAF", "tags_csv")

TAGS: Final = 1000
SITE_RULES: Final = """
roles.site = { publishes = ["{self}/>"], offline_max = "7d" }
nodes.site = ["gateway"]
"""


def tags_csv(tags: int) -> str:
    """Return the list of tags for a Modbus source."""
    return "\n".join(
        ["key,holding,type,order", *(f"press-{tag},{2 * tag},float32,ABCD" for tag in range(tags))]
    )


_HEADER = """
format = "meshfold-network/1"
name = "line-7"
routes.values.address = "gateway/line-7/values"
"""
_MODBUS = """
routes.values.schema = "float"
sources.press.use = "modbus"
sources.press.into = "values"
sources.press.config = { url = "tcp://127.0.0.1:$device", tags = "tags.csv" }
"""
_MQTT = """
[routes.values.schema]
machine = "str"
batch = "int"
celsius = "float"
bar = "float"
rpm = "int"
amps = "float"
state = "str"
door_open = "bool"
[sources.kilns]
use = "mqtt"
into = "values"
config.url = "mqtt://127.0.0.1:$device"
config.topics = ["line-7/+/reading"]
config.fields = { id = "id", time = "at", time_unit = "ms" }
"""
_POSTGRES = """
[sinks.history]
use = "postgres"
of = "values"
config = { url = "postgresql://plant@127.0.0.1:$database/postgres", table = "readings" }
"""
_MEANS = """
connections = [{ source = "values", sink = "minute.in" }, { source = "minute.out", sink = "means" }]
routes.means = { address = "gateway/line-7/means", schema = "float" }
actors.minute = { use = "window", config = { width = "1m", aggregate = "mean" } }
"""
_PARQUET = """
sinks.history = { use = "parquet", of = "means", config.folder = "history" }
"""
_LOCAL = """
routes.values.local = true
"""
MESHFOLD: Final = {
    "modbus": _HEADER + _MODBUS + _POSTGRES,
    "mqtt": _HEADER + _MQTT + _POSTGRES,
    "means": _HEADER + _MODBUS + _MEANS + _PARQUET,
    "local-means": _HEADER + _LOCAL + _MODBUS + _MEANS + _PARQUET,
    "site": _HEADER + _LOCAL + _MODBUS.replace('"tags.csv"', '"tags.csv", every = "2s"') + _MEANS,
}

_TELEGRAF_OUTPUT = """
[agent]
interval = "1s"
flush_interval = "1s"
omit_hostname = true
[[outputs.postgresql]]
connection = "postgresql://plant@127.0.0.1:$database/postgres?sslmode=disable"
"""
_TELEGRAF_MODBUS = """
[[inputs.modbus]]
name = "press"
controller = "tcp://127.0.0.1:$device"
configuration_type = "metric"
timeout = "1s"
taginclude = ["key"]
"""
_TELEGRAF_TAG = """
[[inputs.modbus.metric]]
measurement = "readings"
slave_id = 1
byte_order = "ABCD"
tags = {{ key = "press-{}" }}
fields = [{{ name = "value", type = "FLOAT32", address = {} }}]
"""
_TELEGRAF_MQTT = """
[[inputs.mqtt_consumer]]
servers = ["tcp://127.0.0.1:$device"]
topics = ["line-7/+/reading"]
name_override = "readings"
client_id = "gateway"
persistent_session = true
qos = 1
max_undelivered_messages = 5000
data_format = "json"
json_string_fields = ["machine", "state", "door_open"]
json_time_key = "at"
json_time_format = "unix_ms"
"""
_TELEGRAF_MEANS = """
[agent]
interval = "2s"
omit_hostname = true
[[aggregators.basicstats]]
period = "1m"
drop_original = true
stats = ["mean"]
[[outputs.nats]]
servers = ["$broker"]
subject = "gateway.line-7.means"
"""
TELEGRAF: Final = {
    "site": _TELEGRAF_MEANS
    + _TELEGRAF_MODBUS
    + "".join(_TELEGRAF_TAG.format(tag, 2 * tag) for tag in range(4)),
    "modbus": _TELEGRAF_OUTPUT
    + _TELEGRAF_MODBUS
    + "".join(_TELEGRAF_TAG.format(tag, 2 * tag) for tag in range(TAGS)),
    "mqtt": _TELEGRAF_OUTPUT + _TELEGRAF_MQTT,
}

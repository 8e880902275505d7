"""The rules of the plant. Each node may do what its app does, and nothing else."""

import json
from collections.abc import Iterable

from testing.tests.life.model.history import FIRST_GATEWAY, PIPELINE
from testing.tests.life.records import LINE
from testing.tests.life.world import AT_WORKERS, CONTROL


def plant_rules(
    writers: Iterable[str] = ("worker-*",), roles: str = "", nodes: str = "", streams: int = 1
) -> str:
    """Return the text of `rules.toml`.

    :param writers: the workers that may write the setpoint
    :param roles, nodes: further tables of `[roles]`, and lines of `[nodes]`
    :param streams: with 2, the inputs are in another stream than the results and checkpoints
    """
    inputs = f'inputs = ["{LINE}/kiln/reading", "{LINE}/kiln/limit", "*/*/position"]' if streams == 2 else ""
    return f"""
[roles.gateway]
publishes = ["{LINE}/kiln/reading"]
declares = ["{LINE}/kiln/reading"]
serves = ["{LINE}/kiln/setpoint"]

[roles.pipeline]
reads = ["{LINE}/kiln/reading"]
publishes = ["{LINE}/results/{PIPELINE}"]

[roles.worker]
reads = ["*/kiln/reading", "{LINE}/kiln/limit"]
publishes = ["{LINE}/results/*"]
runs = {json.dumps([part for part in AT_WORKERS if part != CONTROL])}
leads = ["{CONTROL}"]

[roles.writer]
calls = ["*/kiln/setpoint"]

[roles.office]
reads = ["{LINE}/>"]
publishes = ["{LINE}/kiln/limit"]

[roles.visitor]
reads = ["*/kiln/reading"]

{roles}

[streams]
{inputs}

[nodes]
{nodes}
gateway = ["gw-*", "script-*"]
pipeline = ["{FIRST_GATEWAY}"]
worker = ["worker-*"]
writer = {json.dumps(list(writers))}
office = ["office"]
visitor = ["visitor-*"]

[[checks]]
role = "visitor"
cannot = {{ publish = ">", call = ">", lead = "*" }}
"""


def link_rules(name: str, site: str, sends: str) -> str:
    """Return a table of `[links]` that sends one route to one site."""
    return f"""
[links.{name}]
sites = ["{site}"]
relay = "nats://relay:4222"
sends = ["{sends}"]
"""

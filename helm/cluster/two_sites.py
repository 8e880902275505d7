"""Two releases with a link between them.

A gateway of `ship` reads weights from a NATS server outside, which is also the relay.
"""

import asyncio
import json
import secrets
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import nats

from helm.cluster.cluster import CONTROL_PLANE, WAIT_S, eventually, run
from meshfold_mesh.transport.broker import find_server

SCALES = f"{CONTROL_PLANE}:4300"
RELAY = f"{CONTROL_PLANE}:4333"
WEIGHTS_AT_ONCE = 100
GATEWAY_POD = "pod/ship-meshfold-line-7-0"
GATEWAY = """
format = "meshfold-network/1"
name = "line-7"
connections = []

[routes]
weights = { address = "gateway/line-7/weights", schema = "int" }

[sources.scales]
use = "nats"
into = "weights"
connection = "scales"
config.subject = "weights"
config.stream = "WEIGHTS"
"""
GATEWAY_WITH_CHANGES = GATEWAY.replace(
    "connections = []\n\n[routes]",
    """connections = [{ source = "weights", sink = "changed.in" }, { source = "changed.out", sink = "changes" }]

[actors.changed]
use = "distinct"

[routes]
changes = { address = "gateway/line-7/changes", schema = "int" }""",  # noqa: E501 - TOML cannot wrap an inline table
)
HARBOUR = {
    "workers": [{"name": "link", "replicas": 1}],
    "rules": {"links": {"ship": {"relay": f"nats://{RELAY}"}}},
}
SHIP_RULES = {
    "links": {"harbour": {"sends": ["gateway/line-7/weights"]}},
    "roles": {"gateway": {"publishes": ["gateway/>"], "reads": ["gateway/>"]}},
    "nodes": {"gateway": ["line-7-*"]},
}


def at_voter(release: str, *command: str, given: str = "") -> str:
    """Run a command in the voter's pod of a release."""
    return run("kubectl", "exec", "--stdin", f"{release}-meshfold-voters-0", "--", *command, given=given)


def meshfold(release: str, *arguments: str, given: str = "") -> Any:
    """Run a `meshfold` command at the voter of a release, and return its document."""
    return json.loads(at_voter(release, "meshfold", *arguments, "--json", given=given))


class TwoSites:
    """The releases `ship` and `harbour`."""

    def __init__(self, chart: Path, image: str) -> None:
        self._chart = chart
        self._image = dict(zip(("repository", "tag"), image.split(":"), strict=True))
        self._weighed = 0
        #: of the server with the weights
        self.token = secrets.token_hex()

    def install(self) -> None:
        """Install both releases, and link them with commands, which the controllers must not undo."""
        run("kubectl", "create", "secret", "generic", "line-7", f"--from-literal=scales={self.token}")
        self._upgrade("harbour", HARBOUR)
        asyncio.run(self._weigh())
        self.upgrade_ship(GATEWAY)
        meshfold("harbour", "link", "invite", "ship", "--as=harbour", "--out=/tmp/ship.token")
        token = at_voter("harbour", "cat", "/tmp/ship.token")
        meshfold("ship", "link", "join", "--as=ship", "--token-file=/dev/stdin", given=token)

    def upgrade_ship(self, gateway_file: str) -> None:
        """Install or upgrade the ship with this file."""
        token = {"$file": "/etc/meshfold/secrets/scales"}
        gateway = {
            "files": {"gateway.toml": gateway_file},
            "connections": {
                "scales": {"use": "nats", "url": f"nats://{SCALES}", "token": token, "insecure": True}
            },
            "existingSecret": "line-7",
        }
        workers = [{"name": "link"}, {"name": "line-7", "gateway": gateway}]
        self._upgrade("ship", {"workers": workers, "rules": SHIP_RULES})

    def _upgrade(self, release: str, values: dict[str, Any]) -> None:
        given = json.dumps(values | {"image": self._image, "voters": {"replicas": 1}})
        options = ("--install", "--values=-", "--wait", f"--timeout={WAIT_S}s")
        run("helm", "upgrade", release, self._chart, *options, given=given)

    def gateway_pod_id(self) -> str:
        """Return the id of the gateway's pod. Its replacement has the same name, and another id."""
        return run("kubectl", "get", GATEWAY_POD, "--output=jsonpath={.metadata.uid}")

    async def _weigh(self) -> None:
        async with await nats.connect(f"nats://{SCALES}", token=self.token) as client:
            stream = client.jetstream()
            await stream.add_stream(name="WEIGHTS", subjects=["weights"])
            for _ in range(WEIGHTS_AT_ONCE):
                self._weighed += 1
                await stream.publish("weights", b"%d" % self._weighed)

    def weigh_and_await_arrival(self) -> None:
        """Publish the next numbers, and wait until the harbour has all that were ever
        published, each once.
        """
        asyncio.run(self._weigh())

        def has_arrived() -> bool:
            last = meshfold("harbour", "route", "latest", "gateway/line-7/weights@ship")
            assert (last["value"], last["key"]) == (self._weighed, "weights"), last
            (link,) = meshfold("harbour", "link", "ls")["links"]
            incoming = link["summary"]["incoming"]
            assert (incoming["delivered"], incoming["missed"]) == (self._weighed, 0), link
            return True

        eventually(has_arrived)


@contextmanager
def nats_server(address: str, *options: str) -> Iterator[None]:
    """Run a NATS server outside the cluster."""
    host, port = address.split(":")
    with subprocess.Popen([find_server(), "--addr", host, "--port", port, *options]) as server:
        try:
            yield
        finally:
            server.kill()


@contextmanager
def running(chart: Path, image: str) -> Iterator[TwoSites]:
    """Start both servers, and install both releases. The releases end with the cluster."""
    sites = TwoSites(chart, image)
    with (
        tempfile.TemporaryDirectory() as store,
        nats_server(RELAY),
        nats_server(SCALES, "--auth", sites.token, "--jetstream", "--store_dir", store),
    ):
        sites.install()
        yield sites

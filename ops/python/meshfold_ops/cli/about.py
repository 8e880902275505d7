"""The commands that print facts and files of the installed release."""

from typing import Annotated, Literal

import typer

from meshfold_core.errors import ConfigError
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit, put

__all__ = ("monitoring", "schema", "version")


def version(as_json: AsJson = False) -> None:
    """Print the versions of Meshfold, its native engine, the NATS server and the wire protocol.

    `meshfold --version` is equivalent.

    Example: meshfold version --json
    """
    from importlib.metadata import version as installed

    from meshfold_mesh.transport.broker import server_version
    from meshfold_native import VERSION

    try:
        server = server_version()
    except ConfigError:
        server = "none"
    document = {"meshfold": installed("meshfold"), "native": VERSION, "server": server, "protocol": "MF1"}
    emit(document, as_json=as_json, lines=lambda _: [f"{key} {value}" for key, value in document.items()])


def schema() -> None:
    """Print the JSON Schema of meshfold.toml.

    Example: meshfold node schema
    """
    import json

    from meshfold_mesh.member.config import json_schema

    put(json.dumps(json_schema(), indent=2) + "\n")


def monitoring(
    file: Annotated[Literal["dashboard", "alerts"], typer.Argument(description="the file to print")],
) -> None:
    """Print the Grafana dashboard or the Prometheus alerting rules for the metrics of nodes.

    Import the dashboard (JSON) in Grafana, and add the alerts (YAML) to the `rule_files` of Prometheus.

    Example: meshfold node monitoring dashboard
    """
    from importlib.resources import files

    name = {"dashboard": "dashboard.json", "alerts": "alerts.yaml"}[file]
    put((files("meshfold_ops") / "deploy" / "monitoring" / name).read_text("utf-8"))

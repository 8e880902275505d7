"""`meshfold node health`: the health check of a container. It asks the health endpoint of the local node.

Like that endpoint it uses the standard library: it needs no extra, and starts every few seconds.
"""

from __future__ import annotations

import http.client
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from meshfold_core.errors import ConfigError
from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

__all__ = ("ask_health", "health")

#: Shorter than the usual timeout of container health checks, so that the command can still report.
ASK_S: Final = 4.0
DETAIL_BYTES_MAX: Final = 64 * 1024
#: Wildcard addresses, and the address to connect to instead.
_ANY: Final = {"0.0.0.0": "127.0.0.1", "[::]": "::1"}


def ask_health(listen: str, path: str) -> dict[str, Any]:
    """Request a page of the health endpoint at `listen` (host:port). Return `healthy`, `status` (0:
    no answer) and `detail`.
    """
    host, _, port = listen.rpartition(":")
    connection = http.client.HTTPConnection(_ANY.get(host, host.strip("[]")), int(port), timeout=ASK_S)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        detail = answer.read(DETAIL_BYTES_MAX).decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        return {"healthy": False, "status": 0, "detail": f"no answer from {listen}: {error}"}
    finally:
        connection.close()
    return {"healthy": answer.status == http.client.OK, "status": answer.status, "detail": detail}


def health(
    listen: Annotated[
        str | None, typer.Option("--health-listen", help="the node's address of health, as host:port")
    ] = None,
    live: Annotated[
        bool, typer.Option("--live", help="only whether its loop runs, not whether it is ready")
    ] = False,
    config: Annotated[
        Path | None, typer.Option("--config", help="a meshfold.toml; default: MESHFOLD_CONFIG")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Ask the node of this machine whether it is ready; exit code 1 if it is not.

    Example: meshfold node health --health-listen 127.0.0.1:8080
    """
    from meshfold_mesh.member.config import load_settings

    chosen = load_settings(config, options={"health_listen": listen}).health_listen
    if chosen is None:
        raise ConfigError(
            "no address to ask",
            fix="name it with --health-listen, MESHFOLD_HEALTH_LISTEN or health_listen in the file"
            " of --config",
            item="--health-listen",
        )
    answer = ask_health(chosen, "/livez" if live else "/readyz?verbose")
    emit(
        answer,
        as_json=as_json,
        lines=lambda shown: ["healthy" if shown["healthy"] else "not healthy", shown["detail"]],
    )
    raise typer.Exit(ExitCode.HOLDS if answer["healthy"] else ExitCode.DOES_NOT_HOLD)

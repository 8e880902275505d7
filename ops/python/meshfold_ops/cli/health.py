"""`meshfold node health`: a container health check that queries the health endpoint of the local node.

The command runs every few seconds and must work without extras, so it uses only the standard library.
"""

import http.client
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from meshfold_core.errors import ConfigError
from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

__all__ = ("health", "query_health")

#: Shorter than the usual timeout of container health checks, so that the command can still report.
QUERY_TIMEOUT_S: Final = 4.0
DETAIL_BYTES_MAX: Final = 64 * 1024
#: Wildcard addresses, and the address to connect to instead.
_ANY: Final = {"0.0.0.0": "127.0.0.1", "[::]": "::1"}


def query_health(listen: str, path: str) -> dict[str, Any]:
    """Request `path` from the health endpoint at `listen` (host:port).

    The result has the keys `healthy`, `status` and `detail`. `status` is 0 if there was no response.
    """
    host, _, port = listen.rpartition(":")
    connection = http.client.HTTPConnection(
        _ANY.get(host, host.strip("[]")), int(port), timeout=QUERY_TIMEOUT_S
    )
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        detail = response.read(DETAIL_BYTES_MAX).decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        return {"healthy": False, "status": 0, "detail": f"no response from {listen}: {error}"}
    finally:
        connection.close()
    return {"healthy": response.status == http.client.OK, "status": response.status, "detail": detail}


def health(
    listen: Annotated[
        str | None,
        typer.Option("--health-listen", description="address of the node's health endpoint, as host:port"),
    ] = None,
    live: Annotated[
        bool,
        typer.Option("--live", description="check liveness (the event loop responds) instead of readiness"),
    ] = False,
    config: Annotated[
        Path | None, typer.Option("--config", description="path of meshfold.toml; default: MESHFOLD_CONFIG")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Check whether the node on this machine is ready.

    Exits with 1 if it is not.

    Example: meshfold node health --health-listen 127.0.0.1:8080
    """
    from meshfold_mesh.member.config import load_settings

    chosen = load_settings(config, options={"health_listen": listen}).health_listen
    if chosen is None:
        raise ConfigError(
            "the address of the health endpoint is not configured",
            fix="set it with --health-listen, MESHFOLD_HEALTH_LISTEN or health_listen in the file"
            " of --config",
            item="--health-listen",
        )
    response = query_health(chosen, "/livez" if live else "/readyz?verbose")
    emit(
        response,
        as_json=as_json,
        lines=lambda shown: ["healthy" if shown["healthy"] else "not healthy", shown["detail"]],
    )
    raise typer.Exit(ExitCode.HOLDS if response["healthy"] else ExitCode.DOES_NOT_HOLD)

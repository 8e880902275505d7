"""`meshfold node api`: run a node that serves the HTTP API."""

import math
from typing import Annotated

import typer

from meshfold_ops.cli.options import HealthListen, Invocation, on_mesh

__all__ = ("api",)


@on_mesh
def api(
    call: Invocation,
    listen: Annotated[
        str | None, typer.Option(description="address to listen on; default: 127.0.0.1:8090")
    ] = None,
    cert: Annotated[
        str | None, typer.Option(description="TLS certificate of the server, as a PEM file")
    ] = None,
    key: Annotated[str | None, typer.Option(description="private key of that certificate")] = None,
    insecure: Annotated[
        bool,
        typer.Option("--insecure", description="allow plain HTTP outside loopback, as behind a TLS proxy"),
    ] = False,
    pages: Annotated[str | None, typer.Option(description="directory of static files to serve at /")] = None,
    origin: Annotated[
        list[str] | None, typer.Option(description="origin whose pages may use the API; can be repeated")
    ] = None,
    name: Annotated[
        str | None, typer.Option(description="node name; default: api, or the name under which it joined")
    ] = None,
    health_listen: HealthListen = None,
) -> None:
    """Run a node that serves the mesh over HTTP, for programs in other languages.

    Clients need a token from `meshfold token create`. The OpenAPI document is at /v1/openapi.json. This node
    sees the events of its clients in plaintext. `meshfold node run --app api` is equivalent.

    Example: meshfold node api --listen 0.0.0.0:8443 --cert api.pem --key api.key
    """
    from meshfold_mesh.member.config.find_mesh import find_mesh
    from meshfold_ops.cli.node_run import run_in_foreground

    context, settings = find_mesh(call.context, None, call.options())
    options = {
        "state_dir": str(context.state_dir),
        "name": name or settings.name or (None if context.authority_dir else context.member) or "api",
        "app": "api",
        "health_listen": health_listen,
        "api_listen": listen,
        "api_cert": cert,
        "api_key": key,
        "api_insecure": insecure or None,
        "api_pages": pages,
        "api_origins": origin or None,
    }
    run_in_foreground(None, call.options() | options, math.inf, announces=False, as_json=call.as_json)

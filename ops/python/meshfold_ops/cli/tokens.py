"""`meshfold token`: manage the bearer tokens of the HTTP API."""

import time
from typing import Annotated

import typer

from meshfold_mesh.protocol.tokens import TokenInfo, TokenList
from meshfold_ops.cli.options import Invocation, on_mesh

__all__ = ("app",)

app = typer.Typer(
    no_args_is_help=True, description="Create, list and revoke the bearer tokens of the HTTP API."
)

Name = Annotated[str, typer.Argument(description="name of the token, as the audit log shows it")]


@app.command()
@on_mesh
def create(
    call: Invocation,
    name: Name,
    role: Annotated[
        str | None, typer.Option(description="role in rules.toml; optional in an open mesh")
    ] = None,
    ttl: Annotated[str, typer.Option("--for", description="time until the token expires")] = "90d",
) -> None:
    """Create a token, and print its secret.

    The mesh stores only a hash, so the secret cannot be shown again.

    Example: meshfold token create billing --role billing --for 30d
    """
    secret = call.run(lambda node: node.tokens.create(name, role, ttl=ttl))
    call.emit({"name": name, "token": secret}, lambda _: [secret])


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List the tokens, with their roles, expiry dates and authors.

    Example: meshfold token ls
    """
    tokens = call.run(lambda node: node.tokens.all())
    call.emit(TokenList(tokens), lambda _: list(map(_line, tokens)) or ["no tokens"])


def _line(token: TokenInfo) -> str:
    from meshfold_mesh.rules.roles import date_text

    verb = "expires" if token.expires_ms > 1000 * time.time() else "expired"
    role = token.role or "(no role)"
    return f"{token.name:<24} {role:<20} {verb} {date_text(token.expires_ms)}, created by {token.created_by}"


@app.command()
@on_mesh
def revoke(call: Invocation, name: Name) -> None:
    """Revoke a token.

    API nodes reject it within five seconds, or as soon as they can reach the voters again.

    Example: meshfold token revoke billing
    """
    call.emit(call.run(lambda node: node.tokens.revoke(name)), lambda _: [f"revoked {name}"])

"""Locates the mesh for a command or node.

It uses the options, the settings, the environment variables, and the meshes that run on this machine.
"""

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.config.nats_login import (
    configured_login,
    configured_tls,
    nats_context,
    nats_context_exists,
)
from meshfold_mesh.member.config.settings import NodeSettings, load_settings
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.member.enrolment.server_ca import with_saved_ca

__all__ = ("find_mesh", "with_settings")


def find_mesh(
    context: str | Path | None, config: Path | None, options: Mapping[str, Any]
) -> tuple[Context, NodeSettings]:
    """Return the context, with the server and login from the settings applied, and the settings.

    :param context: a context file, or the name of a running mesh. It may also name a context of the `nats`
        command, which then supplies the server and login for the mesh that is found by default
    :raises ConfigError: if there is no mesh, or a setting or file is unusable
    """
    environ = dict(os.environ)
    if isinstance(context, str) and _is_nats_context(context, environ):
        environ["NATS_CONTEXT"] = context
        context = None
    settings = load_settings(config, environ=environ, options=options)
    chosen = context
    if chosen is None and settings.state_dir is not None:
        chosen = Path(settings.state_dir) / "context.json"
        if not chosen.exists() and MemberFolder.exists(chosen.parent):
            # The folder of a voter that `meshfold init` created on another machine has no context yet.
            MemberFolder.open(chosen.parent).context().save(link=False)
        if not chosen.exists():
            raise ConfigError(
                f"there is no mesh in {settings.state_dir}",
                fix="create one with `meshfold init`, or join one with `meshfold node join`",
                item="state_dir",
            )
    loaded = Context.load(chosen if chosen is not None else environ.get("MESHFOLD_CONTEXT"))
    if loaded.embedded:
        # This mesh has its own server, so any NATS_* variables are meant for a different one.
        environ = {key: value for key, value in environ.items() if not key.startswith("NATS_")}
        settings = load_settings(config, environ=environ, options=options)
    return with_settings(loaded, settings, environ), settings


def _is_nats_context(name: str, environ: Mapping[str, str]) -> bool:
    """Whether the `nats` command has a context with this name, and no running mesh has it."""
    if "/" in name or name.endswith(".json") or not nats_context_exists(name, environ):
        return False
    return all(context.mesh != name for context in Context.running())


def with_settings(context: Context, settings: NodeSettings, environ: Mapping[str, str]) -> Context:
    """Return the context with the server, login, TLS, app and kind of folder of the settings.

    :raises ConfigError: if a file cannot be used
    """
    if environ.get("NATS_CONTEXT"):
        settings = nats_context(environ["NATS_CONTEXT"], settings, environ)
    url = settings.nats or context.url
    return dataclasses.replace(
        context,
        url=url,
        login=configured_login(settings, environ),
        tls=with_saved_ca(configured_tls(settings), context.state_dir, url),
        app=settings.app or "",
        app_version=settings.app_version or "",
        temporary_state=settings.temporary_state,
        shutdown_timeout_s=settings.shutdown_timeout_s,
    )

"""Finds the issuer for commands that create grants or join tokens."""

import os

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.context import Context

__all__ = ("issuing_context",)


def issuing_context(which: str | None) -> Context:
    """Return the named context, or else the one with the issuer of `MESHFOLD_CONTEXT` or the running mesh.

    :raises ConfigError: if there is no context, or it has no issuer
    """
    chosen = Context.load(which or os.environ.get("MESHFOLD_CONTEXT"))
    if chosen.authority_dir is not None:
        return chosen
    holders = [
        running
        for running in Context.running()
        if running.authority_dir and running.cluster == chosen.cluster
    ]
    if which is None and holders:
        return holders[0]
    raise ConfigError(
        f"{chosen.path} belongs to a node without an issuer:"
        " grants and tokens can only be created at a voter",
        fix=f"use the voter's context: --context {holders[0].path}"
        if holders
        else "run it on a voter's machine",
        item="issuer",
    )

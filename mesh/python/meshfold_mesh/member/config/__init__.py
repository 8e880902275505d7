"""Settings of a node, and logins for servers that do not know the mesh."""

from meshfold_mesh.member.config.nats_login import configured_login, configured_tls, nats_context
from meshfold_mesh.member.config.settings import NodeSettings, json_schema, load_settings

__all__ = (
    "NodeSettings",
    "configured_login",
    "configured_tls",
    "json_schema",
    "load_settings",
    "nats_context",
)

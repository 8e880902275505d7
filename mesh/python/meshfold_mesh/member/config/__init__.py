"""The settings of a node, and logins for NATS servers that do not use the mesh's JWTs."""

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

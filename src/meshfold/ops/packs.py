"""Packs: templates for networks of actors, in one signed file. See `docs/guide/packs.md`."""

from meshfold_ops.packs.build import build_pack
from meshfold_ops.packs.manifest import PackManifest as PackManifest
from meshfold_ops.packs.manifest import PackTemplate as PackTemplate
from meshfold_ops.packs.pack import Pack
from meshfold_ops.packs.store import Packs
from meshfold_security.pack_key import PackKey

__all__ = (
    "Pack",
    "PackKey",
    "Packs",
    "build_pack",
)

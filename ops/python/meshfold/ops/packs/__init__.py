"""Packs: templates for networks of actors, in one signed file. See `docs/guide/packs.md`."""

from meshfold.ops.packs.build import build_pack
from meshfold.ops.packs.manifest import PackManifest as PackManifest
from meshfold.ops.packs.manifest import PackTemplate as PackTemplate
from meshfold.ops.packs.pack import Pack
from meshfold.ops.packs.store import Packs
from meshfold.security.pack_key import PackKey

__all__ = (
    "Pack",
    "PackKey",
    "Packs",
    "build_pack",
)

"""Packs: templates for networks of actors, in one signed file. See `docs/guide/packs.md`."""

from meshfold.ops.packs.build import build_pack
from meshfold.ops.packs.manifest import PackManifest, PackTemplate
from meshfold.ops.packs.pack import Pack
from meshfold.ops.packs.store import Packs
from meshfold.security.pack_key import PackKey

__all__ = ("Pack", "PackKey", "PackManifest", "PackTemplate", "Packs", "build_pack")

"""Packs are signed archives of templates for actor networks.

The public names are exported by `meshfold.ops.packs`. The user guide is `docs/guide/packs.md`.
"""

__all__ = ()

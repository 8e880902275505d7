"""Packs: templates for networks of actors, in one signed file. See `docs/guide/packs.md`.

The public names are in `meshfold.ops.packs`.
"""

__all__ = ()

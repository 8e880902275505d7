"""What voters do for durable routes: they keep the stream, create consumers,
countersign entries and remove old ones.
"""

from meshfold_mesh.voter.store.handlers import StoreHandlers

__all__ = ("StoreHandlers",)

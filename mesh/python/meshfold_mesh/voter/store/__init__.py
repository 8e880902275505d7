"""The voters' side of durable routes.

They manage the stream, create JetStream consumers, count entries and remove old ones.
"""

from meshfold_mesh.voter.store.handlers import StoreHandlers

__all__ = ("StoreHandlers",)

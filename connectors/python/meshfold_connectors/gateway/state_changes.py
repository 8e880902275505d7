"""Predicts which state a new version of a gateway file rebuilds."""

from meshfold_connectors.gateway.plan import Plan
from meshfold_mesh.connectors.rebuild_prediction import predict_rebuild

__all__ = ("rebuilt_actors",)


def rebuilt_actors(before: Plan, after: Plan) -> list[str]:
    """Return the names of the actors whose state is rebuilt if `after` replaces `before`.

    Both plans must be free of errors. No actor starts, and no saved state is read.
    """
    return predict_rebuild(before.install, after.install) if before.has_consumer else []

"""Outlines in the plane, and the signed distance to them, with Shapely."""

from collections.abc import Iterable
from typing import Annotated, Any, TypeAlias

import msgspec
import numpy
import shapely

from meshfold_media.parameters import Finite
from meshfold_media.records import Array

Ring: TypeAlias = Annotated[tuple[tuple[Finite, Finite], ...], msgspec.Meta(min_length=4)]
#: Closed rings that do not cross. A point is inside if an odd number of them surrounds it.
Outline: TypeAlias = tuple[Ring, ...]


def outline_of(polygons: Iterable[Any]) -> Outline:
    """Return the outline of polygons, which may overlap."""
    rings = shapely.get_rings(shapely.get_parts(shapely.union_all(list(polygons))))
    return tuple(tuple(ring.coords) for ring in rings)


def signed_distance(outline: Outline, points: Array) -> Any:
    """Return the distance of points of shape (n, 2) to an outline. It is negative inside."""
    # Many points of a 3D grid have the same projection, apart from rounding errors.
    unique, inverse = numpy.unique((points[:, 0] + 1j * points[:, 1]).round(12), return_inverse=True)
    rings = [numpy.array(ring) for ring in outline]
    edges = numpy.concatenate([numpy.stack((ring[:-1], ring[1:]), axis=1) for ring in rings])
    lines: Any = shapely.linestrings(edges)
    _, distance = shapely.STRtree(lines).query_nearest(
        shapely.points(unique.real, unique.imag), return_distance=True, all_matches=False
    )
    for ring in rings:
        distance[shapely.contains_xy(shapely.Polygon(ring), unique.real, unique.imag)] *= -1
    return distance[inverse]

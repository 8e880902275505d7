"""The size of the largest mesh. Every table or cache with an entry for each member or route follows it."""

from typing import Final

__all__ = ("MESH_MEMBERS_MAX", "MESH_ROUTES_MAX")

#: Room for 20,000 devices with two durable routes each, besides retired members, servers and their outputs.
MESH_MEMBERS_MAX: Final = 32_768
MESH_ROUTES_MAX: Final = 65_536

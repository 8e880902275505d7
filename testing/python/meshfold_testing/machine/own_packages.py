"""The list of Meshfold's own import packages.

The simulation treats their locks and tasks differently from those of an application.
"""

from importlib.util import find_spec
from typing import Final

__all__ = ("OWN_FOLDERS", "OWN_PACKAGES")

_PARTS: Final = ("core", "actors", "security", "consensus", "mesh", "connectors", "library", "ops", "testing")
OWN_PACKAGES: Final = ("meshfold", *(f"meshfold_{part}" for part in _PARTS))
OWN_FOLDERS: Final = tuple(
    folder
    for spec in map(find_spec, OWN_PACKAGES)
    if spec is not None
    for folder in spec.submodule_search_locations or ()
)

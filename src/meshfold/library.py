"""The standard library of actor templates, and the record types that they exchange.

Create a template by name, for example `template("signal.filter", kind="lowpass", hz=40)`. The part of the
name before the dot is the template's family, and each family is a package extra.

>>> import numpy
>>> Signal(numpy.zeros((480, 2)), rate=48_000).samples.shape
(480, 2)
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshfold_library.records import Box as Box
    from meshfold_library.records import Boxes as Boxes
    from meshfold_library.records import Classes as Classes
    from meshfold_library.records import Image, Points, Poses, Signal
    from meshfold_library.records import Motion as Motion
    from meshfold_library.records import Spectrum as Spectrum
    from meshfold_library.signal.blocks import SignalActor as SignalActor
    from meshfold_library.stateful import StreamState as StreamState

__all__ = ("Image", "Points", "Poses", "Signal")

if not TYPE_CHECKING:
    # The records need NumPy, which the family `web` does not.
    def __getattr__(name: str) -> object:
        if name in (*__all__, "Box", "Boxes", "Classes", "Motion", "Spectrum"):
            return getattr(import_module("meshfold_library.records"), name)
        # For the templates of other packages. They need the extra `signal`.
        if name in ("SignalActor", "StreamState"):
            return getattr(import_module("meshfold_library.signal.blocks"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

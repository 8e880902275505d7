"""Coherent noise, from FastNoiseLite."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec
import numpy
from pyfastnoiselite.pyfastnoiselite import FastNoiseLite, FractalType, NoiseType

from meshfold_media.parameters import Positive, Ratio, Settings
from meshfold_media.records import Array

Octaves: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=12)]
Lacunarity: TypeAlias = Annotated[float, msgspec.Meta(ge=1, le=4)]
Seed: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]

_TYPES: Final = {
    "perlin": NoiseType.NoiseType_Perlin,
    "ridged": NoiseType.NoiseType_Perlin,
    "simplex": NoiseType.NoiseType_OpenSimplex2,
    "value": NoiseType.NoiseType_Value,
    "worley": NoiseType.NoiseType_Cellular,
}


class FractalNoise(Settings, frozen=True):
    """A sum of octaves of noise. See the template `model.noise`."""

    kind: Literal["perlin", "ridged", "simplex", "value", "worley"] = "perlin"
    frequency: Positive = 4.0
    octaves: Octaves = 4
    lacunarity: Lacunarity = 2.0
    persistence: Ratio = 0.5
    seed: Seed = 0

    def sample(self, points: Array) -> Array:
        """Return values from -1 to 1 for points of shape (n, 2) or (n, 3)."""
        noise = FastNoiseLite(self.seed)
        noise.noise_type = _TYPES[self.kind]
        noise.fractal_type = (
            FractalType.FractalType_Ridged if self.kind == "ridged" else FractalType.FractalType_FBm
        )
        noise.frequency = self.frequency
        noise.fractal_octaves = self.octaves
        noise.fractal_lacunarity = self.lacunarity
        noise.fractal_gain = self.persistence
        return numpy.asarray(noise.gen_from_coords(numpy.ascontiguousarray(points.T, "float32")).clip(-1, 1))

"""Meshfold templates for audio effects, 2D drawing, 3D models and rendered scenes.

Create a template by its name, for example `template("scene.render", ...)`. This module exports the records
that the templates exchange, besides `Signal` and `Image` of `meshfold.library`.
"""

from meshfold_media.records import Clip, Glyph, HeightMap, Mesh, SceneState
from meshfold_media.shader.expression import Shader

__all__ = ("Clip", "Glyph", "HeightMap", "Mesh", "SceneState", "Shader")

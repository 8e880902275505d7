"""Applies the animation clips of a `SceneState` to the nodes of a scene, layer by layer."""

from collections.abc import Sequence
from typing import Any

import pygfx
import pylinalg
from scipy.spatial.transform import Rotation

from meshfold_media.records import Clip


def masked(animation: Any, roots: Sequence[Any]) -> Any:
    """Return the part of a pygfx clip that moves some nodes and their descendants. No nodes means all."""
    nodes = {node for root in roots for node in root.iter()}
    tracks = [track for track in animation.tracks if not roots or track.target in nodes]
    return pygfx.AnimationClip(animation.name, animation.duration, tracks)


def apply_clips(clips: Sequence[tuple[Any, Clip]]) -> None:
    """Move the nodes by pairs of a pygfx clip and the position in it."""
    for layer in sorted({clip.layer for _, clip in clips}):
        # A new mixer gives the remaining weight to the pose that the lower layers have left.
        mixer = pygfx.AnimationMixer()
        for animation, clip in clips:
            if (clip.layer, clip.mode) == (layer, "blend"):
                action = mixer.clip_action(animation)
                action.time = clip.time
                action.weight = clip.weight
                action.play()
        mixer.update(0)
        for animation, clip in clips:
            if (clip.layer, clip.mode) == (layer, "add") and animation.duration:
                for track in animation.tracks:
                    _add(track, clip.time % animation.duration, clip.weight)


def _add(track: Any, time: float, weight: float) -> None:
    first = track.interpolation(0)
    current = track.interpolation(time)
    transform = track.target.local
    change = weight * (current - first)
    if track.path == "rotation":
        turn = (Rotation.from_quat(first).inv() * Rotation.from_quat(current)) ** weight
        transform.rotation = pylinalg.quat_mul(transform.rotation, turn.as_quat())
    elif track.path == "translation":
        transform.position = transform.position + change
    elif track.path == "scale":
        transform.scale = transform.scale + change
    else:
        for mesh in [track.target] if isinstance(track.target, pygfx.Mesh) else track.target.children:
            if isinstance(mesh, pygfx.Mesh):
                mesh.morph_target_influences = mesh.morph_target_influences + change

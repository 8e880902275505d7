"""The template that detects motion by frame differencing.

It keeps one downscaled frame for each key.
"""

from typing import Any, ClassVar

import cv2

from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Pixels, Ratio, Seconds, Settings
from meshfold_library.records import Box, Image, Motion
from meshfold_library.stateful import Stateful
from meshfold_library.vision.changes import Byte, converted

__all__ = ("FindMotion",)


class FindMotion(Stateful):
    """Detects motion by comparing each frame with the previous one, and emits `{moving, share, time, box}`.

    Frames that contain motion are also forwarded to `moving`.

    Both frames are converted to grayscale and scaled down so that their longer side has at most `width`
    pixels. A pixel has changed if it differs by more than `threshold`, out of 255. There is motion if the
    fraction of changed pixels exceeds `share`. The first frame never has motion, nor does a frame that
    follows a break longer than `gap`.
    """

    in_ = In(Image)
    out = Out(Motion)
    moving = Out(Image)
    example: ClassVar[dict[str, Any]] = {"share": 0.02}

    class Config(Settings, frozen=True):
        """The parameters."""

        threshold: Byte = 25
        share: Ratio = 0.01
        width: Pixels = 160
        gap: Seconds = 5.0

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        """Compare a frame."""
        config = self.config
        event = tick.event(self.in_)
        image = event.value
        time = event.time if image.time is None else image.time
        height, width, _ = image.pixels.shape
        scale = min(config.width / max(width, height), 1)
        size = (max(round(width * scale), 1), max(round(height * scale), 1))
        small = cv2.resize(converted(image, "gray"), size, interpolation=cv2.INTER_AREA)
        # The reach of a frame is the next frame, so positions are only used to find gaps.
        past = self.state_for(tick, event, (width, height), (time, time), 1, round(config.gap * 1e9))
        before, taints, labels = past.memory or (small, (), ())
        past.memory = (small, event.taints, event.labels)
        changed = cv2.threshold(cv2.absdiff(small, before), config.threshold, 255, cv2.THRESH_BINARY)[1]
        share = cv2.countNonZero(changed) / changed.size
        box = None
        if share > config.share:
            left, top, across, down = cv2.boundingRect(changed)
            corners = ((left, top), (left + across, top + down))
            first, second = (image.in_origin(x * width / size[0], y * height / size[1]) for x, y in corners)
            box = Box(*first, *second, label="motion")
        motion = Motion(box is not None, share, time, box)
        tick.emit(self.out, motion, taints=[*past.taints, *taints], labels=[*labels])
        if motion.moving:
            tick.emit(self.moving, image)
        tick.done()

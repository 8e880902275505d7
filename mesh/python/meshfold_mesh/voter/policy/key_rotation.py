"""Decides when a key is rotated: by its age, and by the number of frames encrypted with it.

Time and counts are inputs.
"""

from itertools import islice
from typing import Final

from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = ("RotationPlan",)

#: Age at which the root gets a new epoch, and with it every route.
AGE_MS_MAX: Final = 7 * 24 * 3_600_000
#: Frames after which a route gets a new epoch.
FRAMES_MAX: Final = 2**32
ROUTES_MAX: Final = MESH_ROUTES_MAX
#: Incarnations of producers that are counted for one route. Beyond that the oldest is dropped.
INCARNATIONS_MAX: Final = 64
#: The maximum routes that are rotated at a time. Owners report the counts themselves, so they could otherwise
#: trigger any number of rotations.
DUE_MAX: Final = 8
#: The minimum time between two rotations that one producer causes. No producer can encrypt `FRAMES_MAX`
#: frames faster.
CAUSED_MS: Final = 600_000
Path = tuple[str, ...]


class RotationPlan:
    """Counts the frames of each route and producer, and remembers the last rotations."""

    def __init__(self, *, age_ms_max: int = AGE_MS_MAX, frames_max: int = FRAMES_MAX) -> None:
        self._age_ms_max = age_ms_max
        self._frames_max = frames_max
        #: route -> (producer and incarnation -> frames), and frames at the last rotation
        self._frames: dict[Path, dict[tuple[bytes, bytes], int]] = {}
        self._base: dict[Path, int] = {}
        #: the routes that have reached `frames_max`, as an ordered set
        self._full: dict[Path, None] = {}
        #: when a producer last caused a rotation
        self._caused: dict[bytes, int] = {}

    def sealed(self, path: Path, producer: bytes, incarnation: bytes, frames: int) -> None:
        """Set how many frames a producer incarnation has encrypted on a route."""
        if path not in self._frames and len(self._frames) >= ROUTES_MAX:
            return
        lives = self._frames.setdefault(path, {})
        lives[producer, incarnation] = frames
        if len(lives) > INCARNATIONS_MAX:
            gone = lives.pop(next(iter(lives)))
            self._base[path] = self._base.get(path, 0) - gone
        if sum(lives.values()) - self._base.get(path, 0) >= self._frames_max:
            self._full[path] = None
        else:
            self._full.pop(path, None)

    def rotated(self, path: Path, now_ms: int) -> None:
        """Record that a node of the key tree got a new epoch. The counts below it start again."""
        for route, lives in self._frames.items():
            if route[: len(path)] == path:
                if route in self._full:
                    del self._full[route]
                    self._caused[_most(lives)] = now_ms
                self._base[route] = sum(lives.values())

    def due(self, now_ms: int, root_age_ms: int = 0) -> list[Path]:
        """The nodes of the key tree to rotate now, a few at a time. The root covers every route.

        :param root_age_ms: how long the root has had its epoch;
            negative if that was dated by a clock that was ahead
        """
        if abs(root_age_ms) >= self._age_ms_max:
            return [()]
        self._caused = {who: at_ms for who, at_ms in self._caused.items() if now_ms - at_ms < CAUSED_MS}
        due: dict[bytes, Path] = {}
        for route in self._full:
            if (producer := _most(self._frames[route])) not in self._caused:
                due.setdefault(producer, route)
        return list(islice(due.values(), DUE_MAX))


def _most(lives: dict[tuple[bytes, bytes], int]) -> bytes:
    """Return the producer that encrypted the most frames."""
    return max(lives, key=lives.__getitem__)[0]

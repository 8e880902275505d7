"""Records the bytes of the formats in Rust: `python -m integration.compatibility.engine_formats`.

Once a release has the newest level, its recorded samples are kept, and only new ones are added.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec

from integration.compatibility.engine_samples import SAMPLES, Sample
from integration.compatibility.recording import load, save
from meshfold_core.record_codec import NEWEST_LEVEL
from tools.formats import COMPATIBILITY, is_released


class Recorded(NamedTuple):
    """The bytes of a sample, and what reading them has returned."""

    parts: list[bytes]
    result: str


def result_of(sample: Sample, parts: list[bytes]) -> str:
    return msgspec.json.encode(sample.read(parts), order="deterministic").decode()


def _path(level: int) -> Path:
    return COMPATIBILITY / "levels" / f"{level}.engine.json.xz"


def recorded(level: int) -> dict[str, Recorded]:
    return load(_path(level), dict[str, Recorded])


def main() -> None:
    samples = recorded(NEWEST_LEVEL) if is_released(COMPATIBILITY, NEWEST_LEVEL) else {}
    for name, sample in SAMPLES.items():
        if name not in samples:
            parts = sample.write()
            samples[name] = Recorded(parts, result_of(sample, parts))
    save(_path(NEWEST_LEVEL), samples)


if __name__ == "__main__":
    main()

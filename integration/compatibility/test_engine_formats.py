"""The Rust code writes the recorded bytes of the newest format level, and reads those of every level."""

import pytest

from integration.compatibility.engine_formats import recorded, result_of
from integration.compatibility.engine_samples import SAMPLES
from meshfold_core.record_codec import FIRST_LEVEL, NEWEST_LEVEL


def test_the_written_bytes_have_not_changed() -> None:
    old = recorded(NEWEST_LEVEL)
    changed = [
        name
        for name, sample in SAMPLES.items()
        if name not in old or sample.own_bytes(sample.write()) != sample.own_bytes(old[name].parts)
    ]
    assert not changed, "see 'Formats in Rust' in docs/contributing/formats.md"


@pytest.mark.parametrize("level", range(FIRST_LEVEL, NEWEST_LEVEL + 1))
def test_the_recorded_bytes_are_read_with_the_same_result(level: int) -> None:
    for name, old in recorded(level).items():
        assert result_of(SAMPLES[name], old.parts) == old.result, name

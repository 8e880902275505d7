"""How people name what a grant is for."""

import pytest

from meshfold.core import Action
from meshfold.core.errors import WiringError
from meshfold_ops.cli.grants import pattern_of
from meshfold_security.capability import check_pattern


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        (">", ">"),
        ("kiln-7/>", "read.logical.kiln-7.>"),
        ("kiln-7/thermal/>", "read.logical.kiln-7.thermal.>"),
        ("kiln-7/thermal/raw", "read.logical.kiln-7.thermal.raw.meta"),
        ("write.logical.>", "write.logical.>"),
    ],
)
def test_a_pattern_is_a_route_or_all_below_a_part_of_it(text: str, pattern: str) -> None:
    assert pattern_of(text, Action.META_READ) == pattern
    check_pattern(pattern)


@pytest.mark.parametrize("text", ["kiln 7/>", "a/b/c/>", "/>", "a//>"])
def test_what_is_no_prefix_is_refused(text: str) -> None:
    with pytest.raises(WiringError):
        pattern_of(text, Action.META_READ)

"""The manual page of the limits has the values of the constants."""

import pytest

from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_mesh.consumers.queues.settings import JOBS_BYTES_MAX
from meshfold_native import DecoderBudget
from tools import limits


def test_the_page_is_up_to_date():
    assert limits.PAGE.read_text("utf-8") == limits.page(), "outdated: run python -m tools.limits"


def test_a_constant_has_the_value_that_the_program_uses():
    assert limits.constant("route.py", "LAZY_BYTES_MAX") == LAZY_BYTES_MAX
    assert limits.constant("queues/settings.py", "JOBS_BYTES_MAX") == JOBS_BYTES_MAX
    assert limits.constant("budget.rs", "MESSAGE_BYTES_MAX") == DecoderBudget.MESSAGE_BYTES_MAX


@pytest.mark.parametrize(("file", "name"), [("route.py", "NO_SUCH_MAX"), ("streams.py", "__all__")])
def test_a_constant_that_is_missing_or_ambiguous_is_an_error(file, name):
    with pytest.raises(LookupError, match=name):
        limits.constant(file, name)

"""Retiring an attacker ends its attack. A seed always gives the same run."""

import resource
import sys
from random import Random

import pytest

from meshfold_core.model.registry import FrameKind
from testing.tests.attack.payloads import SERVED
from testing.tests.attack.records import Records
from testing.tests.attack.reports import Reports, kinds_of_news
from testing.tests.attack.run import COMMAND, SENDERS, differences, run
from testing.tests.life.neighbours.hostile_requests import declared_calls
from tools.formats import codecs

#: Seeds with which a site has had frames held back, and has named producers that never send.
SITE_SEEDS = (4,)
#: How much a run may raise the peak memory of its process, whatever counts the attacker states.
GROWTH_BYTES_MAX = 1 << 30


def peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def check(sender: str, seed: int) -> None:
    before = peak_bytes()
    results, sent = run(sender, seed)
    assert peak_bytes() - before < GROWTH_BYTES_MAX
    if found := differences(sender, results):
        pytest.fail("\n".join([f"{COMMAND} --seeds {seed} --sender {sender}", *found]), pytrace=False)
    if sender == "site":
        names = [name for name in codecs() if name.startswith("site_call.") and name.endswith(".request")]
        kinds = [f"site {name.split('.')[1]}" for name in names]
    else:
        kinds = [*(call.name for call in declared_calls()), *(kind.name for kind in FrameKind)]
    assert not {*kinds, *kinds_of_news(), SERVED} - set(sent)


# The seed 3 has a device as the attacker, and a seed that has failed before has a runner.
@pytest.mark.slow
@pytest.mark.seeds([3], new=100)
def test_the_others_work_again_once_the_attacker_is_retired(seed: int) -> None:
    check(SENDERS[seed % len(SENDERS)], seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SITE_SEEDS)
def test_no_result_waits_for_a_removed_site(seed: int) -> None:
    check("site", seed)


@pytest.mark.soak("a further seed of the whole attack")
@pytest.mark.parametrize("seed", [4300026, 77107])
def test_the_others_work_after_the_rewind_of_a_checkpoint_that_the_attacker_has_written(seed: int) -> None:
    check("runner", seed)


def test_each_kind_of_entry_that_a_producer_may_state_is_drawn() -> None:
    records = Records(Random(1))
    records.add("", "name")
    records.add("", b"12345678")
    reports = Reports(Random(1), records)
    assert [kind for kind in kinds_of_news() if not reports.entry(kind)] == ["Unread"]

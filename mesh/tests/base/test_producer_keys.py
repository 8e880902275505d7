"""The keys of producers have the bytes that checkpoints have stored, and can be taken apart again."""

import doctest

import pytest

from meshfold_mesh.base import producer_keys as keys


def test_a_source_begins_with_its_route_and_its_producer() -> None:
    run = keys.run_key(b"producer", b"run 1...")
    source = keys.source_key(b"route...", run)
    assert bytes(source) == b"route...producerrun 1..."
    assert (keys.run_of(source), keys.tags_of(run)) == (run, (b"producer", b"run 1..."))
    assert source[: keys.ROUTE_PREFIX] == keys.route_of(source)
    assert source[: keys.PRODUCER_PREFIX] == keys.producer_key_of(source)
    assert keys.producer_of(keys.producer_key_of(source)) == b"producer"


@pytest.mark.parametrize("group", [b"", b"group..."])
def test_a_seed_may_lack_a_group(group: bytes) -> None:
    seed = keys.seed_key(b"seed....", group)
    assert (keys.tags_of(seed), keys.group_of(seed)) == ((b"seed....", group), group)


def test_the_example_of_the_module_holds() -> None:
    failed, attempted = doctest.testmod(keys)
    assert attempted and not failed

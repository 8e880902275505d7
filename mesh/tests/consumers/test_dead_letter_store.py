"""The dead-letter store alone: what it saves, and what that costs."""

import random
from typing import Any

import msgspec
import pytest

from mesh.tests.support.simulated_consumers import NUMBERS
from meshfold.core import Event, Graph
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.dead_letters import DeadLetters

pytestmark = pytest.mark.slow

SCHEMA = NUMBERS.schema.description


def events(count: int) -> list[Event[Any]]:
    with Graph() as graph:
        return [graph.publish(NUMBERS, number) for number in range(count)]


def restored(state: ChangelogState) -> DeadLetters:
    return DeadLetters([NUMBERS], state.parts, None, lambda: 1234)


def checkpoint(state: ChangelogState, store: DeadLetters) -> int:
    """Return the bytes that are written."""
    (record,) = state.change(0, state.number + 1, store.save(whole=False), [], Rewrite()).records()
    assert state.apply(record)
    return len(msgspec.msgpack.encode(record))


def test_a_checkpoint_of_a_full_store_has_only_its_changes() -> None:
    state = ChangelogState()
    store = restored(state)
    *earlier, last = events(10_000)
    for event in earlier:
        store.add(event, SCHEMA, "a bug", attempts=4)
    checkpoint(state, store)
    assert checkpoint(state, store) < 50
    store.add(last, SCHEMA, "a bug")
    store.redrive(store.find([earlier[0].id]))
    assert store.is_full
    assert len(state.parts) == 1 and checkpoint(state, store) < 500
    (letter,) = restored(state).redriven()
    assert (letter.id, letter.at_ms, letter.attempts, letter.reason) == (earlier[0].id, 1234, 4, "a bug")


def test_a_discarded_letter_stays_away_when_the_store_is_again_as_it_was_last_saved_in_full() -> None:
    kept, *discarded = events(4)
    state = ChangelogState()
    store = restored(state)
    store.add(kept, SCHEMA, "a bug")
    checkpoint(state, store)
    for event in discarded:
        store.add(event, SCHEMA, "a bug")
        checkpoint(state, store)
        store.remove(store.find([event.id]))
        checkpoint(state, store)
        assert [letter.id for letter in restored(state).find()] == [kept.id]


@pytest.mark.seeds(range(5))
def test_a_restored_store_equals_the_saved_one_and_its_size_follows_its_letters(seed: int) -> None:
    chance = random.Random(seed)
    some = events(12)
    state = ChangelogState()
    store = restored(state)
    for _ in range(200):
        for _ in range(chance.randrange(5)):
            event = chance.choice(some)
            action = chance.randrange(4)
            if action == 0:
                store.remove(store.find([event.id]))
            elif action == 1:
                store.redrive(store.find([event.id]))
            else:
                store.add(event, SCHEMA, "a bug", attempts=1, group=chance.choice("ab"))
        checkpoint(state, store)
        again = restored(state)
        assert again.find() == store.find() == again.find([event.id for event in some])
        assert list(again.redriven()) == list(store.redriven())
        assert all(again.description_of(letter) == SCHEMA for letter in again.find())
        assert state.parts.stored_bytes <= 2 * (
            len(SCHEMA) + sum(letter.size_bytes for letter in store.find())
        )
        store = chance.choice([store, again])

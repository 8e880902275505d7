"""`BoundedDict` against a list."""

from hypothesis import given
from hypothesis import strategies as st

from meshfold_core.bounded_dict import BoundedDict

STEPS = st.tuples(st.sampled_from(["set", "update", "setdefault", "get", "pop"]), st.integers(0, 5))


@given(st.integers(1, 4), st.lists(STEPS))
def test_it_keeps_the_entries_that_were_written_last(size_max: int, steps: list[tuple[str, int]]) -> None:
    cache: BoundedDict[int, int] = BoundedDict(size_max)
    model: list[tuple[int, int]] = []
    for value, (step, key) in enumerate(steps):
        known = dict(model).get(key)
        others = [entry for entry in model if entry[0] != key]
        written = [*others, (key, value)][-size_max:]
        if step == "set":
            cache[key] = value
            model = written
        elif step == "update":
            cache.update({key: value})
            model = written
        elif step == "setdefault":
            cache.setdefault(key, value)
            model = written if known is None else model
        elif step == "pop":
            assert cache.pop(key, None) == known
            model = others
        else:
            assert cache.get(key) == known
        assert list(cache.items()) == model

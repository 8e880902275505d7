"""The list of public names is up to date."""

from collections import Counter

from tools import public_api, public_objects


def test_the_list_is_the_one_of_the_packages() -> None:
    listed = (public_api.ROOT / public_api.LIST).read_text("utf-8").splitlines()
    assert listed == public_api.names(), "run tools/public_api.py, and look at what it changed"


def test_each_thing_has_one_name_and_each_name_one_thing() -> None:
    groups = [*public_objects.packages().values(), *public_objects.returned().values()]
    names = Counter(name for things in groups for name in things)
    assert [name for name, count in names.items() if count > 1] == []
    assert len({id(thing) for things in groups for thing in things.values()}) == len(names)


def test_every_error_is_public() -> None:
    assert public_api.exported("meshfold.core.errors") == public_api.exported("meshfold_core.errors")

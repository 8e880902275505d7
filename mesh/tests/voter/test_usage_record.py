"""The usage that format level 3 has stored is read into the parts of `RouteUsage`."""

import msgspec

from mesh.tests.support.usage_of_level_3 import FIELDS, TAG, understood_usage
from meshfold_mesh.durable.entry import EntryRows
from meshfold_mesh.voter.store.catalog.store_catalog import USAGE_RECORD
from meshfold_mesh.voter.store.catalog.usage_of_level_3 import UsageOfLevel3


def test_no_field_of_level_3_is_lost() -> None:
    old = msgspec.convert({name: value for name, (_, value) in FIELDS.items()}, UsageOfLevel3)
    old.recorded.add(TAG, EntryRows(1, 2, 3, 4, 5), old.newest, span_seq=0)
    record = msgspec.msgpack.encode(old)
    rewritten = USAGE_RECORD.encode(USAGE_RECORD.decode(record))
    assert understood_usage(record) == understood_usage(rewritten) == msgspec.msgpack.decode(record)

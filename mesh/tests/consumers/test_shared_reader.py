"""Which recent batches a partition gets when it joins another reader."""

from unittest.mock import Mock

from mesh.tests.support.simulated_consumers import NUMBERS
from meshfold_mesh.consumers.batch_decoder import DecodedBatch
from meshfold_mesh.consumers.partitions.shared_reader import SharedReader
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import RUNS_MAX, ReaderOffset
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_security.stamps import Stamp


def test_a_batch_of_a_forgotten_run_of_its_producer_is_not_repeated() -> None:
    offset = ReaderOffset()
    pool = Mock(readers=[])
    pool.log.follow.return_value.offset = offset
    pool.scope.spawn.side_effect = lambda _, reading: reading.close()
    reader = SharedReader(pool, offset)
    for run in range(1, RUNS_MAX + 2):
        batch = Batch(
            run, NUMBERS, b"producer", b"producer", run.to_bytes(8), 1, 1, b"", b"", b"", hlc=Stamp(run)
        )
        seen = offset.touch(batch.source)
        seen.add(1, 1)
        seen.first_hlc = seen.last_hlc = Stamp(run)
        offset.compact_earlier_runs(batch.source)
        reader._recent.add(SplitBatch(batch, StreamOffset(), DecodedBatch([]), {}), now=0)

    assert reader._recent.batches[0].batch.source not in offset.sources
    assert reader._batches_after(ReaderOffset.decode(offset.encode())) == []

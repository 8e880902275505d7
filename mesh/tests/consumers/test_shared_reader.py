"""Which recent batches a partition gets when it joins another reader."""

from __future__ import annotations

from unittest.mock import Mock

from mesh.tests.support.simulated_consumers import NUMBERS
from meshfold_mesh.consumers.batch_decoder import DecodedBatch
from meshfold_mesh.consumers.partitions.shared_reader import SharedReader
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch
from meshfold_mesh.live.batch import Batch
from meshfold_mesh.log.offset import RUNS_MAX, Position
from meshfold_mesh.protocol.store import Anchor


def test_a_batch_of_a_forgotten_run_of_its_producer_is_not_repeated() -> None:
    position = Position()
    pool = Mock(readers=[])
    pool.log.follow.return_value.position = position
    pool.scope.spawn.side_effect = lambda _, reading: reading.close()
    reader = SharedReader(pool, position)
    for run in range(1, RUNS_MAX + 2):
        batch = Batch(run, NUMBERS, b"producer", b"producer", run.to_bytes(8), 1, 1, b"", b"", b"", hlc=run)
        seen = position.touch(batch.source)
        seen.add(1, 1)
        seen.first_hlc = seen.last_hlc = run
        position.forget_earlier_runs(batch.source)
        reader._recent.add(SplitBatch(batch, Anchor(), DecodedBatch([]), {}), now=0)

    assert reader._recent.batches[0].batch.source not in position.sources
    assert reader._batches_after(Position.decode(position.encode())) == []

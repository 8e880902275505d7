"""Refuses a pipeline without failover whose results another node already publishes."""

import contextlib
from collections.abc import Generator, Iterator, Sequence

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.consumers import SECOND_NODE
from meshfold_mesh.voter.store.catalog.store_catalog import PREFIX, TASK_RECORD, StoreCatalog, TaskRecord

__all__ = ("SolePipelines",)


class SolePipelines:
    """Compares the pipelines that register on the leading voter with those that have."""

    def __init__(self, trust: MeshTrust, log: RaftLog, catalog: StoreCatalog) -> None:
        self._trust = trust
        self._log = log
        self._catalog = catalog
        #: the records that are being written
        self._admitted: list[TaskRecord] = []

    @contextlib.contextmanager
    def admitted(
        self, record: TaskRecord, known: TaskRecord | None, outputs: Sequence[str]
    ) -> Generator[None]:
        """Count a task as registered while its record is written.

        :param known: its previous record. What that has is never refused, so no stale record stops it
        :param outputs: see `RegisterTask.sole_outputs`
        :raises WiringError: if another node has a pipeline with its inputs and one of these outputs
        """
        is_same = known is not None and not known.is_removed and set(known.routes) == set(record.routes)
        kept = known.progress.outputs if known is not None and is_same else ()
        for output in map(Address.parse, outputs):
            if output.tag not in kept and (other := next(self._rivals(record, output), None)):
                option = "" if other.token else f" --node {other.node}"
                raise WiringError(
                    f"the pipeline {other.name} on {other.node} has the same inputs and the output"
                    f" {output.short}, so each result would be published twice",
                    fix="declare it with failover=True on both nodes. To start anew, and publish all"
                    " results again, stop it there, and run"
                    f" `meshfold consumer unregister {other.name}{option}`",
                    item=record.name,
                    because=SECOND_NODE,
                )
        self._admitted.append(record)
        try:
            yield
        finally:
            self._admitted.remove(record)

    def _rivals(self, record: TaskRecord, output: Address) -> Iterator[TaskRecord]:
        saved = self._log.state.snapshot(f"{PREFIX}consumer/").values()
        stored = (TASK_RECORD.decode(own.value) for own in saved if output.tag in own.value)
        for other in (*stored, *self._admitted):
            tag = bytes.fromhex(other.node_id)
            if (
                other.kind == "pipeline"
                and not other.is_removed
                and other.node != record.node
                # Its own checkpoint at the broker moves to its disk.
                and not (other.token and other.name == record.name)
                and output.tag in other.progress.outputs
                and set(other.routes) == set(record.routes)
                and not self._trust.is_retired_tag(tag)
                # Any reader of the inputs can name any output.
                and (
                    output in self._catalog.outputs(other)
                    or self._trust.book.probe(tag, Action.OWN, output).allowed
                )
            ):
                yield other

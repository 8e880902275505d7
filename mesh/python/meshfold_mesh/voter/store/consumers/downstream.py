"""Finds the consumers that read the results of a pipeline, directly or through other pipelines.

This module uses no network and no clock.
"""

from collections.abc import Callable, Iterable, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import TypeAlias

from meshfold_core.model.address import Address
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.supersessions import Limitation
from meshfold_mesh.voter.store.catalog.store_catalog import TaskRecord

__all__ = ("ConsumerKey", "ConsumerTopology")

#: The name of a consumer, and the node that has its checkpoint. That is empty with failover.
ConsumerKey: TypeAlias = tuple[str, str]


class ConsumerTopology:
    """The consumers of a mesh, as their tasks have last reported them.

    :param outputs_of: see `StoreCatalog.outputs`
    """

    def __init__(
        self, records: Iterable[TaskRecord], outputs_of: Callable[[TaskRecord], list[Address]]
    ) -> None:
        self._outputs_of = outputs_of
        self.tasks: dict[ConsumerKey, list[TaskRecord]] = {}
        for record in records:
            if not record.is_removed:
                self.tasks.setdefault((record.name, "" if record.token else record.node), []).append(record)

    def outputs(self, consumer: ConsumerKey) -> set[Address]:
        """Return the durable routes that a consumer writes."""
        return {address for task in self.tasks.get(consumer, ()) for address in self._outputs_of(task)}

    def _readers(self, consumer: ConsumerKey) -> dict[ConsumerKey, set[str]]:
        """Return the other consumers that read its outputs, each with the inputs that have them."""
        outputs = self.outputs(consumer)
        readers: dict[ConsumerKey, set[str]] = {}
        for reader, tasks in self.tasks.items() if outputs else ():
            inputs = {text for text in tasks[0].routes if any(map(parse_address(text).covers, outputs))}
            if inputs and reader != consumer:
                readers[reader] = inputs
        return readers

    def downstream(
        self, root: ConsumerKey, limitation_of: Callable[[ConsumerKey], Limitation | None]
    ) -> dict[ConsumerKey, Limitation | None]:
        """Return each consumer that a rewind reaches, and why it cannot be corrected.

        Each follows those whose results it reads. A rewind does not continue behind one that it cannot
        correct.
        """
        cyclic: set[ConsumerKey] = set()
        while True:
            limitations, writers = self._search(
                root, lambda key: "cycle" if key in cyclic else limitation_of(key)
            )
            try:
                order = list(TopologicalSorter(writers).static_order())
            except CycleError as error:
                cyclic.update(error.args[1])
            else:
                return {key: limitations[key] for key in order if key != root}

    def _search(
        self, root: ConsumerKey, limitation_of: Callable[[ConsumerKey], Limitation | None]
    ) -> tuple[dict[ConsumerKey, Limitation | None], dict[ConsumerKey, list[ConsumerKey]]]:
        limitations: dict[ConsumerKey, Limitation | None] = {}
        writers: dict[ConsumerKey, list[ConsumerKey]] = {}
        corrected = [root]
        for writer in corrected:
            for reader, inputs in self._readers(writer).items():
                if reader == root:
                    continue
                progress = self.tasks[reader][0].progress
                is_ordered = inputs <= set(progress.ordered_inputs)
                limitation = progress.limitation or ("store_order" if is_ordered else limitation_of(reader))
                if limitation is None or reader not in corrected:
                    limitations[reader] = limitation
                writers.setdefault(reader, [])
                if limitation != "cycle":
                    writers[reader].append(writer)
                if limitation is None and reader not in corrected:
                    corrected.append(reader)
        return limitations, writers

    def is_written_by(self, inputs: Sequence[str], writers: Iterable[ConsumerKey]) -> bool:
        """Return whether one of some consumers writes one of these inputs."""
        outputs = {address for writer in writers for address in self.outputs(writer)}
        return any(parse_address(text).covers(address) for text in inputs for address in outputs)

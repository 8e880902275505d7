"""Moves the routes of a fleet between the offsets of partitions whose inputs the broker filters.

Such a partition knows only its own routes. A handover first completes each old offset with the routes of the
others, so that the offsets can be compared. It then reduces the common offset to the routes of each new
partition. This module uses no network and no clock.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from meshfold_core.model.address import Address
from meshfold_mesh.base.producer_keys import route_of
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.partition import Partition

__all__ = ("completed", "reduced")


def completed(offsets: Sequence[ReaderOffset]) -> list[ReaderOffset]:
    """Return each offset with the routes that only one of the others has read."""
    parts: list[ReaderOffset] = []
    for offset in offsets:
        own = [address for address, _ in _matches(offset, offset.partitions)]
        part = _with_routes(offset, own, keep=True)
        part.route_offsets = {address.tag: offset.stream_offset for address in own} | {
            tag: read
            for tag, read in part.route_offsets.items()
            if read.time_ns > offset.stream_offset.time_ns
        }
        parts.append(part)
    return [_joined(offset, parts) for offset in offsets]


def reduced(offset: ReaderOffset, partitions: dict[str, Partition]) -> ReaderOffset:
    """Return a completed offset without the routes of other partitions."""
    foreign = [address for address, partition in _matches(offset, partitions) if not partition.has(address)]
    return replace(_with_routes(offset, foreign, keep=False), partitions=partitions)


def _matches(offset: ReaderOffset, partitions: Mapping[str, Partition]) -> list[tuple[Address, Partition]]:
    addresses = map(parse_address, dict.fromkeys((*offset.first_keys, *offset.passed)))
    return [
        (address, partition)
        for address in addresses
        for fleet, partition in partitions.items()
        if parse_address(fleet).covers(address)
    ]


def _with_routes(offset: ReaderOffset, addresses: Collection[Address], *, keep: bool) -> ReaderOffset:
    """Return an offset with only these routes, or with all others."""
    texts = {address.text for address in addresses}
    tags = {address.tag for address in addresses}
    return replace(
        offset,
        sources={
            source: seen for source, seen in offset.sources.items() if (route_of(source) in tags) == keep
        },
        passed={text: count for text, count in offset.passed.items() if (text in texts) == keep},
        unclaimed={text: count for text, count in offset.unclaimed.items() if (text in texts) == keep},
        again=[entry for entry in offset.again if (entry[0] in tags) == keep],
        first_keys={text: epochs for text, epochs in offset.first_keys.items() if (text in texts) == keep},
        producers={
            name: state for name, state in offset.producers.items() if (route_of(name) in tags) == keep
        },
        evicted={tag: hlc for tag, hlc in offset.evicted.items() if (tag in tags) == keep},
        route_offsets={tag: read for tag, read in offset.route_offsets.items() if (tag in tags) == keep},
    )


def _joined(offset: ReaderOffset, parts: Sequence[ReaderOffset]) -> ReaderOffset:
    joined = replace(offset.copy(), partitions={})
    for part in parts:
        joined.sources |= part.sources
        joined.passed |= part.passed
        joined.unclaimed |= part.unclaimed
        joined.again += [entry for entry in part.again if entry not in offset.again]
        joined.first_keys |= part.first_keys
        joined.producers |= part.producers
        joined.route_offsets |= part.route_offsets
        joined.evicted |= part.evicted
    return joined

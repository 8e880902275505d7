"""Publish the metadata of LiDAR scans, and load the points only when a reader opens them. Needs: nothing."""

import meshfold as mf
from meshfold.core import LazyPayloadSource
from meshfold.core.errors import PayloadGone

scans = mf.route("lidar-1/scan/points", bytes, lazy_bytes=1_000_000)
graph = mf.Graph()
reads: list[int] = []


def scan(number: int, returns: int) -> LazyPayloadSource:
    """Return a scan whose points stay on the device until a reader opens it."""

    def read() -> bytes:
        reads.append(number)
        return bytes([number]) * returns

    return LazyPayloadSource(read, logical_length_bytes=returns)


# Observing metadata does not load any points.
graph.observe(scans, lambda event: print("announced:", event.key, event.taints or "no taints"))
events: list[mf.Event[bytes]] = [
    graph.payloads.publish(scans, scan(number, 100_000 * number), key=f"sweep-{number}")
    for number in (1, 2, 3)
]
print("read so far:", reads)

opened = graph.payloads.open(events[1])
print("opened:", events[1].key, len(opened.value), "bytes, read:", reads)
graph.payloads.open(events[1])
print("opened again, read:", reads)

graph.payloads.evict(events[0])
try:
    graph.payloads.open(events[0])
except PayloadGone as gone:
    print("gone:", gone.code)
print("fetched bytes:", graph.payloads.demand()[0].fetched_bytes)

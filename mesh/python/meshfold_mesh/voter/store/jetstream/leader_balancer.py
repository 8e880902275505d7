"""Gives a new stream to the server of a cluster that leads the fewest streams of the mesh.

A leader does about twice the work of another replica, and JetStream picks it at random. An election stalls
the writers, so a stream is only moved while it is still empty.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_mesh.voter.store.jetstream.stream import CALL_S, StoreStream

__all__ = ("LeaderBalancer",)

#: Seconds between two attempts. A server rejects a successor whose replica has not started yet.
RETRY_S: Final = 0.1
#: Seconds after which a stream keeps the leader that it has. Its writers wait until then.
MOVE_S: Final = 2 * CALL_S

_log = get_logger("meshfold.mesh")


class LeaderBalancer:
    """Creates streams one at a time, so that each knows the leaders of the earlier ones.

    :param streams: returns the streams of the rules
    """

    def __init__(self, streams: Callable[[], list[StoreStream]]) -> None:
        self._streams = streams
        self._lock = asyncio.Lock()

    async def create(self, stream: StoreStream) -> str:
        """See `StoreStream.create`. If the leader cannot be moved, that is logged, and it stays."""
        others = [other for other in self._streams() if other is not stream]
        if not (others and stream.is_clustered):
            return await stream.create()
        async with self._lock:
            name = await stream.create()
            try:
                async with asyncio.timeout(MOVE_S):
                    await _move_leader(stream, name, await _count_leaders(others))
            except MeshfoldError, TimeoutError:
                _log.warning("the stream %s may have the same leader as another one", name)
            return name


async def _count_leaders(streams: list[StoreStream]) -> Counter[str]:
    leaders = Counter[str]()
    for stream in streams:
        if (name := await stream.find()) and (cluster := (await stream.info(name)).cluster):
            leaders[cluster.leader] += 1
    return leaders


async def _move_leader(stream: StoreStream, name: str, leaders: Counter[str]) -> None:
    while True:
        # During the election, the server rejects or ignores requests.
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(CALL_S / 3):
                if (cluster := (await stream.info(name)).cluster) is None:
                    return
                followers = [replica.name for replica in cluster.replicas or () if not replica.offline]
                best = min([cluster.leader, *followers], key=leaders.__getitem__)
                if best == cluster.leader:
                    return
                await stream.step_down(name, best)
        await asyncio.sleep(RETRY_S)

"""Caches the responses of a queue, so that a retried request is not executed again, even by another node."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.queues import SettleResponse

__all__ = ("BATCHES", "ResponseCache")


#: The size limit of the cached responses, and the overhead that is counted for each name.
ANSWERS_BYTES_MAX: Final = 1024 * 1024
NAME_BYTES: Final = 512
#: The prefix of batch members, which never leave, and the number of their responses that are cached.
BATCHES: Final = "batch:/"
BATCHES_MAX: Final = 64
_PREFIX: Final = "answer "
_CACHED: Final = Codec("queue.cached_response", tuple[int, SettleResponse | int])


class ResponseCache:
    """The last response to each requester, as parts of the state. A requester's name starts with `NODE/`."""

    def __init__(self, saved: Mapping[str, bytes]) -> None:
        self.parts = {name: data for name, data in saved.items() if name.startswith(_PREFIX)}

    def recall[Answer: SettleResponse | int](
        self, asker: str, number: int, kind: type[Answer]
    ) -> Answer | None:
        """Return the cached response if the request was already executed."""
        if (data := self.parts.get(_PREFIX + asker)) is None:
            return None
        last, answer = _CACHED.decode(data)
        return answer if number <= last and isinstance(answer, kind) else None

    def remember[Answer: SettleResponse | int](self, asker: str, number: int, answer: Answer) -> Answer:
        """Replace the requester's cached response, and return the new one."""
        self.forget(asker)
        self.parts[_PREFIX + asker] = _CACHED.encode((number, answer))
        if asker.startswith(BATCHES):
            for name in [name for name in self.parts if name.startswith(_PREFIX + BATCHES)][:-BATCHES_MAX]:
                del self.parts[name]
        while sum(map(len, self.parts.values())) + NAME_BYTES * len(self.parts) > ANSWERS_BYTES_MAX:
            self._evict()
        return answer

    def forget(self, asker: str) -> None:
        """Remove a requester's cached response, if there is one."""
        self.parts.pop(_PREFIX + asker, None)

    def _evict(self) -> None:
        """Evict the oldest response of the node that uses the most space."""
        used = Counter[str]()
        for name, data in self.parts.items():
            used[name.partition("/")[0]] += NAME_BYTES + len(data)
        ((node, _),) = used.most_common(1)
        del self.parts[next(name for name in self.parts if name.partition("/")[0] == node)]

"""A dictionary with a maximum size, for caches."""

from collections import OrderedDict

__all__ = ("BoundedDict",)


class BoundedDict[K, V](OrderedDict[K, V]):
    """Keeps the `size_max` entries that were written last, and iterates from the oldest to the newest.

    Reading does not change the order, so it costs as much as with a `dict`. Evictions are not reported:
    use it only where a missing entry is harmless, and not for deduplication or replay protection.
    """

    def __init__(self, size_max: int) -> None:
        super().__init__()
        self._size_max = size_max

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._size_max:
            self.popitem(last=False)

"""`Opened`: the content of a valid frame."""

from typing import NamedTuple

from meshfold_security.frame import Header
from meshfold_security.identity import Identity

__all__ = ("Opened",)


class Opened(NamedTuple):
    """A batch from a valid frame. `payload` is None in the metadata-only form.

    `partial` is true for a valid chunk of a batch that is not complete yet;
    `meta` is then empty and `payload` is None.
    """

    header: Header
    sender: Identity
    meta: bytes
    payload: bytes | None
    partial: bool = False

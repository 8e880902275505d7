"""The signed information about the voters that nodes exchange and save in the file `voter-list`."""

from pathlib import Path
from typing import Annotated, Final

import msgspec

from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_security.issuer import CERTIFICATES_MAX
from meshfold_security.root_chain import CHAIN_BYTES_MAX
from meshfold_security.voter_list import VOTERS_MAX

__all__ = ("PROPOSALS_MAX", "VOTER_LIST_FILE", "VoterState", "ever_changed", "saved_files")

VOTER_LIST_FILE: Final = "voter-list"
#: The maximum proposals that are remembered. Beyond that, the oldest is dropped.
PROPOSALS_MAX: Final = 8


class _VoterStateV3(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    current: bytes = b""
    proposals: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PROPOSALS_MAX)] = ()
    certificates: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=CERTIFICATES_MAX)] = ()
    confirmations: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=VOTERS_MAX)] = ()


class VoterState(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The current voter list, proposals for the next, certificates, confirmations and the root chain."""

    #: empty while the voters are the founders, and share one issuer
    current: bytes = b""
    proposals: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PROPOSALS_MAX)] = ()
    certificates: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=CERTIFICATES_MAX)] = ()
    #: each voter's newest confirmation of the current list
    confirmations: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=VOTERS_MAX)] = ()
    #: a `RootChain`
    roots: Annotated[bytes, msgspec.Meta(max_length=CHAIN_BYTES_MAX)] = b""

    def encode(self) -> bytes:
        """Return the state as bytes."""
        return _STATE.encode(self)

    @classmethod
    def decode(cls, raw: bytes) -> VoterState:
        """Parse a state. Nothing is verified yet.

        :raises FrameRejected: with reason `decode` if it is malformed
        """
        return _STATE.decode_untrusted(raw)


_STATE: Final = Codec("node.voter_state", VoterState, since=4, earlier=[EarlierShape(3, _VoterStateV3)])


def saved_files(state_dir: Path) -> list[Path]:
    """The files in which the nodes of a state directory have saved their voter lists."""
    return [*state_dir.glob(VOTER_LIST_FILE), *state_dir.glob(f"nodes/*/{VOTER_LIST_FILE}")]


def ever_changed(state_dir: Path) -> bool:
    """Whether the mesh of a state directory has a voter list.

    Without one, all its voters run from the folder where it was created.
    """
    return any(VoterState.decode(path.read_bytes()).current for path in saved_files(state_dir))

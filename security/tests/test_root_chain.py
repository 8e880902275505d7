"""Only the recovery key that a mesh has committed to can replace its root keys."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold_core.errors import FrameRejected
from meshfold_security import Authority, Trust
from meshfold_security.root_chain import RECORDS_MAX, RecoveryKey, RootChain

CLUSTER = bytes(16)
ROOTS = [Authority.generate(CLUSTER) for _ in range(RECORDS_MAX + 1)]
KEYS = [RecoveryKey(bytes([number]) * 32) for number in range(RECORDS_MAX + 1)]
FIRST = Trust(CLUSTER, ROOTS[0].identity_pub, ROOTS[0].grant_pub)
THIEF = RecoveryKey(b"t" * 32)


def chain_of(rotations: int) -> RootChain:
    chain = RootChain.begin(ROOTS[0], KEYS[0].hash)
    for number in range(1, rotations + 1):
        chain = chain.rotated(KEYS[number - 1], ROOTS[number], KEYS[number].hash)
    return chain


@given(st.lists(st.integers(0, RECORDS_MAX - 1), min_size=1, max_size=4))
def test_chains_in_any_order_lead_to_the_newest_keys_and_keep_the_fingerprint(rotations: list[int]) -> None:
    trust = FIRST
    for count in rotations:
        trust = trust.with_roots(chain_of(count))
    newest = ROOTS[max(rotations)]
    assert (trust.identity_root, trust.grant_root) == (newest.identity_pub, newest.grant_pub)
    assert trust.fingerprint == FIRST.fingerprint


@pytest.mark.parametrize("known", [0, 2])
def test_a_thief_of_the_root_key_cannot_rotate(known: int) -> None:
    trust = FIRST.with_roots(chain_of(known))
    own_root = Authority.generate(CLUSTER)
    forged = [
        chain_of(known).rotated(THIEF, own_root, THIEF.hash),
        RootChain.begin(ROOTS[0], THIEF.hash),
        RootChain.begin(ROOTS[0], THIEF.hash).rotated(THIEF, own_root, THIEF.hash),
        RootChain.begin(own_root, THIEF.hash),
        # A recovery key that was used is worth nothing.
        *[chain_of(0).rotated(KEYS[0], own_root, THIEF.hash)] * bool(known),
    ]
    for chain in forged:
        with pytest.raises(FrameRejected):
            trust.with_roots(chain)


@given(st.integers(0, len(chain_of(1)) - 1), st.integers(1, 255))
def test_no_byte_can_be_changed(at: int, mask: int) -> None:
    changed = bytearray(chain_of(1))
    changed[at] ^= mask
    with pytest.raises(FrameRejected):
        FIRST.with_roots(bytes(changed))


@pytest.mark.parametrize("chain", [chain_of(1)[:-1], chain_of(RECORDS_MAX)], ids=["cut", "too long"])
def test_a_chain_of_a_wrong_size_is_rejected(chain: bytes) -> None:
    with pytest.raises(FrameRejected):
        FIRST.with_roots(chain)

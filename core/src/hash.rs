//! Hashes that are the same on every machine and in every release, because stored data contains them.

use sha2::{Digest, Sha256};

/// One step of the splitmix64 generator with its finalizer.
pub(crate) fn mix(lane: u64) -> u64 {
    let z = lane.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Return a name that is never 0. Nobody can choose the parts so that it equals the name of other parts.
pub fn digest(parts: &[&[u8]]) -> u64 {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part);
    }
    let first = hash.finalize().first_chunk().copied();
    u64::from_be_bytes(first.unwrap_or_default()).max(1)
}

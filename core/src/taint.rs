//! Joins taints: the result is the union, without perfect values of domains that also have a worse value.

use crate::registry::{TAINT_DOMAINS, TAINTS};

/// Return the bit of a taint by its name.
pub fn bit(name: &str) -> Option<u64> {
    let place = TAINTS.iter().position(|known| *known == name)?;
    Some(1 << place)
}

/// Join two sets of taints. Commutative, associative and idempotent. The empty set is the identity.
#[inline]
pub fn join(a: u64, b: u64) -> u64 {
    normalize(a | b)
}

/// Remove the perfect value of each domain that has a worse one, and unknown bits.
#[inline]
pub fn normalize(taints: u64) -> u64 {
    if taints == 0 {
        return 0;
    }
    let mut out = 0;
    for (perfect, all) in TAINT_DOMAINS {
        let here = taints & all;
        out |= if here & !perfect == 0 {
            here
        } else {
            here & !perfect
        };
    }
    out
}

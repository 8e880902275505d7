//! The declared bound of a route's taints: the taints that its events may carry at most.
//!
//! A bound can only be widened. An event that exceeds it is refused before it gets a number. A publish then returns an
//! error, a result of an operator or a connection counts as a failure, and a remote batch is refused as a whole.

use super::Engine;
use crate::registry::TAINT_DOMAINS;
use crate::taint;

/// No bound was declared.
const UNBOUND: u64 = u64::MAX;

/// The declared bound of a route, and the taints seen so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    declared: u64,
    /// All taints ever stored on the route, including those of events that are no longer retained.
    seen: u64,
}

impl Default for Bound {
    fn default() -> Self {
        Self {
            declared: UNBOUND,
            seen: 0,
        }
    }
}

impl Bound {
    pub(super) fn note(&mut self, taints: u64) {
        self.seen |= taints;
    }

    pub(super) fn is_declared(self) -> bool {
        self.declared != UNBOUND
    }

    fn above(self, taints: u64) -> u64 {
        taints & !self.declared
    }
}

/// Taint values that mean that nothing is wrong. A bound never excludes them.
fn perfect() -> u64 {
    TAINT_DOMAINS
        .iter()
        .fold(0, |all, (perfect, _)| all | perfect)
}

impl Engine {
    /// Declare the taints that events of a route may carry at most. If this excludes taints that were declared or seen
    /// before, it returns them as an error and changes nothing.
    pub fn bound(&mut self, route: usize, taints: u64) -> Result<(), u64> {
        let marks = self.routes[route].marks;
        let bound = &mut self.routes[route].bound;
        let declared = taints | perfect();
        let before = if bound.is_declared() {
            bound.declared
        } else {
            0
        };
        let against = (before | bound.seen | marks) & !declared;
        if against != 0 {
            return Err(against);
        }
        bound.declared = declared;
        Ok(())
    }

    /// Return (the declared bound, the taints seen so far), without values that mean that nothing is wrong.
    pub fn bound_of(&self, route: usize) -> (Option<u64>, u64) {
        let bound = self.routes[route].bound;
        let declared = bound.is_declared().then_some(bound.declared & !perfect());
        (declared, taint::normalize(bound.seen) & !perfect())
    }

    /// Return those taints that exceed the bound of a route. 0 if there are none.
    #[inline]
    pub(super) fn above(&self, route: usize, taints: u64) -> u64 {
        let r = &self.routes[route];
        r.bound.above(taint::normalize(taints | r.marks))
    }

    /// Whether a result of the edge or node `by` may go to a route. If not, this counts a failure of `by`.
    #[inline]
    pub(super) fn within(&mut self, by: u32, route: usize, taints: u64) -> bool {
        let fits = self.above(route, taints) == 0;
        if !fits {
            self.fail(
                by,
                "the taints of a result exceed the bound of its route".into(),
            );
        }
        fits
    }
}

//! The gaps of a stage whose state depends on the order of its items, such as `scan`.
//!
//! The first item of a key after a gap is tainted. The stage keeps that taint for as long as its state depends on the item.

use super::gaps::{Gaps, Source};
use super::keyed::Keyed;
use super::{Record, Table};
use crate::gap::{Cause, Gap};
use crate::origin::{SHARED, WriterId};
use crate::registry::STATE_PARTIAL;

/// Beyond so many tainted keys, the oldest is forgotten. Its next item is then tainted again.
const KEYS_MAX: usize = 1 << 16;

/// See the module.
#[allow(missing_debug_implementations, reason = "its tables may be large")]
pub struct StateGaps {
    pub(super) gaps: Gaps,
    /// For each key, the number of the last gap that has tainted it.
    tainted: Keyed<u64>,
    /// After so much event time without an item, a key has no state, ns.
    pub(super) expire: i64,
}

impl Default for StateGaps {
    fn default() -> Self {
        Self {
            gaps: Gaps::default(),
            tainted: Keyed::new(KEYS_MAX),
            expire: i64::MAX,
        }
    }
}

impl StateGaps {
    /// Record a gap. A state begins with its consumer, so it lacks nothing from before that.
    pub(crate) fn add(&mut self, writer: WriterId, gap: &Gap) {
        if gap.cause != Cause::BeforeStart {
            self.gaps.set(writer, gap);
        }
    }

    /// Taint an item if its key has had a gap since its last one.
    #[inline]
    pub(super) fn check(&mut self, item: &mut Record) {
        if !self.gaps.is_empty() {
            self.check_key(item);
        }
    }

    #[cold]
    fn check_key(&mut self, item: &mut Record) {
        let writers: Vec<_> = item.origin.writers().collect();
        let source = Source {
            key: &item.key,
            writers: &writers,
            is_shared: item.origin.has(SHARED),
        };
        let last = if source.is_shared {
            i64::MAX
        } else {
            item.time
        };
        let found = self.gaps.find(source);
        let found =
            found.filter(|(_, gap)| gap.overlaps(item.time.saturating_sub(self.expire), last));
        let known = self.tainted.get(&item.key).map_or(0, |entry| entry.state);
        if let Some(newest) = found
            .map(|(number, _)| *number)
            .max()
            .filter(|n| *n > known)
        {
            self.tainted.touch(&item.key).state = newest;
            item.taints = crate::taint::join(item.taints, STATE_PARTIAL);
        }
    }

    /// Stop tainting keys for the gaps that end at or before a time.
    pub(crate) fn accept(&mut self, until: i64) {
        self.gaps.forget(until.saturating_add(1));
        if self.gaps.is_empty() {
            self.tainted.clear();
        }
    }

    pub(super) fn tables(&mut self) -> [&mut dyn Table; 2] {
        [&mut self.gaps, &mut self.tainted]
    }

    /// Return the tables of a stage together with its own.
    pub(super) fn with_tables<'a>(
        &'a mut self,
        other: &'a mut dyn Table,
    ) -> Vec<&'a mut dyn Table> {
        vec![other, &mut self.gaps, &mut self.tainted]
    }
}

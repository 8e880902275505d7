//! The gaps of a stage whose state depends on the order of its items, such as `scan`.
//!
//! The items of a key in a gap, and the first after it, are tainted. The stage keeps that taint for as long as its state
//! depends on them.

use super::gaps::{Gaps, Source};
use super::keyed::Keyed;
use super::{Record, Table};
use crate::gap::{AT_NEXT_EVENT, Cause, Gap};
use crate::origin::{DERIVED, ORDERED, SHARED, WriterId};
use crate::registry::STATE_PARTIAL;

/// Beyond so many tainted keys, the oldest is forgotten. Its next item is then tainted again.
const KEYS_MAX: usize = 1 << 16;

/// See the module.
#[allow(missing_debug_implementations, reason = "its tables may be large")]
pub struct StateGaps {
    pub(super) gaps: Gaps,
    /// For each key, the number of the last gap that it has passed.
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

    /// See `News::gaps_end`.
    pub(crate) fn end_at(&mut self, all: WriterId, last: i64) {
        self.gaps.end_at(all, last);
    }

    /// Taint an item that is in a gap of its key, or the first after one. Returns whether it is the latter.
    ///
    /// The state already lacks a late event. So an item that comes after its gap counts as the latter even if it is older.
    #[inline]
    pub(super) fn check(&mut self, item: &mut Record) -> bool {
        !self.gaps.is_empty() && self.check_key(item, &[])
    }

    /// Like `check`, for a stage that knows the other writers of the key. Their gaps apply to the same state.
    #[cold]
    pub(super) fn check_key(&mut self, item: &mut Record, others: &[WriterId]) -> bool {
        let writers: Vec<_> = (item.origin.writers().chain(others.iter().copied())).collect();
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
        let may_go_back = !item.origin.has(DERIVED | ORDERED);
        let mut is_older = false;
        let new = self.not_passed(source, item.time.saturating_sub(self.expire), i64::MAX);
        let new = new.filter(|(_, gap)| {
            let is_past = may_go_back && matches!(gap.cause, Cause::Late | Cause::LateVersion);
            is_older |= is_past && last < gap.since;
            is_past || gap.since <= last
        });
        let new = new.map(|(number, gap)| match gap.until {
            AT_NEXT_EVENT => (*number, gap.since),
            until => (*number, until),
        });
        let Some((newest, until)) = new.reduce(|a, b| (a.0.max(b.0), a.1.max(b.1))) else {
            return false;
        };
        item.taints = crate::taint::join(item.taints, STATE_PARTIAL);
        if item.time > until {
            self.tainted.touch(&item.key).state = newest;
        }
        is_older || item.time > until
    }

    /// Iterate over the gaps of a key between two times that no item of it has passed, with their numbers.
    pub(super) fn not_passed(
        &self,
        source: Source<'_>,
        first: i64,
        last: i64,
    ) -> impl Iterator<Item = &(u64, Gap)> {
        let known = self.tainted.get(source.key).map_or(0, |entry| entry.state);
        let found = self.gaps.find(source);
        found.filter(move |(number, gap)| *number > known && gap.overlaps(first, last))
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

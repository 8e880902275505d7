//! The gaps of a stage whose state depends on the order of its items, such as `scan`.
//!
//! The items of a key in a gap, and the first after it, are tainted. The stage keeps that taint for as long as its state
//! depends on them.

use super::gaps::{Gaps, Source};
use super::keyed::{Key, Keyed};
use super::{Record, Table};
use crate::gap::{AT_NEXT_EVENT, Cause, Gap, Scope};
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
    /// Whether the present item continues such a state. That may have begun before a late event, however long ago.
    pub(super) continues: Option<bool>,
    /// Whether the state follows event time, so that no gap concerns an earlier item.
    pub(crate) is_by_time: bool,
}

impl Default for StateGaps {
    fn default() -> Self {
        Self {
            gaps: Gaps::default(),
            tainted: Keyed::new(KEYS_MAX),
            expire: i64::MAX,
            continues: None,
            is_by_time: false,
        }
    }
}

fn is_late(gap: &Gap) -> bool {
    matches!(gap.cause, Cause::Late | Cause::LateVersion)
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
        let last = if source.is_shared && !self.is_by_time {
            i64::MAX
        } else {
            item.time
        };
        let may_go_back = !(self.is_by_time || item.origin.has(DERIVED | ORDERED));
        let mut is_older = false;
        let first = item.time.saturating_sub(self.expire);
        if self.continues == Some(false) {
            self.pass_expired(source, first);
        }
        let new = self.not_passed(source, i64::MIN, i64::MAX);
        let new = new.filter(|(_, gap)| {
            if !(gap.overlaps(first, i64::MAX) || (is_late(gap) && self.continues == Some(true))) {
                return false;
            }
            let is_past = may_go_back && is_late(gap);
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

    /// Record that a new state does not depend on the late events before a time.
    fn pass_expired(&mut self, source: Source<'_>, first: i64) {
        let open = self.not_passed(source, first, i64::MAX);
        let open = open.map(|(number, _)| *number).min().unwrap_or(u64::MAX);
        let all = self.not_passed(source, i64::MIN, i64::MAX);
        let passed = all.filter(|(number, gap)| *number < open && is_late(gap));
        if let Some(newest) = passed.map(|(number, _)| *number).max() {
            self.tainted.touch(source.key).state = newest;
        }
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

    /// Return the gaps of a key up to a time that stand for tainted items, and that a batch run has not found again.
    pub(crate) fn void_omissions(&self, run: &Self, key: &Key, until: i64) -> Vec<(WriterId, Gap)> {
        let source = Source {
            key,
            writers: &[],
            is_shared: false,
        };
        let is_found =
            |gap: &Gap| (run.gaps.find(source)).any(|(_, it)| it.overlaps(gap.since, gap.until));
        let is_void = |gap: &Gap| {
            gap.cause == Cause::Tainted
                && matches!(&gap.scope, Scope::Key(own) if own == key)
                && gap.since <= until
                && !is_found(gap)
        };
        if !self.gaps.find(source).any(|(_, gap)| is_void(gap)) {
            return Vec::new();
        }
        let void = self.gaps.of(..).filter(|(_, gap)| is_void(gap));
        void.map(|(writer, gap)| (writer, gap.clone())).collect()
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

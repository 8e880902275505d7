//! Outages: gaps in which a source did not measure. No event is missing, so they taint nothing.
//!
//! A source states an outage when it begins, and again when it has ended. Both travel as progress. A stage that holds a value
//! leaves the outage out; see `operator/outages.rs`.
//!
//! Invariant: a value that was measured after an outage began ends that outage for its key. So an outage whose keys are not
//! known exactly, or whose end is never stated, does not hide what is measured.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::gap::{Cause, Gap, OPEN, Scope};

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// Its keys, and its times at the source. It is empty if it ends before it begins.
    pub gap: Gap,
    /// Values up to this time are from before it. Behind a window, that is later than its start.
    pub stale_until: i64,
    /// Such values are held before this time in any case.
    pub applies_from: i64,
    /// The device of all its keys, if that is known.
    pub device: Option<Arc<str>>,
}

impl Outage {
    /// Create an outage from `since` to `until`, which may be `OPEN`. Its id does not depend on its end.
    pub fn new(scope: Scope, since: i64, until: i64, stale_until: i64) -> Self {
        Self {
            gap: Gap {
                until,
                is_filled: until < since,
                ..Gap::new(Cause::NotMeasured, scope, since, OPEN)
            },
            stale_until,
            applies_from: since,
            device: None,
        }
    }

    /// Let it apply to items that no longer name its writer.
    pub fn leave_writer(&mut self) {
        if self.gap.scope == Scope::Writer {
            self.gap.scope = self.device.clone().map_or(Scope::All, Scope::Device);
        }
    }
}

/// The time in which the values of one key are not held: sorted ranges that do not overlap, without their ends.
#[derive(Debug, Default)]
pub(crate) struct Unmeasured(Vec<(i64, i64)>);

impl Unmeasured {
    /// Return that time for a key with these outages, whose values have these sorted times.
    pub(crate) fn new<'a>(outages: impl Iterator<Item = &'a Outage>, times: &[i64]) -> Self {
        let ranges = outages.map(|outage| {
            let fresh = times.get(times.partition_point(|time| *time <= outage.stale_until));
            let end = outage.gap.until.saturating_add(1);
            (outage.applies_from, end.min(*fresh.unwrap_or(&OPEN)))
        });
        let mut ranges: Vec<_> = ranges.filter(|(start, end)| start < end).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|later, kept| {
            let overlaps = later.0 <= kept.1;
            if overlaps {
                kept.1 = kept.1.max(later.1);
            }
            overlaps
        });
        Self(ranges)
    }

    fn after(&self, time: i64) -> impl Iterator<Item = (i64, i64)> {
        let later = &self.0[self.0.partition_point(|(_, end)| *end <= time)..];
        (later.iter()).map(move |(start, end)| (time.max(*start), *end))
    }

    /// Return how many ns it has from `start` to before `end`.
    pub(crate) fn between(&self, start: i64, end: i64) -> u64 {
        let within = self.after(start).take_while(|own| own.0 < end);
        within.map(|own| own.1.min(end).abs_diff(own.0)).sum()
    }

    /// Return the last ns of a timer from `first` to `last` that pauses in this time. `OPEN` while it is paused.
    pub(crate) fn postpone(&self, first: i64, last: i64) -> i64 {
        self.after(first).fold(last, |last, (start, end)| {
            if start > last {
                return last;
            }
            last.saturating_add_unsigned(end.abs_diff(start))
        })
    }
}

//! The outages that a stage knows which holds values.
//!
//! An outage may arrive before earlier items, so a stage compares only times, and does so when it computes a result.
//!
//! Invariant: there are at most `OUTAGES_MAX`. Outages are never merged. At the limit, the oldest ones of the route with the
//! most are given up, and the stage taints their range instead.

use std::collections::BTreeMap;

use super::Table;
use super::gaps::{bucket_of, buckets_of};
use super::keyed::Key;
use super::sorted::Sorted;
use crate::gap::{Cause, Gap, OPEN, Scope};
use crate::origin::WriterId;
use crate::outage::Outage;

const OUTAGES_MAX: usize = 1 << 16;
/// Fewer are not worth a sweep.
const SWEEP_MIN: usize = 32;

/// The bucket of an outage's keys, its end, and its id.
type Place = (u64, i64, u64);

#[derive(Default)]
pub(super) struct Outages {
    rows: Sorted<Place, (WriterId, Outage)>,
    /// How many the last sweep has left.
    kept: usize,
}

impl Outages {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.rows.len() == 0
    }

    /// Add an outage, or its end. Returns whether the stage must `sweep`.
    #[must_use]
    pub(super) fn set(&mut self, writer: WriterId, outage: &Outage) -> bool {
        let (gap, of_writer) = (&outage.gap, writer.hash());
        let bucket = match gap.scope {
            Scope::Writer => of_writer,
            _ => bucket_of(gap),
        };
        // An earlier stage may have widened its keys since it began.
        for bucket in [bucket, of_writer] {
            self.rows.remove(&(bucket, OPEN, gap.id ^ of_writer));
        }
        if !gap.is_filled {
            let place = (bucket, gap.until, gap.id ^ of_writer);
            self.rows.insert(place, (writer, outage.clone()));
        }
        self.rows.len() >= (2 * self.kept).clamp(SWEEP_MIN, OUTAGES_MAX)
    }

    /// Iterate over the outages of a key with these writers that have not ended before a time.
    pub(super) fn find(
        &self,
        key: &Key,
        writers: impl Iterator<Item = WriterId>,
        since: i64,
    ) -> impl Iterator<Item = &Outage> {
        let buckets =
            (!self.is_empty()).then(|| buckets_of(key).chain(writers.map(|it| it.hash())));
        let of = move |bucket| (self.rows).range((bucket, since, 0)..=(bucket, OPEN, u64::MAX));
        (buckets.into_iter().flatten().flat_map(of)).map(|(_, (_, outage))| outage)
    }

    /// Remove the outages that end before the time from which they are needed. Returns the gap of those that it gives up.
    pub(super) fn sweep(
        &mut self,
        needed_since: impl Fn(WriterId, &Scope) -> i64,
    ) -> Option<(WriterId, Gap)> {
        let (mut over, mut routes) = (Vec::new(), BTreeMap::<_, Vec<Place>>::new());
        for (place, (writer, outage)) in self.rows.range(..) {
            if outage.gap.until < needed_since(*writer, &outage.gap.scope) {
                over.push(place);
            } else {
                routes.entry(writer.route).or_default().push(place);
            }
        }
        for place in over {
            self.rows.remove(&place);
        }
        self.kept = self.rows.len();
        if self.kept < OUTAGES_MAX - OUTAGES_MAX / 8 {
            return None;
        }
        let mut most = routes.into_values().max_by_key(Vec::len)?;
        most.sort_unstable_by_key(|(_, until, _)| *until);
        most.truncate(most.len().div_ceil(2));
        let given_up = most.iter().filter_map(|place| self.rows.remove(place));
        let gaps = given_up.map(|(writer, outage)| {
            let scope = outage.device.map_or(Scope::All, Scope::Device);
            let Gap { since, until, .. } = outage.gap;
            (writer, Gap::new(Cause::StateLimit, scope, since, until))
        });
        gaps.reduce(|(writer, mut all), (_, gap)| {
            if all.scope != gap.scope {
                all.scope = Scope::All;
            }
            all.include(&gap);
            (writer, all)
        })
    }

    pub(super) fn table(&mut self) -> &mut dyn Table {
        &mut self.rows
    }
}

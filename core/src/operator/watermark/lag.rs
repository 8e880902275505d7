//! Limits for how long a source that keeps sending can hold the watermark back.
//!
//! Once in each idle timeout, a **review** compares the sources. A source is **lagging** if it has not reached the time
//! that most producers of its port had at the previous review, unless it is catching up. It is also lagging if its time
//! runs at less than half speed while another source keeps up with the wall clock. A lagging source counts as idle until
//! its items are in time again.

use std::collections::BTreeMap;

use super::{Arrival, Clock, NEVER, Progress, SECOND, STAGE, Watermark};
use crate::operator::Out;
use crate::operator::producers::ProducerFault;

/// A source is catching up if it would reach the others within so many reviews.
const CATCH_UP_REVIEWS: i64 = 16;

impl Progress {
    /// Return its time at the previous review, if it has advanced since and is not known to be wrong.
    fn reference(&self) -> Option<i64> {
        let is_sound = !self.is_ahead && self.lags_until.is_none();
        self.reviewed
            .filter(|before| is_sound && *before < self.time)
    }
}

impl Watermark {
    pub(super) fn is_review_due(&self, clock: &Clock, now: i64) -> bool {
        self.is_shared && now.saturating_sub(self.reviewed_at) >= clock.patience()
    }

    /// Review the sources if that is due. Returns whether it was.
    pub(super) fn review(&mut self, clock: &Clock, now: i64) -> bool {
        if !self.is_shared {
            return false;
        }
        if let (NEVER, Some(seconds)) = (self.reviewed_at, self.since_review_s) {
            self.reviewed_at = now.saturating_sub(seconds.saturating_mul(SECOND));
        }
        let is_due = self.is_review_due(clock, now);
        if is_due {
            self.mark_lagging(clock, now);
            self.reviewed_at = now;
        }
        self.since_review_s = Some(now.saturating_sub(self.reviewed_at) / SECOND);
        is_due
    }

    #[cold]
    fn mark_lagging(&mut self, clock: &Clock, now: i64) {
        let elapsed = now.saturating_sub(self.reviewed_at);
        let patience = clock.patience();
        let then = self.wall.saturating_sub(elapsed);
        let references = self.sources.values().filter_map(Progress::reference);
        let live = references
            .max()
            .filter(|time| *time >= then.saturating_sub(patience));
        let medians = self.medians();
        for ((port, ..), source) in self.sources.iter_mut().filter(|(key, _)| key.1 != STAGE) {
            if let Some(before) = source.reference() {
                let gained = source.time.saturating_sub(before);
                let is_out_of_reach = |target: &i64| {
                    gained.saturating_sub(elapsed)
                        <= target.saturating_sub(source.time) / CATCH_UP_REVIEWS
                };
                let median = medians.get(port).copied().filter(is_out_of_reach);
                let target = median.max(live.filter(|_| gained < patience / 2));
                let target = target.map(|target| target.min(then));
                source.lags_until = target.filter(|target| source.time < *target);
            }
            if source.reviewed.replace(source.time) == Some(source.time) {
                // Otherwise each restart of this graph would begin a new idle timeout.
                source.seen = source.seen.min(now.saturating_sub(patience));
                source.stalled_s = patience / SECOND + 1;
            }
        }
    }

    /// Return, by port, the upper median of the producers' times at the previous review.
    fn medians(&self) -> BTreeMap<usize, i64> {
        let mut ports = BTreeMap::<usize, BTreeMap<_, i64>>::new();
        for ((port, producer, _), source) in &self.sources {
            if let Some(time) = source.reference() {
                let latest = ports
                    .entry(*port)
                    .or_default()
                    .entry(producer)
                    .or_insert(time);
                *latest = time.max(*latest);
            }
        }
        let median = |(port, producers): (usize, BTreeMap<_, i64>)| {
            let mut times: Vec<_> = producers.into_values().collect();
            times.sort_unstable();
            (port, times[times.len() / 2])
        };
        ports.into_iter().map(median).collect()
    }

    /// Report the producer of a late item, if it is behind the others by more than the idle timeout.
    pub(in crate::operator) fn note_late(&self, clock: &Clock, arrival: &Arrival, out: &mut Out) {
        let is_far = self.at > Some(arrival.time.saturating_add(clock.patience()));
        if is_far && self.has_sound_peer(clock, arrival) {
            arrival.blame(ProducerFault::Behind, out);
        }
    }
}

//! Limits for how long a source that keeps sending can hold the watermark back.
//!
//! Once in each idle timeout, a **review** compares the sources. A source is **lagging** if it has not reached the time
//! that most producers and routes of its port had at the previous review, unless it is catching up. It is also lagging if its time
//! runs at less than half speed while another source keeps up with the wall clock. A lagging source counts as idle until
//! its items are in time again.

use std::collections::BTreeMap;

use super::{Arrival, Clock, NEVER, Progress, SECOND, STAGE, Watermark};
use crate::event::Tag;
use crate::operator::Out;
use crate::operator::producers::ProducerFault;

/// A source is catching up if it would reach the others within so many reviews.
pub(super) const CATCH_UP_REVIEWS: i64 = 16;

/// The upper medians of the times that the sources of a port had at the previous review.
struct Medians {
    of_producers: i64,
    /// Each route counts once, however many producers its writer invents.
    of_routes: i64,
}

fn upper_median(mut times: Vec<i64>) -> i64 {
    times.sort_unstable();
    times[times.len() / 2]
}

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
                let median = medians
                    .get(port)
                    .map(|medians| medians.of_producers.min(medians.of_routes))
                    .filter(is_out_of_reach);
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
        let targets = medians
            .iter()
            .filter(|(_, medians)| medians.of_routes >= then.saturating_sub(patience))
            .map(|(port, medians)| (*port, medians.of_routes.min(then).saturating_sub(patience)));
        self.charge_holds(&targets.collect(), patience, now);
    }

    /// Return the medians by port. A producer with several routes counts only for the one with its latest time.
    fn medians(&self) -> BTreeMap<usize, Medians> {
        let mut producers = BTreeMap::new();
        for (&(port, producer, route), source) in &self.sources {
            if let Some(time) = source.reference() {
                let latest = producers.entry((port, producer)).or_insert((time, route));
                *latest = (time, route).max(*latest);
            }
        }
        let mut ports = BTreeMap::<usize, BTreeMap<Tag, Vec<i64>>>::new();
        for ((port, _), (time, route)) in producers {
            ports
                .entry(port)
                .or_default()
                .entry(route)
                .or_default()
                .push(time);
        }
        let medians = |routes: BTreeMap<Tag, Vec<i64>>| Medians {
            of_producers: upper_median(routes.values().flatten().copied().collect()),
            of_routes: upper_median(routes.into_values().map(upper_median).collect()),
        };
        ports
            .into_iter()
            .map(|(port, routes)| (port, medians(routes)))
            .collect()
    }

    /// Report the producer of a late item, if it is behind the others by more than the idle timeout.
    pub(in crate::operator) fn note_late(&self, clock: &Clock, arrival: &Arrival, out: &mut Out) {
        let is_far = self.at > Some(arrival.time.saturating_add(clock.patience()));
        if is_far && self.has_sound_peer(clock, arrival) {
            arrival.blame(ProducerFault::Behind, out);
        }
    }
}

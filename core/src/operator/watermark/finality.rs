//! Up to which time the results of a key are final, and what could change them after that.
//!
//! Invariant: if the caller repairs the results, an item is late for each time that `seal` has returned for its key.

use super::{NOTHING, Results, UNKNOWN, Watermarks};
use crate::gap::{Cause, Gap, Scope};
use crate::operator::invalid::FinalTimes;
use crate::operator::keyed::Key;
use crate::operator::{Item, Out};
use crate::origin::WriterId;

impl Watermarks {
    /// How far the floor of a key is behind its watermark, ns.
    fn slack(&self) -> i64 {
        self.clock.grace.saturating_add(self.clock.tolerance)
    }

    /// Return the minimum of all origins.
    fn of_all(&self) -> i64 {
        let inputs = self.state.inputs[..self.clock.ports].iter();
        inputs.map(|it| it.watermark).min().unwrap_or(UNKNOWN)
    }

    /// Return the time up to which results of a key have been final, also early ones.
    pub(in crate::operator) fn closed_of(&self, key: &Key) -> i64 {
        self.floor_of(key).max(self.fired_early(key))
    }

    /// Return the floor of a key that may have been forgotten, and that an origin writes.
    pub(super) fn floor_of_forgotten(&self, origin: u64) -> i64 {
        // In a replay, results may wait for items that their own origin has passed.
        let own = (!self.clock.waits_for_unread).then(|| self.watermark_of(origin));
        (self.of_all().max(own.unwrap_or(UNKNOWN))).saturating_sub(self.slack())
    }

    /// Return the known keys of a scope, and the watermark that all keys have at least.
    fn keys_in(&mut self, scope: &Scope, out: &Out) -> (Vec<Key>, i64) {
        (0..self.clock.ports).for_each(|port| self.use_input(port));
        // Without origins, keys follow the time of storage.
        let free = (0..self.clock.ports).map(|port| self.free_until(port));
        let free = free.min().flatten().filter(|_| !self.clock.watermark);
        let free = free.map_or(UNKNOWN, |limit| limit.min(out.storage_time()));
        if let Scope::Key(key) = scope {
            return (vec![key.clone()], free);
        }
        let all = self.keys.iter().map(|(key, _)| key);
        (all.filter(|key| scope.has(key)).cloned().collect(), free)
    }

    /// See `Operator::timers_due`.
    pub(in crate::operator) fn timers_due(&mut self, scope: &Scope, out: &Out) -> FinalTimes {
        let (keys, free) = self.keys_in(scope, out);
        let mut times = FinalTimes::all(self.of_all().max(free));
        for key in keys {
            let reached = self.of_key(&key).max(free);
            if matches!(scope, Scope::Key(_)) {
                times.others = reached;
            }
            times.keys.insert(key, reached);
        }
        times
    }

    /// See `Operator::seal`.
    pub(in crate::operator) fn seal(&mut self, scope: &Scope, out: &Out) -> FinalTimes {
        let (keys, free) = self.keys_in(scope, out);
        let (slack, delay) = (self.slack(), self.clock.delay);
        let delay = delay.saturating_add(self.clock.tolerance);
        let mut times = FinalTimes::all(self.of_all().max(free).saturating_sub(delay));
        for key in keys {
            let closed = self.floor_of(&key).saturating_add(slack);
            let pending = self.due_of(&key).unwrap_or(NOTHING).saturating_sub(1);
            let reached = self.of_key(&key).max(free).max(closed).min(pending);
            let floor = reached.saturating_sub(slack);
            if self.signal.has_repairs() && floor > self.floor_of(&key) {
                self.keys.touch(&key).state.floor = floor;
            }
            times.keys.insert(key, reached.saturating_sub(delay));
        }
        if matches!(scope, Scope::Key(_)) {
            times.others = times.keys.values().copied().min().unwrap_or(UNKNOWN);
        }
        times
    }

    /// Report an item that could change a final result.
    pub(in crate::operator) fn invalidate(&self, key: &Key, item: &Item, time: i64, out: &mut Out) {
        let (scope, root) = (Scope::Key(key.clone()), item.origin.id.producer);
        (self.signal).invalidate(Cause::Late, scope, (time, time), root, out);
    }

    /// Report the final results whose taints differ because a gap has replaced the one that was `known` by its id.
    #[cold]
    pub(super) fn invalidate_gap(
        &self,
        writer: WriterId,
        known: Option<&Gap>,
        gap: &Gap,
        out: &mut Out,
    ) {
        if matches!(gap.cause, Cause::BeforeStart | Cause::Rebuild) || gap.is_repaired {
            return;
        }
        let applies = |key: &Key| {
            let is_source = |own: &WriterId| self.is_gap_of(gap, writer, *own);
            match gap.scope {
                Scope::Writer => self.is_shared(key) || self.sources_of(key).iter().any(is_source),
                _ => gap.scope.has(key),
            }
        };
        let newest = self.state.inputs.iter().map(|it| it.newest).max();
        for (since, until) in gap.changes(known) {
            let mut report = |key: &Key| {
                // An item that waits for its timer has its taints already.
                let waits = gap.is_filled && self.results == Results::OfItems;
                let held = self.due_of(key).filter(|_| waits).unwrap_or(UNKNOWN);
                let last = until.min(self.closed_of(key).max(held));
                let scope = Scope::Key(key.clone());
                (self.signal).invalidate(gap.cause, scope, (since, last), gap.root, out);
            };
            if let Scope::Key(key) = &gap.scope {
                report(key);
            } else if gap.is_filled || Some(since) <= newest {
                let keys = self.keys.iter().map(|(key, _)| key);
                keys.filter(|key| applies(key)).for_each(report);
            }
            if self.may_have_forgotten() {
                let times = (since, until.min(self.of_all()));
                (self.signal).invalidate(gap.cause, gap.scope.clone(), times, gap.root, out);
            }
        }
    }
}

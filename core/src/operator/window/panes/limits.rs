//! What windows do at their limits: `keys_max`, `items_max`, and the size of a checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use super::{Before, Fit, Pane, Shape, Windowed};
use crate::gap::Cause;
use crate::operator::keyed::Key;
use crate::operator::producers::{ProducerFault, of_heaviest, party_of};
use crate::operator::watermark::{Arrival, NOTHING};
use crate::operator::{Item, Out};
use crate::progress::SKEW_MAX;
use crate::registry::{DropReason, STATE_PARTIAL};

/// The most slices that are made final at once because of the size of the state.
const SHED_MAX: usize = 32_768;

impl<S: Shape> Windowed<S> {
    /// Make room for an item that belongs in a window. Returns false if it has been dropped.
    #[inline]
    pub(super) fn has_room(
        &mut self,
        key: &Key,
        item: &Item,
        time: i64,
        arrival: &Arrival,
        out: &mut Out,
    ) -> bool {
        if !self.items.allows(party_of(&item.id), self.items_max)
            && !self.free_items(key, item, time, arrival, out)
        {
            if self.items.is_shared() {
                out.blame(item, ProducerFault::Items);
            }
            if !item.is_provisional {
                self.watermarks.lose(Cause::Dropped, key, (time, time), out);
                out.drop(DropReason::OverflowNewest, item);
            }
            return false;
        }
        self.keys.charge(key, item, out);
        if let Some(gone) = self.keys.victim_for(key) {
            // Its open windows fire now.
            while self.finalize_next(&gone, i64::MAX, Some(STATE_PARTIAL), item.ingest, out) {}
            if let Some(entry) = self.keys.evict(&gone) {
                self.timers
                    .remove(&(entry.state.provisional.timer, gone.clone()));
            }
            self.watermarks.forget(&gone);
        }
        true
    }

    /// Give up the windows of an item's key that only wait for other origins. Returns whether it fits in then.
    #[cold]
    fn free_items(
        &mut self,
        key: &Key,
        item: &Item,
        time: i64,
        arrival: &Arrival,
        out: &mut Out,
    ) -> bool {
        let passed = (arrival.own_watermark).saturating_sub(self.watermarks.clock.grace);
        let is_open = self.shape.fit(&self.slices, u64::MAX, time, passed) == Fit::Window;
        while is_open && self.finalize_next(key, passed, Some(STATE_PARTIAL), item.ingest, out) {
            if self.items.allows(party_of(&item.id), self.items_max) {
                return true;
            }
        }
        false
    }

    /// Make the windows of keys final up to the given times, sorted by time and key, although their watermarks are earlier.
    pub(super) fn force(
        &mut self,
        keys: impl Iterator<Item = (Key, i64)>,
        taints: u64,
        now: i64,
        out: &mut Out,
    ) {
        let next = |this: &Self, key: Key, until: i64| {
            let open = &this.keys.get(&key)?.state;
            let pane = this.next_final(open);
            Some((pane.map_or(i64::MIN, |pane| pane.end), key, until))
        };
        let mut queue: BTreeSet<_> = keys
            .filter_map(|(key, until)| next(self, key, until))
            .collect();
        while let Some((_, key, until)) = queue.pop_first() {
            if self.finalize_next(&key, until, Some(taints), now, out) {
                queue.extend(next(self, key, until));
                continue;
            }
            self.schedule(&key);
            if self.keys.get(&key).is_none() {
                self.watermarks.unschedule(&key);
            }
        }
    }

    /// Make the oldest windows of the producer with the most slices final. Returns false if there are none.
    pub(super) fn shed_oldest(&mut self, out: &mut Out) -> bool {
        let all = self.slices.range(..);
        let all = all.map(|((number, time), slice)| (slice.source(), (time, number)));
        let (mut places, culprit) = of_heaviest(all.collect());
        places.sort_unstable();
        let (keys, now) = (self.keys.iter(), out.now);
        let keys = keys.map(|(key, entry)| (entry.state.number, key.clone()));
        let keys: BTreeMap<u64, Key> = keys.collect();
        // A window in the future must not make the present ones of its key final.
        let limit = out.arrival().saturating_add(SKEW_MAX);
        let frame = self.shape.frame();
        let start_of = |time: i64| frame.map_or(time, |frame| frame.begin(time));
        let future = places.partition_point(|(time, _)| start_of(*time) <= limit);
        let ahead = places.split_off(future);
        let mut until = BTreeMap::new();
        if ahead.len() > places.len() / 4 {
            if let Some(culprit) = culprit {
                (out.producer_faults).record(&culprit, ProducerFault::Ahead, now);
            }
            for (time, number) in &ahead {
                if let Some(key) = keys.get(number) {
                    self.give_up_slice(key, *number, *time, out);
                    until.insert(key.clone(), i64::MIN);
                }
            }
        } else {
            for (time, number) in &places[..places.len().div_ceil(8).min(SHED_MAX)] {
                let last = frame.and_then(|frame| frame.ends(*time).last());
                let slice = self.slices.get(&(*number, *time));
                let session = slice.map(|slice| slice.time.saturating_add(self.shape.gap()));
                until.extend(keys.get(number).cloned().zip(last.or(session)));
            }
        }
        let has_shed = !until.is_empty();
        self.force(until.into_iter(), STATE_PARTIAL, now, out);
        has_shed
    }

    /// Emit a result of only one slice, and remove that.
    fn give_up_slice(&mut self, key: &Key, number: u64, time: i64, out: &mut Out) {
        let Some(slice) = self.slices.get(&(number, time)) else {
            return;
        };
        let (start, end) = match self.shape.frame() {
            Some(frame) => {
                let end = frame.ends(time).next().unwrap_or(time);
                (frame.begin(end).saturating_add(1), end)
            }
            None => (time, slice.time.saturating_add(self.shape.gap())),
        };
        let (mut summary, opened) = (None, NOTHING);
        // The total so far of an earlier window is in the future, too, and its final result is still to come.
        slice.add_to(&mut summary, &self.content, false);
        self.remove_slice((number, time));
        let pane = Pane { start, end, opened };
        if let Some(mut item) = self.result(key, pane, (summary, &Before::default()), NOTHING, out)
        {
            item.mark(STATE_PARTIAL);
            item.ingest = out.now;
            out.emit(item);
        }
    }
}

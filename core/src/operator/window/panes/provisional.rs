//! Provisional results: those of a window that is not final.
//!
//! A window has one when the watermark has reached its end, or `idle` after both its end and its first item, by the time
//! of storage. It then has another whenever it has changed. Provisional items count only towards provisional results, so
//! no final result depends on when any of this happens.
//!
//! With `update_every`, an open window also has one that long after it has changed. That does not count as `shown`.

use super::{Open, Pane, Shape, Windowed};
use crate::event::Tag;
use crate::gap::{Cause, Scope};
use crate::operator::keyed::Key;
use crate::operator::watermark::{NOTHING, SECOND};
use crate::operator::{Item, Out};

/// The changes within this time share an update, ns.
const UPDATE_DELAY: i64 = SECOND;

impl<S: Shape> Windowed<S> {
    pub(in crate::operator::window) fn updating_every(mut self, ns: Option<i64>) -> Self {
        self.update_every = ns;
        self
    }

    /// Let no update of a loaded state wait for longer than it would now, whatever the steady clock has shown before.
    pub(super) fn resume_updates(&mut self, now: i64) {
        let Some(every) = self.update_every else {
            return;
        };
        let times = self
            .keys
            .iter()
            .map(|(_, entry)| entry.state.provisional.update_at);
        if let Some(last) = times.filter(|at| *at != NOTHING).max() {
            let least = last.saturating_sub(every.max(UPDATE_DELAY));
            self.state.offset = self.state.offset.max(least.saturating_sub(now));
        }
    }

    /// Return the time of storage at a steady time.
    fn storage_time(&self, now: i64) -> i64 {
        now.saturating_add(self.state.offset)
    }

    /// Return the time from which `idle` counts for a window that this item opens.
    #[inline]
    pub(super) fn opened_by(&self, item: &Item, out: &Out) -> i64 {
        let (clock, now) = (&self.watermarks.clock, self.storage_time(item.ingest));
        if item.is_provisional {
            // An earlier window has waited already.
            now.saturating_sub(clock.patience())
                .saturating_add(UPDATE_DELAY)
        } else if clock.idle.is_some() || out.is_durable() || !item.origin.id.is_local() {
            now
        } else {
            // Nothing in a local graph can be offline.
            NOTHING
        }
    }

    fn overdue_at(&self, pane: Pane) -> i64 {
        (pane.end.max(pane.opened)).saturating_add(self.watermarks.clock.patience())
    }

    /// Set the timer of a key for its updates, and for its first window without a provisional result.
    pub(super) fn set_timer(&mut self, key: &Key, unshown: Option<Pane>) {
        let at = unshown.map_or(NOTHING, |pane| self.overdue_at(pane));
        if let Some(entry) = self.keys.get_mut(key) {
            let at = at.min(entry.state.provisional.update_at);
            let before = std::mem::replace(&mut entry.state.provisional.timer, at);
            if before != at {
                self.timers.remove(&(before, key.clone()));
                self.timers
                    .extend((at != NOTHING).then(|| (at, key.clone())));
            }
        }
    }

    /// Record that a slice has changed, for its windows that have had a provisional result, and those that are open.
    pub(super) fn note_change(&mut self, key: &Key, slice: i64, now: i64) {
        let (time, patience) = (self.storage_time(now), self.watermarks.clock.patience());
        let every = self.update_every.filter(|_| self.is_provisional);
        let (Some(entry), Some(frame)) = (self.keys.get_mut(key), self.shape.frame()) else {
            return;
        };
        let open = &mut entry.state;
        let (done, mut update_at) = (open.done, open.provisional.update_at);
        for end in frame.ends(slice).filter(|end| *end > done) {
            let delay = match every {
                _ if end <= open.provisional.shown => UPDATE_DELAY.min(patience),
                Some(every) => every,
                None => break,
            };
            open.provisional.changed.insert(end);
            // The windows of a key share a timer.
            update_at = update_at.min(time.saturating_add(delay));
        }
        if update_at < open.provisional.update_at {
            open.provisional.update_at = update_at;
            self.schedule(key);
        }
    }

    /// Remove the earlier update of an item, which may have had another key.
    pub(super) fn remove_update(&mut self, id: u64, now: i64) {
        let Some((key, place)) = self.updates.remove(&id) else {
            return;
        };
        let Some(slice) = self.slices.get_mut(&place) else {
            return;
        };
        slice.updates.retain(|item| item.result != id);
        self.note_change(&key, place.1, now);
    }

    /// Have a repair withdraw the provisional result of a window that ends without items.
    pub(super) fn withdraw_shown(&self, key: &Key, open: &Open, pane: Pane, out: &mut Out) {
        let signal = self.watermarks.signal;
        let may_be_shown = pane.end <= open.provisional.shown || self.update_every.is_some();
        if self.is_provisional && may_be_shown && signal.has_repairs() {
            let (scope, times) = (Scope::Key(key.clone()), (pane.end, pane.end));
            signal.invalidate(Cause::Late, scope, times, Tag::default(), out);
        }
    }

    /// Emit a provisional result of the first window of a key that has had none, if `is_due`. Returns whether it is.
    pub(super) fn show_next(
        &mut self,
        key: &Key,
        is_due: impl Fn(Pane) -> bool,
        now: i64,
        out: &mut Out,
    ) -> bool {
        let Some(entry) = self.keys.get_mut(key).filter(|_| self.is_provisional) else {
            return false;
        };
        let open = &mut entry.state;
        let next = (self.shape).next(
            &self.slices,
            open.number,
            open.provisional.shown.max(open.done),
        );
        let Some(pane) = next.filter(|pane| is_due(*pane)) else {
            return false;
        };
        open.provisional.shown = pane.end;
        self.show(key, pane, now, out);
        true
    }

    fn show(&mut self, key: &Key, pane: Pane, now: i64, out: &mut Out) {
        let Some(entry) = self.keys.get(key) else {
            return;
        };
        let pane = self.after_cut(key, pane);
        let (summary, taints) = (self.summary(entry.state.number, pane, true), entry.mark);
        let taints = taints | self.gap_taints(key, &entry.state, pane);
        let before = self.before(&entry.state, pane);
        if let Some(mut item) = self.result(key, pane, (summary, &before), NOTHING, out) {
            (item.ingest, item.is_provisional) = (now, true);
            item.mark(taints);
            out.emit(item);
        }
    }

    /// Emit the provisional results whose timers are due.
    pub(super) fn show_overdue(&mut self, now: i64, out: &mut Out) {
        let (time, patience) = (self.storage_time(now), self.watermarks.clock.patience());
        while self.timers.first().is_some_and(|(at, _)| *at <= time)
            && let Some((_, key)) = self.timers.pop_first()
        {
            let Some(open) = self.keys.get_mut(&key).map(|entry| &mut entry.state) else {
                continue;
            };
            open.provisional.timer = NOTHING;
            let (number, done) = (open.number, open.done);
            let mut changed = Vec::new();
            if open.provisional.update_at <= time {
                open.provisional.update_at = NOTHING;
                changed.extend(std::mem::take(&mut open.provisional.changed));
            }
            for end in changed.into_iter().filter(|end| *end > done) {
                let pane = self.shape.next(&self.slices, number, end - 1);
                if let Some(pane) = pane.filter(|pane| pane.end == end && self.is_provisional) {
                    self.show(&key, pane, now, out);
                }
            }
            let is_due = |pane: Pane| pane.end.max(pane.opened).saturating_add(patience) <= time;
            // One window at a time, so that the results of all keys are sorted by time.
            self.show_next(&key, is_due, now, out);
            self.schedule(&key);
        }
    }
}

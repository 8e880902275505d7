//! Origins that hold results back although their writer is running.
//!
//! One that advances, but stays far behind the most advanced one for its whole wait, becomes **stale**: only keys without
//! another writer still wait for it. One that stands still for that long after the end of its last window is **idle**. It ends
//! without a gap, because its writer has had nothing to send.
//!
//! Invariants
//! - The wait is measured in time of storage. So the upload of one backlog never ends the wait for another.
//! - The gap of a stale origin is recorded before the results that it has held back are due.

use std::collections::BTreeSet;

use super::origins::{OriginTime, WAIT_MAX, minute_of};
use super::writers::Writer;
use super::{NOTHING, Results, UNKNOWN, Watermarks};
use crate::gap::{Cause, OPEN};
use crate::operator::Out;
use crate::origin::OriginId;

impl Watermarks {
    /// Whether an origin is further behind the most advanced one than its writer may be offline.
    pub(super) fn is_far_behind(&self, known: &OriginTime) -> bool {
        let newest = self.state.inputs[known.port].newest;
        if known.watermark >= newest.saturating_sub(WAIT_MAX) || known.watermark == UNKNOWN {
            return false;
        }
        let (wait, heard_at, is_pending) = self.standing((known.port, known.id.writer()), self.now);
        let until = if known.id.is_local() {
            newest
        } else {
            newest.min(heard_at)
        };
        !(is_pending || known.is_merged() || known.id == OriginId::default())
            && known.watermark < until.saturating_sub(known.idle_max(wait))
            && (known.paused.is_none() || self.holder_of(known).is_none())
    }

    /// Begin or end the wait for an origin that has advanced, depending on whether it is behind `horizon`.
    pub(super) fn track_lag(&mut self, number: u64, horizon: i64) {
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        if known.is_merged() || known.is_declared() {
            return;
        }
        // With a clock that is ahead, an item only confirms the time of an earlier one, which may be from before a long pause.
        if known.watermark.max(known.deferred.unwrap_or(UNKNOWN)) >= horizon {
            known.renewed_at = 0;
        } else if known.renewed_at == 0 {
            known.renewed_at = minute_of(self.now);
            self.check_at(self.now.saturating_add(WAIT_MAX));
        }
    }

    /// Return the time of storage at which an origin becomes stale, if it is far behind then.
    pub(super) fn stale_at(known: &OriginTime, wait: i64) -> i64 {
        if known.renewed_at == 0 || known.indexed.is_none() || known.is_merged() {
            return NOTHING;
        }
        known.renewed_at.saturating_add(known.idle_max(wait))
    }

    /// Return the time from which an origin that stands still holds a result back.
    pub(super) fn holds_back_from(&self, known: &OriginTime) -> i64 {
        let since = known.advanced_at.max(known.renewed_at);
        if self.results != Results::OfWindows || known.watermark == UNKNOWN {
            return since;
        }
        let next = known.watermark.saturating_add(1);
        since.max((self.widen)(next, next).0)
    }

    /// Let shared keys stop waiting for an origin.
    pub(super) fn make_stale(&mut self, number: u64, out: &mut Out) {
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        let (port, watermark) = (known.port, known.watermark);
        let writer = (port, known.id.writer());
        known.is_behind = true;
        (known.indexed.take()).map(|time| self.slowest[port].remove(&(time, number)));
        self.open_lag_gap(writer, watermark, out);
        self.wake(number, NOTHING);
        self.refresh(port);
    }

    fn open_lag_gap(&mut self, writer: Writer, watermark: i64, out: &mut Out) {
        let since = watermark.saturating_sub(self.clock.grace).saturating_add(1);
        self.add_own_gap(writer, Cause::Behind, since, OPEN, out);
    }

    /// Let a stale origin that has advanced count again, unless it is still far behind.
    #[cold]
    pub(super) fn advance_stale(&mut self, number: u64, out: &mut Out) {
        let is_behind = (self.origins.get(&number)).is_some_and(|it| self.is_far_behind(it));
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        let (writer, watermark) = ((known.port, known.id.writer()), known.watermark);
        if std::mem::replace(&mut known.is_behind, is_behind) && !is_behind {
            // Another origin that is still behind opens it again when it advances.
            self.fill_own_gap(writer, Cause::Behind, out);
        }
        if is_behind {
            self.open_lag_gap(writer, watermark, out);
        } else if let Some(known) = self.origins.get_mut(&number) {
            known.indexed = Some(watermark);
            self.slowest[writer.0].insert((watermark, number));
        }
    }

    /// End the gaps of the writers that have no stale origin any more.
    pub(super) fn end_lag_gaps(&mut self, out: &mut Out) {
        let ports = 0..self.clock.ports;
        let is_own = |id| (ports.clone()).any(|port| id == self.own_id(port, Cause::Behind));
        let behind = self.gaps.of(..).filter(|(_, gap)| is_own(gap.id));
        for writer in behind.map(|(writer, _)| writer).collect::<BTreeSet<_>>() {
            let lasts = |port| self.origins_of((port, writer)).any(|it| it.1.is_behind);
            if !ports.clone().any(lasts) {
                self.end_gaps(writer, self.now, |gap| gap.cause == Cause::Behind, out);
            }
        }
    }
}

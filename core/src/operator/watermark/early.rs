//! Early results: timers that fire by the reported clock of a writer whose events may have any age.
//!
//! Such a report advances no watermark. A key is still due once as much time has passed on that clock, since the publication
//! of its last event, as lies between the time of that event and its timer. Only stored reports decide this, so a replay
//! fires at the same ones.

use serde::{Deserialize, Serialize};

use super::origins::DAY;
use super::{NOTHING, UNKNOWN, Watermarks};
use crate::operator::invalid::Repaired;
use crate::operator::keyed::Key;
use crate::operator::{Item, Out};
use crate::origin::{BOUNDED, Origin, WriterId};
use crate::progress::{MaxAge, SKEW_MAX};
use crate::registry::{STATE_EARLY, STATE_PARTIAL};

/// The last event of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Publication {
    writer: WriterId,
    /// Its age when it was published, ns.
    age: i64,
    /// The key is checked when the writer's clock gets here. `Watermarks::early` has the same value.
    check_at: i64,
    /// Timers of the key have fired early up to this event time.
    fired: i64,
}

impl Publication {
    /// Return its element of `Watermarks::early`.
    pub(super) fn place(&self, key: &Key) -> Option<(WriterId, i64, Key)> {
        (self.check_at != NOTHING).then(|| (self.writer, self.check_at, key.clone()))
    }
}

impl Watermarks {
    /// Record when an item was published, after `arrive`. It is tainted if a timer has not waited for it.
    #[inline]
    pub(in crate::operator) fn record_publication(
        &mut self,
        item: &mut Item,
        time: i64,
        out: &mut Out,
    ) {
        if self.has_given_up(&item.key, time) {
            item.mark(STATE_PARTIAL);
            if self.signal.has_repairs() {
                self.invalidate(&item.key, item, time, out);
            }
        }
        if !self.clock.fires_early {
            return;
        }
        // An item without a time of publication comes too late as well, such as the result of an origin that has ended.
        let fired = self.fired_early(&item.key);
        if time <= fired && fired != UNKNOWN {
            item.mark(STATE_EARLY);
            if self.signal.repaired == Repaired::None {
                // No repair corrects the results of that timer.
                self.lose_late(&item.key, item, (time, fired), out);
                item.mark(STATE_PARTIAL);
            }
        }
        let published = match item.origin.published {
            _ if item.origin.id.is_local() => 0,
            0 if self.clock.has_own_time() => item.time,
            _ if item.origin.has(BOUNDED) && !self.clock.has_own_time() => 0,
            published => published,
        };
        if published != 0 {
            let published = published.min(out.arrival().saturating_add(SKEW_MAX));
            self.record_age(item, published.saturating_sub(time).max(-DAY));
        }
    }

    /// Return the time up to which timers of a key have fired early.
    pub(super) fn fired_early(&self, key: &Key) -> i64 {
        let last = self.keys.get(key).and_then(|it| it.state.last.as_ref());
        last.map_or(UNKNOWN, |last| last.fired)
    }

    fn record_age(&mut self, item: &Item, age: i64) {
        let (key, writer) = (item.key.clone(), item.origin.id.writer());
        let Some(entry) = self.keys.get_mut(&key) else {
            return;
        };
        let last = entry.state.last.get_or_insert_with(|| {
            let (check_at, fired) = (NOTHING, UNKNOWN);
            Box::new(Publication {
                writer,
                age,
                check_at,
                fired,
            })
        });
        if last.writer != writer {
            last.place(&key).map(|place| self.early.remove(&place));
            (last.writer, last.check_at) = (writer, NOTHING);
        }
        last.age = age;
        self.schedule_early(&key);
    }

    /// Return the time of the writer's clock at which a key is due.
    fn early_due(&self, key: &Key) -> Option<i64> {
        let age = self.keys.get(key)?.state.last.as_ref()?.age;
        Some((self.due_of(key)?.saturating_add(age)).saturating_add(self.clock.behind))
    }

    pub(super) fn schedule_early(&mut self, key: &Key) {
        if let Some(at) = self.early_due(key)
            && let Some(last) = (self.keys.get_mut(key)).and_then(|it| it.state.last.as_mut())
            && at < last.check_at
        {
            last.place(key).map(|place| self.early.remove(&place));
            last.check_at = at;
            self.early.extend(last.place(key));
        }
    }

    /// Like `take_due`, for the keys that the present report makes due early. Call it when no other key is due.
    #[inline]
    pub(in crate::operator) fn take_early(&mut self, out: &Out) -> Option<(Key, i64)> {
        let (writer, time, _) = self.clock_report.filter(|it| it.2 == MaxAge::Undeclared)?;
        let time = time.min(out.arrival().saturating_add(SKEW_MAX));
        loop {
            let first = self.early.range((writer, UNKNOWN, None)..).next();
            let first = first
                .filter(|place| place.0 == writer && place.1 <= time)?
                .clone();
            let (_, _, key) = self.early.take(&first)?;
            if let Some(last) = (self.keys.get_mut(&key)).and_then(|it| it.state.last.as_mut()) {
                last.check_at = NOTHING;
            }
            if self.early_due(&key).is_some_and(|at| at <= time) {
                let due = self.due_of(&key)?;
                self.unschedule(&key);
                return Some((key, due));
            }
            self.schedule_early(&key);
        }
    }

    /// Record that the timers of a key up to a time have fired early, and return the origin of their results.
    pub(in crate::operator) fn fire_early(&mut self, key: &Key, due: i64, out: &mut Out) -> Origin {
        let mut origin = self.result_origin(key, NOTHING, out);
        if let Some(last) = (self.keys.get_mut(key)).and_then(|it| it.state.last.as_mut()) {
            last.fired = last.fired.max(due);
            // The timers of later stages wait for `out_of_orderness`, too. They would overtake the items that this one holds.
            let waited = last.age.saturating_add(self.clock.behind - 1);
            origin.published = due.saturating_add(waited);
        }
        origin
    }
}

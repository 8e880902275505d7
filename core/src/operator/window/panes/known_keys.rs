//! What a key keeps after its last window with items: for empty windows, and for the measures of meters.
//!
//! It keeps that for the windows that end at most `expire` after that window.

use serde::{Deserialize, Serialize};

use super::{Open, Pane, Shape, Summary, Windowed};
use crate::operator::keyed::Key;
use crate::operator::watermark::NOTHING;
use crate::operator::window::content::Before;
use crate::operator::{Item, Out};
use crate::registry::{STATE_EARLY, STATE_PARTIAL};
use crate::value::Value;

/// The provisional result of a meter considers so many slices of the earlier windows that are not final.
const CARRIED_MAX: usize = 4;

/// What keys keep.
#[derive(Clone, Copy)]
pub(in crate::operator::window) struct Memory {
    /// Whether a window without items has a result.
    pub(in crate::operator::window) has_empty: bool,
    /// ns. None: for ever.
    pub(in crate::operator::window) expire: Option<i64>,
    /// Whether that is the default for empty windows, which is too long to taint the roll-ups of all keys after a gap.
    pub(in crate::operator::window) is_default: bool,
}

/// A key that has had a final result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Known {
    /// The last ns of the last window to which this applies.
    pub(super) until: i64,
    /// An item of the key without a value, whose parents are the last events of the key. It has only the taints that
    /// empty windows and the next result of a meter inherit.
    pub(super) blank: Item,
    pub(super) before: Before,
    /// The time of the item that `before` is from.
    pub(super) before_time: i64,
}

impl<S: Shape> Windowed<S> {
    /// Return the next window of a key that gets a final result.
    #[inline]
    pub(super) fn next_final(&self, open: &Open) -> Option<Pane> {
        let next = self.shape.next(&self.slices, open.number, open.done);
        let (Some(known), Some(frame), true) =
            (&open.known, self.shape.frame(), self.memory.has_empty)
        else {
            return next;
        };
        let is_empty = |end: &i64| *end <= known.until && next.is_none_or(|pane| *end < pane.end);
        let empty = frame.end_after(open.done).filter(is_empty).map(|end| Pane {
            start: frame.begin(end).saturating_add(1),
            end,
            opened: NOTHING,
        });
        empty.or(next)
    }

    /// Pass on a gap if missing items of a key would have had empty windows before or after this window.
    pub(super) fn omit_empty_windows(&self, key: &Key, open: &Open, pane: Pane, out: &mut Out) {
        let (Some(expire), Some(frame)) = (self.memory.expire, self.shape.frame()) else {
            return;
        };
        let first = pane.start.saturating_sub(expire);
        let gap_until = |last: i64| self.watermarks.lasting_gap(key, first, last);
        match open.known.as_ref().filter(|known| pane.end <= known.until) {
            None => {
                if let Some(since) = gap_until(pane.start.saturating_sub(1)) {
                    self.watermarks.omit_results(key, since, pane.end - 1, out);
                }
            }
            Some(known) => {
                if frame.end_after(pane.end) > Some(known.until) && gap_until(pane.end).is_some() {
                    self.watermarks.omit_results(
                        key,
                        pane.end.saturating_add(1),
                        pane.end.saturating_add(expire),
                        out,
                    );
                }
            }
        }
    }

    /// Return the last numbers of a key before a window.
    pub(super) fn before(&self, open: &Open, pane: Pane) -> Before {
        let mut before = Self::kept_before(open, pane);
        if self.content.has_meters() {
            let earlier = (open.number, i64::MIN)..(open.number, pane.start);
            let last: Vec<_> = self.slices.range(earlier).rev().take(CARRIED_MAX).collect();
            for summary in last.iter().rev().filter_map(|it| it.1.summary()) {
                summary.carry(&self.content, &mut before);
            }
        }
        before
    }

    /// Like `before`, without the slices that the key still has.
    fn kept_before(open: &Open, pane: Pane) -> Before {
        let known = open.known.as_ref().filter(|known| pane.end <= known.until);
        known.map_or_else(Before::default, |known| known.before.clone())
    }

    /// Return the taints that say that the last numbers of a key before a window may be wrong.
    pub(super) fn before_taints(open: &Open, pane: Pane) -> u64 {
        let known = open.known.as_ref().filter(|known| pane.end <= known.until);
        known.map_or(0, |known| known.blank.taints)
    }

    /// Return what a key keeps after a final window with items, whose slices are still there.
    pub(super) fn known_after(
        &self,
        open: &Open,
        pane: Pane,
        summary: &Summary,
    ) -> Option<Box<Known>> {
        if !(self.memory.has_empty || self.content.has_meters()) {
            return None;
        }
        let (number, mut before) = (open.number, Self::kept_before(open, pane));
        let mut before_time = open
            .known
            .as_ref()
            .map_or(i64::MIN, |known| known.before_time);
        let mut before_taints = Self::before_taints(open, pane);
        let passed = (number, i64::MIN)..=(number, self.shape.needless(pane.end));
        for (_, slice) in self.slices.range(passed) {
            if let Some(summary) = slice.summary() {
                before_time = summary.latest().time;
                before_taints = summary.latest().taints & (STATE_EARLY | STATE_PARTIAL);
                summary.carry(&self.content, &mut before);
            }
        }
        let mut blank = summary.latest().clone().with(Value::None);
        blank.lineage.parents = blank.lineage.parents.pop().into_iter().collect();
        blank.lineage.context = blank.lineage.context.take().and_then(|all| all.inherited());
        // An incomplete input may be one that should not exist, and then neither should the empty windows after it.
        let is_limited = self.memory.expire.is_some() && !self.memory.is_default;
        blank.taints &= if is_limited { STATE_PARTIAL } else { 0 };
        if self.content.has_meters() {
            blank.taints |= before_taints;
        }
        let until = (self.memory.expire).map_or(NOTHING, |ns| pane.end.saturating_add(ns));
        Some(Box::new(Known {
            until,
            blank,
            before,
            before_time,
        }))
    }
}

//! Late backlogs: items that are in the order of their origin, and late only because nothing has waited for it.
//!
//! That happens to a new origin, which no stage can know before its first item. The caller records such items. In a replay,
//! it sets `Out::watermark_max` until they have arrived, so that the results include them.

use super::{Arrival, WAIT_MAX, Watermarks};
use crate::event::Tag;
use crate::operator::keyed::Key;
use crate::operator::{Item, Out};

/// A summary of such items.
#[derive(Clone, Copy, Debug)]
pub struct LateBacklog {
    /// The time of the earliest, ns.
    pub since: i64,
    /// The route of its origin.
    pub route: Tag,
    /// When the last one was stored, ns.
    pub stored: i64,
}

impl Watermarks {
    /// Record a late item, if a limit on the minimum of all origins would have kept its results open.
    #[cold]
    pub(in crate::operator) fn record_late(
        &self,
        port: usize,
        key: &Key,
        item: &Item,
        arrival: &Arrival,
        out: &mut Out,
    ) {
        let (time, writers) = (arrival.time, self.keys.get(key).map(|it| &it.state.writers));
        let follows_input =
            writers.is_none_or(|all| all.len() <= self.clock.ports || all.contains(&(port as u64)));
        // Older items would let one wrong clock keep all windows of a replay open.
        let horizon = self.state.inputs[port].newest.saturating_sub(WAIT_MAX);
        if follows_input
            && time > arrival.own_watermark.max(horizon)
            && out.watermark_max.is_none_or(|max| time <= max)
            && !(item.is_provisional || out.is_live || self.clock.watermark)
        {
            let earlier = out.late_backlog.filter(|known| known.since <= time);
            out.late_backlog = Some(LateBacklog {
                since: earlier.map_or(time, |known| known.since),
                route: earlier.map_or(item.origin.id.route, |known| known.route),
                stored: out.storage_time(),
            });
        }
    }

    /// Apply a change of the limit.
    #[inline]
    pub(super) fn follow_limit(&mut self, out: &Out) {
        if self.state.watermark_max != out.watermark_max {
            self.state.watermark_max = out.watermark_max;
            (0..self.clock.ports).for_each(|port| self.refresh(port));
        }
    }

    /// Return a watermark, or the limit if that is lower.
    #[inline]
    pub(super) fn limited(&self, watermark: i64) -> i64 {
        (self.state.watermark_max).map_or(watermark, |max| watermark.min(max))
    }
}

//! Intermediate routes: those between the inputs and the stored outputs of a consumer.
//!
//! Their events exist only in memory, so a stored result must not name them as its parents. An intermediate event is
//! therefore replaced by its own parents when it enters an operator (see `Item::enter`). State and checkpoints then
//! refer only to inputs and stored outputs, and a result needs no lookup.
//!
//! Replacing them only when an output is stored would be too late, because a route has discarded most events of a
//! window by then.

use std::collections::HashSet;
use std::sync::Arc;

use super::Engine;
use crate::event::{Event, EventId, PARENT_RANGES_MAX, ParentRange, Parents, Tag, add_range};
use crate::registry::LINEAGE_TRUNCATED;

impl Engine {
    /// Declare which routes are intermediate. They need not exist yet.
    pub fn set_intermediate(&mut self, tags: HashSet<Tag>) {
        for route in self.routes.iter_mut() {
            route.is_intermediate = tags.contains(&route.tag);
        }
        self.intermediate = tags;
    }

    /// Return a marked copy of an event that arrives on an intermediate route without the mark, such as from a batch.
    #[inline]
    pub(super) fn marked_intermediate(&self, route: usize, event: &Event) -> Option<Arc<Event>> {
        (self.routes[route].is_intermediate && !event.is_intermediate).then(|| {
            let mut marked = event.clone();
            marked.extra_mut().is_intermediate = true;
            Arc::new(marked)
        })
    }

    /// Return the parents of a new event without intermediate events, and the taints that this adds.
    ///
    /// What remains to be replaced here are the ids that the caller has named. An id whose event is no longer retained
    /// stays.
    #[inline]
    pub(super) fn without_intermediate(&self, parents: Parents) -> (Parents, u64) {
        let stays =
            |range: &ParentRange| range.first != 0 && !self.intermediate.contains(&range.route);
        if self.intermediate.is_empty() || parents.iter().all(stays) {
            return (parents, 0);
        }
        let (mut ranges, mut whole) = (Vec::new(), true);
        for range in parents.iter().filter(|range| range.first != 0) {
            if stays(range) || range.count() > PARENT_RANGES_MAX as u64 {
                whole &= add_range(&mut ranges, *range);
                continue;
            }
            for index in 0..range.count() {
                let id = EventId {
                    seq: range.first + index * range.step,
                    ..range.last_id()
                };
                let own = [id.range()];
                // A mirror is not intermediate, although a route of the same name may be.
                let event = self.find(id).filter(|event| event.mirror.is_none());
                for range in event.map_or(&own[..], |event| &event.parents) {
                    whole &= add_range(&mut ranges, *range);
                }
            }
        }
        (ranges.into(), if whole { 0 } else { LINEAGE_TRUNCATED })
    }
}

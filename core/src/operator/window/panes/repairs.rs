//! What a repair needs of windows: their reach, and the items that could change a final session.

use super::{Shape, Windowed};
use crate::operator::keyed::Key;
use crate::operator::reach::{Bounds, Memory, Order, Reach};
use crate::operator::{Item, Out};
use crate::registry::STATE_PARTIAL;

impl<S: Shape> Windowed<S> {
    pub(super) fn reach(&self) -> Reach {
        let has_values = self.content.has_meters();
        let (mut bounds, memory) = match self.shape.frame() {
            // A meter continues from the session before, however long the pause is.
            None if has_values => return Reach::Unbounded,
            None => {
                let ns = self.shape.gap() + 1;
                (Bounds::near(0, ns - 1), Memory::UntilPause { ns })
            }
            Some(frame) => {
                let expire = self.memory.expire.filter(|_| self.memory.has_empty);
                let silence = expire.map_or(0, |ns| ns.saturating_add(frame.longest()));
                let neighbours = Memory::Neighbours {
                    has_values,
                    silence,
                };
                let memory = (has_values || silence > 0).then_some(neighbours);
                (Bounds::windows(frame), memory.unwrap_or(Memory::Nothing))
            }
        };
        (bounds.memory, bounds.order, bounds.ports) = (memory, Order::ByKey, 1);
        Reach::Bounded(bounds)
    }

    /// Record an item of a batch run, whose value is the input of the measures.
    #[cold]
    pub(super) fn observe(&self, item: &Item, out: &mut Out) {
        let place = self.watermarks.signal.place;
        if self.content.has_meters() {
            for (measure, count, number) in self.content.meter_numbers(&item.value) {
                out.observe_number(place, &item.key, (measure, count), (item.time, number));
            }
        } else if self.memory.has_empty || self.shape.frame().is_none() {
            out.observe(place, &item.key, item.time);
        }
    }

    /// Report an item of an open session if it also belongs to a final one. Its own session is then incomplete.
    ///
    /// * `closed`: the time up to which sessions take no item of its origin
    #[inline]
    pub(super) fn check_session(&self, key: &Key, item: &mut Item, closed: i64, out: &mut Out) {
        let (watermarks, time) = (&self.watermarks, item.time);
        let floor = watermarks.floor_of(key);
        if time <= floor {
            watermarks.lose_late(key, item, (time, floor), out);
            if watermarks.signal.loses_items() {
                item.mark(STATE_PARTIAL);
            }
        } else if watermarks.signal.has_repairs() && time <= closed.max(watermarks.closed_of(key)) {
            // It may belong to an early session, or to one that only a repair has had.
            watermarks.invalidate(key, item, time, out);
        }
    }
}

//! The outages of a window with a time-weighted mean.

use super::{Shape, Windowed};
use crate::gap::Scope;
use crate::operator::Out;
use crate::origin::WriterId;
use crate::outage::Outage;

impl<S: Shape> Windowed<S> {
    #[cold]
    pub(super) fn add_outage(&mut self, writer: WriterId, outage: &Outage, out: &mut Out) {
        if !(self.content.holds_values() && self.outages.set(writer, outage)) {
            return;
        }
        let passed = (self.watermarks.least()).saturating_sub(self.watermarks.clock.grace);
        let open = (self.keys.iter()).filter_map(|(_, entry)| self.next_final(&entry.state));
        // Without a watermark, or beyond the calendar, no start of a window is known.
        let start_after = |time: i64| match time {
            ..0 => i64::MIN,
            _ => self.shape.needless(time).min(time),
        };
        let earliest = open.fold(start_after(passed), |least, pane| least.min(pane.start));
        let given_up = self.outages.sweep(|_, scope| match scope {
            Scope::Key(key) => {
                (self.keys.get(key)).map_or(earliest, |it| earliest.max(start_after(it.state.done)))
            }
            _ => earliest,
        });
        self.watermarks.give_up_outages(given_up, out);
    }
}

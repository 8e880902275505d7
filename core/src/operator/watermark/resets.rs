//! How a producer withdraws what was stated in its name, because a retired node could sign for it.
//!
//! The origins that it keeps are never ended in between, so their keys continue to wait for them.

use super::Watermarks;
use super::writers::{BACKLOG, Writer};
use crate::gap::Gap;
use crate::operator::Out;
use crate::origin::OriginId;
use crate::progress::SKEW_MAX;

impl Watermarks {
    /// See `News::Reset`.
    pub(super) fn reset_producer(&mut self, all: Writer, epoch: u16, out: &mut Out) {
        let ahead = self.now.saturating_add(SKEW_MAX);
        let is_ahead = |gap: &Gap| gap.until > ahead;
        self.end_gaps(all.1, self.now, is_ahead, out);
        let inherited = self.producer_gaps.of(all.1..=all.1).map(|(_, gap)| gap);
        let inherited: Vec<_> = inherited.filter(|gap| is_ahead(gap)).cloned().collect();
        for mut gap in inherited {
            (gap.until, gap.is_filled) = (self.now, self.now < gap.since);
            self.producer_gaps.set(all.1, &gap);
        }
        let numbers: Vec<_> = self.origins_of(all).map(|(number, _)| number).collect();
        // Any epoch will do that is neither 0 nor that of the next `News::Complete`.
        self.set_epochs(&numbers, epoch % u16::MAX + 1);
        let (mut backlogs, mut is_paused) = (Vec::new(), false);
        for writer in self.writers_in(all) {
            if let Some(known) = self.writers.get_mut(&writer) {
                (known.backlog, known.written_before) = (None, None);
                is_paused |= known.is_paused;
            }
            backlogs.extend(self.numbers.get(&(writer.0, writer.1.origin(BACKLOG))));
        }
        self.end(&backlogs);
        if is_paused {
            self.pause(all, false, out);
        }
    }

    /// See `News::Keeps`.
    pub(super) fn keep_origin(&mut self, port: usize, id: OriginId, epoch: u16) {
        let numbers: Vec<_> = if id.name == 0 && self.clock.has_own_time() {
            // See `Origin::retimed`.
            let retimed = self.origins_of((port, id.writer()));
            retimed.map(|(number, _)| number).collect()
        } else {
            Vec::from_iter(self.numbers.get(&(port, id)).copied())
        };
        self.set_epochs(&numbers, epoch);
    }

    pub(super) fn set_epochs(&mut self, numbers: &[u64], epoch: u16) {
        for number in numbers {
            if let Some(known) = self.origins.get_mut(number) {
                known.epoch = epoch;
            }
        }
    }
}

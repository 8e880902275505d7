//! Adds a run of items to windows on event time.

use super::{Shape, Windowed, without_pause};
use crate::chunk::{Chunk, Steps, first_from};
use crate::operator::producers::party_of;
use crate::operator::watermark::{Arrival, UNKNOWN};
use crate::operator::window::frame::Frame;
use crate::operator::window::slice::Slice;
use crate::operator::window::summary::Summary;
use crate::operator::{Emitted, Out, Ran};
use crate::origin::Origin;
use crate::rows::Times;
use crate::value::Value;

/// Minimum number of sorted rows to add at once. Fewer rows are added one by one.
const ROWS_MIN: usize = 16;

/// Return how many of the first rows are sorted by time.
fn in_order(chunk: &Chunk) -> usize {
    let Times::Each(times) = &chunk.times else {
        return chunk.len();
    };
    let back = times.windows(2).position(|two| two[1] < two[0]);
    back.map_or(chunk.len(), |at| at + 1)
}

impl<S: Shape> Windowed<S> {
    /// Add the rows of a run that are sorted and in time. The others are returned, to be added one by one.
    pub(super) fn take_rows(&mut self, port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        let (first, rows) = (chunk.item_with(0, Value::None), in_order(&chunk));
        let (clock, now) = (&self.watermarks.clock, first.ingest);
        let is_plain = port == 0
            && !self.memory.has_empty
            && chunk.keys.is_none()
            && self.cuts.get(&None).is_none_or(|cut| *cut < first.time)
            && clock.is_plain()
            && clock.grace == 0;
        let held = rows * usize::from(self.content.keeps_all());
        // For few rows this is not faster.
        let is_worth = rows == chunk.len() || rows >= ROWS_MIN;
        if !(is_plain && is_worth && self.shape.frame().is_some_and(Frame::is_gapless))
            || self.items.total() + held > self.items_max
            || self.watermarks.is_set_back(now, out)
            || !(self.watermarks).is_steady(&first, chunk.times.get(rows - 1), out)
        {
            return Ran::Alone(chunk.len(), chunk);
        }
        let known = self.keys.get(&None).filter(|known| known.mark == 0);
        let Some(open) = known.map(|known| &known.state) else {
            return Ran::Alone(1, chunk);
        };
        let (number, passed) = (open.number, open.done.max(open.provisional.shown));
        let arrival = self.watermarks.arrive(0, &None, &first, first.time, out);
        let in_time = |arrival: &Arrival| first.time > self.closed_by(arrival).max(passed);
        let (Some(arrival), Some(numbers)) =
            (arrival.filter(in_time), self.content.numbers(&chunk))
        else {
            return Ran::Alone(chunk.len(), chunk);
        };
        let rest = (rows < chunk.len()).then(|| chunk.split_off(rows));
        self.state.offset = out.storage_offset();
        let (opened, mut row) = (self.opened_by(&first, out), 0);
        chunk.common.origin = Origin::LOCAL;
        while let Some(frame) = self.shape.frame().filter(|_| row < rows) {
            let place = (number, frame.slice(chunk.times.get(row)));
            let next = first_from(&chunk.times, rows, place.1.saturating_add(1)).max(row + 1);
            self.state.added += i64::from((next - row) as u32);
            chunk.common.ingest = self.state.added;
            if self.slices.get(&place).is_none() {
                self.slices.insert(place, Slice::new(opened));
            }
            if let Some(slice) = self.slices.get_mut(&place) {
                slice.change_summary(|known| {
                    Some(Summary::add_rows(
                        known,
                        &self.content,
                        &chunk,
                        &numbers,
                        row..next,
                    ))
                });
            }
            if self.update_every.is_some() {
                self.note_change(&None, place.1, now);
            }
            row = next;
        }
        self.keys.touch_known(&None);
        self.items.add(party_of(&first.id), held);
        self.schedule(&None);
        let results = self.advance_over(&arrival, &chunk.times, rows, &chunk.steps(), now, out);
        Ran::Items(results, rest)
    }

    /// Advance the origin over the added rows. Returns what is emitted, each with the row that caused it.
    fn advance_over(
        &mut self,
        arrival: &Arrival,
        times: &Times,
        len: usize,
        steps: &Steps,
        now: i64,
        out: &mut Out,
    ) -> Vec<(u32, Emitted)> {
        let (mut results, mut row) = (Vec::new(), 0);
        while row < len {
            let next = match arrival.own_watermark {
                UNKNOWN if row == 0 => i64::MIN,
                _ => self.watermarks.next_step(arrival),
            };
            let until = first_from(times, len, next).clamp(row, len - 1);
            self.watermarks.advance_to(arrival, times.get(until), out);
            // Only the windows of one key end here.
            without_pause(out, |out| self.sweep(now, out));
            results.extend(out.emitted().map(|emitted| (steps.at(until), emitted)));
            row = until + 1;
        }
        results
    }
}

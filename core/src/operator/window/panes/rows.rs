//! Adds a run of items to windows on event time.

use super::{Panes, Windowed};
use crate::event::EventId;
use crate::operator::chunk::{Chunk, Ran, Steps, Times, first_from};
use crate::operator::producers::party_of;
use crate::operator::watermark::Arrival;
use crate::operator::{Item, Out};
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

impl<P: Panes> Windowed<P> {
    /// Add the rows of a run that are sorted and in time. The others are returned, to be added one by one.
    pub(super) fn take_rows(&mut self, port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        let first = chunk.item_with(0, Value::None);
        let whole = port == 0 && chunk.keys.is_none() && self.clock.is_plain();
        let Some(insert) = P::rows(&self.shape).filter(|_| whole) else {
            return Ran::Alone(chunk.len(), chunk);
        };
        let (now, wall) = (first.ingest, out.wall(first.ingest));
        if self.state.watermark.is_set_back(&self.clock, now, wall) {
            return Ran::Alone(chunk.len(), chunk);
        }
        let known = self.keys.get(&None).is_some_and(|known| known.mark == 0);
        let source = self.clock.source_of(first.id).unwrap_or(first.id);
        let watermark = &self.state.watermark;
        if !known || !(self.clock.watermark || watermark.is_steady(&self.clock, &source, now)) {
            return Ran::Alone(1, chunk);
        }
        let rows = self.in_time(&chunk, &source, now);
        let arrival = Arrival::of_item(&self.clock, 0, &first, first.time, out);
        let last = arrival.at(chunk.times.get(rows.saturating_sub(1)));
        if watermark.may_limit(&self.clock, &arrival) || watermark.may_limit(&self.clock, &last) {
            return Ran::Alone(chunk.len(), chunk);
        }
        let held = rows * usize::from(self.content.keeps_all());
        // For few rows this is not faster.
        if self.items.total() + held > self.items_max || (rows < chunk.len() && rows < ROWS_MIN) {
            return Ran::Alone(chunk.len(), chunk);
        }
        let Some(numbers) = self.content.numbers(&chunk) else {
            return Ran::Alone(chunk.len(), chunk);
        };
        let rest = (rows < chunk.len()).then(|| chunk.split_off(rows));
        let run = Run {
            source,
            len: chunk.len(),
            times: chunk.times.clone(),
            arrival,
            steps: chunk.steps(),
        };
        let panes = &mut self.keys.touch(&None).state.panes;
        insert(panes, &self.shape, &self.content, &chunk, &numbers);
        self.items.add(party_of(&first.id), held);
        self.schedule(None);
        Ran::Items(self.advance_over(&run, out), rest)
    }

    /// Return how many of the first rows are in time, even if the rows before them advance the watermark.
    fn in_time(&self, chunk: &Chunk, source: &EventId, now: i64) -> usize {
        let (watermark, time) = (&self.state.watermark, chunk.times.get(0));
        // The source itself may have been further ahead while another one held the watermark back.
        let late = watermark.at().is_some_and(|at| time <= at)
            || watermark.reached_at(&self.clock, 0, source, now, time) == Some(i64::MIN);
        if late { 0 } else { in_order(chunk) }
    }

    /// Advance the watermark over the added rows. Returns results, each with the row that caused it and its output.
    fn advance_over(&mut self, run: &Run, out: &mut Out) -> Vec<(u32, usize, Item)> {
        let (mut results, mut row) = (Vec::new(), 0);
        while row < run.len && !self.clock.watermark {
            let due = self.due.first().map(|(due, _)| *due);
            let (due, now) = (due.into_iter().chain(self.passes_at).min(), run.arrival.now);
            let watermark = &mut self.state.watermark;
            let at =
                due.and_then(|due| watermark.reached_at(&self.clock, 0, &run.source, now, due));
            let reached = at.map_or(run.len, |at| first_from(&run.times, run.len, at));
            let until = reached.clamp(row, run.len - 1);
            let time = run.times.get(until);
            if watermark.advance(&self.clock, &run.arrival.at(time), out) {
                self.sweep(now, out);
                let made = out.items.drain(..);
                results.extend(made.map(|(side, item)| (run.steps.at(until), side, item)));
            }
            row = until + 1;
        }
        results
    }
}

/// What the watermark needs to know about the rows.
struct Run {
    source: EventId,
    len: usize,
    times: Times,
    arrival: Arrival,
    steps: Steps,
}

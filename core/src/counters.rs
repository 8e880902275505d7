//! The counters of one edge: `offered = delivered + dropped(reason) + pending`.

use crate::event::Tag;
use crate::registry::{DROP_REASONS, DropReason};

/// The counters of one edge, for one producer's incarnation or in total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Events that were due for delivery since the reader attached.
    pub offered: u64,
    /// Events passed to the reader.
    pub delivered: u64,
    /// Events that wait in the queue.
    pub pending: u64,
    /// Events that were not delivered, by reason.
    pub dropped: [u64; DROP_REASONS.len()],
    /// Repeated deliveries of events. They are not part of the equation.
    pub replayed: u64,
}

impl Counters {
    /// Count pending events as dropped.
    pub fn drop_pending(&mut self, reason: DropReason, count: u64) {
        self.pending -= count;
        self.dropped[reason as usize] += count;
    }
}

/// The counters of one edge, by (producer, incarnation).
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    rows: Vec<((Tag, Tag), Counters)>,
}

/// Beyond so many rows, an old one without pending events is added to the first, so totals stay correct.
pub const LEDGER_ROWS_MAX: usize = 256;

impl Ledger {
    /// Return the counters of one producer's incarnation.
    #[inline]
    pub fn row(&mut self, producer: Tag, incarnation: Tag) -> &mut Counters {
        let key = (producer, incarnation);
        // The newest row is the last. With a single producer, this search takes one step.
        let found = self.rows.iter().rposition(|row| row.0 == key);
        let index = found.unwrap_or_else(|| self.add_row(key));
        &mut self.rows[index].1
    }

    #[cold]
    fn add_row(&mut self, key: (Tag, Tag)) -> usize {
        if self.rows.len() >= LEDGER_ROWS_MAX
            && let Some(at) = self.rows[1..].iter().position(|row| row.1.pending == 0)
        {
            let settled = self.rows.remove(at + 1).1;
            add(&mut self.rows[0].1, &settled);
        }
        // Most edges never have a second row.
        self.rows.reserve_exact(1);
        self.rows.push((key, Counters::default()));
        self.rows.len() - 1
    }

    /// The pending events of all rows.
    #[inline]
    pub fn pending(&self) -> u64 {
        self.rows.iter().map(|(_, row)| row.pending).sum()
    }

    /// Count all pending events as dropped.
    pub fn close(&mut self, reason: DropReason) {
        for (_, row) in &mut self.rows {
            row.drop_pending(reason, row.pending);
        }
    }

    /// The sum of all rows.
    pub fn total(&self) -> Counters {
        let mut sum = Counters::default();
        for (_, row) in &self.rows {
            add(&mut sum, row);
        }
        sum
    }
}

fn add(into: &mut Counters, from: &Counters) {
    into.offered += from.offered;
    into.delivered += from.delivered;
    into.pending += from.pending;
    into.replayed += from.replayed;
    for (a, b) in into.dropped.iter_mut().zip(from.dropped) {
        *a += b;
    }
}

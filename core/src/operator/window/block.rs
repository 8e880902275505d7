//! Items of a window as columns. Items that arrived as a run stay together while the window holds them.
//!
//! The rows of a block are sorted by (time, order), like the map of single items beside it. A window takes a range of
//! rows from each block. As long as the ranges do not overlap, no item objects are created.

use super::Kept;
use crate::event::EventId;
use crate::expr::Fault;
use crate::number::Number;
use crate::operator::chunk::{Chunk, Column, Times};
use crate::operator::{Aggregate, Item, Trail};
use crate::value::Value;

/// The rows of a run, with the values that the window needs.
#[derive(Clone, Debug)]
pub(super) struct Block {
    chunk: Chunk,
    /// The order of the first row.
    order: u64,
    /// Rows before this one are removed.
    from: usize,
}

/// A range of rows of a block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part<'a> {
    block: &'a Block,
    from: usize,
    to: usize,
}

/// Return the first row whose time is after `time`.
pub(super) fn above(times: &Times, len: usize, time: i64) -> usize {
    match times {
        Times::Same(same) if *same > time => 0,
        Times::Same(_) => len,
        Times::Each(times) => times.partition_point(|one| *one <= time),
    }
}

impl Block {
    pub(super) fn new(chunk: Chunk, order: u64) -> Self {
        let from = 0;
        Self { chunk, order, from }
    }

    /// The number of rows.
    pub(super) fn len(&self) -> usize {
        self.chunk.len() - self.from
    }

    /// Return the rows after `from` and up to `to`, ns.
    pub(super) fn part(&self, from: i64, to: i64) -> Part<'_> {
        let (times, len) = (&self.chunk.times, self.chunk.len());
        Part {
            block: self,
            from: above(times, len, from).max(self.from),
            to: above(times, len, to).max(self.from),
        }
    }

    /// Remove the rows up to `time`. Returns how many.
    pub(super) fn forget(&mut self, time: i64) -> usize {
        let before = self.from;
        self.from = above(&self.chunk.times, self.chunk.len(), time).max(before);
        self.from - before
    }

    /// Iterate over all rows as single items.
    pub(super) fn kept(&self) -> impl Iterator<Item = Kept> + '_ {
        let all = Part {
            block: self,
            from: self.from,
            to: self.chunk.len(),
        };
        all.kept()
    }
}

impl<'a> Part<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// Return (time, order) of the first and the last row.
    pub(super) fn span(&self) -> [(i64, u64); 2] {
        [self.from, self.to - 1].map(|row| {
            let order = self.block.order + row as u64;
            (self.block.chunk.times.get(row), order)
        })
    }

    pub(super) fn kept(self) -> impl Iterator<Item = Kept> + 'a {
        (self.from..self.to).map(move |row| Kept {
            time: self.block.chunk.times.get(row),
            order: self.block.order + row as u64,
            item: self.block.chunk.item(row),
        })
    }

    fn numbers(&self) -> impl Iterator<Item = Number> + 'a {
        let (floats, ints) = match &self.block.chunk.values {
            Column::Floats(floats) => (&floats[self.from..self.to], &[][..]),
            Column::Ints(ints) => (&[][..], &ints[self.from..self.to]),
            _ => (&[][..], &[][..]),
        };
        let floats = floats.iter().copied().map(Number::Float);
        floats.chain(ints.iter().copied().map(Number::Int))
    }
}

/// Compute the result over parts, which must be in order. Returns None if the parts overlap, or if the rows are not
/// consecutive events of one route without taints.
pub(super) fn result(aggregate: &Aggregate, parts: &[Part<'_>]) -> Option<Result<Item, Fault>> {
    let ordered = parts
        .windows(2)
        .all(|two| two[0].span()[1] < two[1].span()[0]);
    let mut next: Option<EventId> = None;
    for part in parts {
        let first = part.block.chunk.plain()?;
        let seq = first.seq + part.from as u64;
        let follows = next.is_none_or(|next| EventId { seq, ..first } == next);
        if !follows || !ordered {
            return None;
        }
        let seq = first.seq + part.to as u64;
        next = Some(EventId { seq, ..first });
    }
    let (first, last) = (parts.first()?, parts.last()?);
    let oldest = first.block.chunk.item_with(first.from, Value::None);
    let mut item = last.block.chunk.item_with(last.to - 1, Value::None);
    if oldest.id == item.id {
        let mut trail = Trail::default();
        trail.push(&oldest);
        trail.stamp(&mut item);
    } else {
        // Each event of a run has its own trace.
        Trail::stamp_span(&oldest, &mut item);
    }
    let value = aggregate.over(parts.iter().flat_map(Part::numbers));
    Some(value.map(|value| item.with(value)))
}

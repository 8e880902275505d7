//! Tells the first stage on event time how far the sources have come, although stages before it drop their items.
//!
//! Without this, a window behind a filter would stay open until the next item that passes.

use super::watermark::Beat;
use super::{Batch, Chunk, Item, PROGRESS, Record};
use crate::event::{EventId, Tag};
use crate::value::Value;

/// A chunk with more marks than one in so many rows is processed as single items.
const ROWS_FOR_MARK: usize = 16;

/// A watermark, or the progress of a source, on its way to a stage.
#[derive(Debug)]
pub struct Mark {
    pub(crate) stage: usize,
    pub(crate) port: usize,
    /// The index of the value in the run that caused it.
    pub(crate) row: u32,
    pub(crate) item: Item,
}

/// Return the item that tells a stage, on its port `PROGRESS`, that a source of `port` has reached `time`.
pub(crate) fn progress(port: usize, id: EventId, time: i64, now: i64) -> Item {
    Item::from(Record {
        id,
        time,
        ingest: now,
        logical: port as u64,
        ..Record::default()
    })
}

/// Return the `progress` that an item of the first port stands for.
fn progress_of(item: &Item) -> Item {
    let mut mark = progress(0, item.id, item.time, item.ingest);
    mark.lineage.causality = item.lineage.causality;
    mark
}

/// Watches the items that enter a node.
pub(crate) struct ProgressTracker {
    /// The stage that it tells.
    pub(crate) stage: usize,
    beat: Beat,
    /// The producer and the route of the last mark, and the first and the last time that need no further one.
    told: Option<((Tag, Tag), i64, i64)>,
}

impl ProgressTracker {
    pub(crate) fn new(stage: usize, beat: Beat) -> Self {
        let told = None;
        Self { stage, beat, told }
    }

    /// Tell the stage again, because it has been rolled back.
    pub(crate) fn forget(&mut self) {
        self.told = None;
    }

    #[inline]
    fn is_news(&mut self, id: &EventId, time: i64) -> bool {
        let source = (id.producer, id.route);
        let is_known = |(of, first, last)| of == source && first <= time && time <= last;
        if self.told.is_some_and(is_known) {
            return false;
        }
        let (first, last) = self.beat.around(time);
        self.told = Some((source, first, last));
        true
    }

    /// Return the mark that must follow an item, if one must.
    #[inline]
    pub(crate) fn mark_of(&mut self, item: &Item) -> Option<Item> {
        self.is_news(&item.id, item.time).then(|| progress_of(item))
    }

    /// Put marks between the items of a run.
    pub(crate) fn marked(&mut self, batches: Vec<Batch>) -> Vec<Batch> {
        let mut marked = Vec::with_capacity(batches.len());
        for batch in batches {
            match batch {
                Batch::Chunk(chunk) => self.mark_chunk(chunk, &mut marked),
                other => self.mark_items(other.into_items(), &mut marked),
            }
        }
        marked
    }

    fn batch(&self, row: u32, item: Item) -> Batch {
        Batch::Mark(Mark {
            stage: self.stage,
            port: PROGRESS,
            row,
            item,
        })
    }

    fn mark_items(&mut self, items: Vec<(u32, Item)>, marked: &mut Vec<Batch>) {
        let mut before = Vec::new();
        for (row, item) in items {
            let mark = self.mark_of(&item);
            before.push((row, item));
            if let Some(mark) = mark {
                marked.push(Batch::Items(std::mem::take(&mut before)));
                marked.push(self.batch(row, mark));
            }
        }
        marked.push(Batch::Items(before));
    }

    fn mark_chunk(&mut self, mut chunk: Chunk, marked: &mut Vec<Batch>) {
        let (told, first) = (self.told, chunk.ids.at(0));
        let rows = (0..chunk.len()).filter(|row| self.is_news(&first, chunk.times.get(*row)));
        let rows: Vec<_> = rows.collect();
        if rows.len() > 1 + chunk.len() / ROWS_FOR_MARK {
            self.told = told;
            return self.mark_items(chunk.items(), marked);
        }
        let begin = marked.len();
        for row in rows.into_iter().rev() {
            if row + 1 < chunk.len() {
                marked.push(Batch::Chunk(chunk.split_off(row + 1)));
            }
            let mark = progress_of(&chunk.item_with(row, Value::None));
            marked.push(self.batch(chunk.row(row), mark));
        }
        marked.push(Batch::Chunk(chunk));
        marked[begin..].reverse();
    }
}

//! Tells the stages on event time how far the origins have come, although stages before them drop their items.
//!
//! Without this, a window behind a filter would stay open until the next item that passes.

use super::watermark::Beat;
use crate::chunk::{Batch, Chunk, Mark};
use crate::item::Record;
use crate::origin::{AHEAD, BOUNDED, EXPLICIT, NONE, Origin, OriginId};
use crate::progress::Progress;

/// A chunk with more marks than one in so many rows is processed as single items.
const ROWS_FOR_MARK: usize = 16;

/// Watches the items that enter a stage.
pub(crate) struct ProgressTracker {
    beat: Beat,
    /// The origin of the last mark, and the first and the last time that need no further one.
    told: Option<(OriginId, i64, i64)>,
}

impl ProgressTracker {
    pub(crate) fn new(beat: Beat) -> Self {
        Self { beat, told: None }
    }

    /// Tell the stages again, because they have been rolled back.
    pub(crate) fn forget(&mut self) {
        self.told = None;
    }

    #[inline]
    fn is_news(&mut self, origin: &Origin, time: i64) -> bool {
        // The progress of an explicit origin passes by itself.
        if origin.has(NONE) || (origin.has(EXPLICIT) && origin.epoch == 0) {
            return false;
        }
        let time = if origin.has(EXPLICIT | AHEAD | BOUNDED) {
            i64::MIN
        } else {
            time
        };
        let is_known = |(of, first, next)| of == origin.counted() && first <= time && time < next;
        if self.told.is_some_and(is_known) {
            return false;
        }
        self.told = Some((
            origin.counted(),
            self.beat.floor(time),
            self.beat.after(time),
        ));
        true
    }

    /// Return the progress that must follow an item, if any must.
    #[inline]
    pub(crate) fn progress_of(&mut self, item: &Record) -> Option<Progress> {
        let is_news = !item.is_provisional && self.is_news(&item.origin, item.time);
        is_news.then(|| Progress::reached(&item.origin, item.time))
    }

    /// Put marks between the items of a run.
    pub(crate) fn marked(&mut self, batches: Vec<Batch>) -> Vec<Batch> {
        let mut marked = Vec::with_capacity(batches.len());
        for batch in batches {
            match batch {
                Batch::Chunk(chunk) => self.mark_chunk(chunk, &mut marked),
                Batch::Items(items) => self.mark_items(items, &mut marked),
                Batch::Mark(_) => marked.push(batch),
            }
        }
        marked
    }

    fn mark_items(&mut self, items: Vec<(u32, super::Item)>, marked: &mut Vec<Batch>) {
        let mut before = Vec::new();
        for (row, item) in items {
            let progress = self.progress_of(&item);
            before.push((row, item));
            if let Some(progress) = progress {
                marked.push(Batch::Items(std::mem::take(&mut before)));
                marked.push(Batch::Mark(Mark { row, progress }));
            }
        }
        marked.push(Batch::Items(before));
    }

    fn mark_chunk(&mut self, mut chunk: Chunk, marked: &mut Vec<Batch>) {
        let (told, origin) = (self.told, chunk.common.origin.clone());
        let rows = (0..chunk.len()).filter(|row| self.is_news(&origin, chunk.times.get(*row)));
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
            marked.push(Batch::Mark(Mark {
                row: chunk.row(row),
                progress: Progress::reached(&origin, chunk.times.get(row)),
            }));
        }
        marked.push(Batch::Chunk(chunk));
        marked[begin..].reverse();
    }
}

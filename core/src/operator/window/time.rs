//! `window_time`: the windows of one partition key that have fixed starts and ends.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Kept;
use super::block::{Block, above};
use super::frame::Frame;
use super::panes::{InsertRows, Pane, Panes, Place, Void};
use crate::operator::chunk::Chunk;

/// Items by time and order, and the ends of their windows.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "Saved", into = "Saved")]
pub(super) struct Windows {
    kept: BTreeMap<(i64, u64), Kept>,
    /// Items that arrived as runs.
    blocks: Vec<Block>,
    /// Ends of windows that have new items.
    open: BTreeSet<i64>,
    /// Revisions of windows that have fired and can be corrected.
    fired: BTreeMap<i64, u64>,
}

/// A checkpoint. Items that arrived as runs are stored as single items.
#[derive(Serialize, Deserialize)]
struct Saved {
    kept: BTreeMap<(i64, u64), Kept>,
    open: BTreeSet<i64>,
    fired: BTreeMap<i64, u64>,
}

impl From<Saved> for Windows {
    fn from(saved: Saved) -> Self {
        let Saved { kept, open, fired } = saved;
        let blocks = Vec::new();
        Self {
            kept,
            blocks,
            open,
            fired,
        }
    }
}

impl From<Windows> for Saved {
    fn from(windows: Windows) -> Self {
        let Windows {
            mut kept,
            blocks,
            open,
            fired,
        } = windows;
        let rows = blocks.iter().flat_map(Block::kept);
        kept.extend(rows.map(|row| ((row.time, row.order), row)));
        Self { kept, open, fired }
    }
}

impl Windows {
    fn insert_rows(&mut self, frame: &Frame, rows: Chunk, order: u64) {
        // The rows are sorted, so only the last one of each stretch can open a window.
        let mut left = rows.len();
        while let Some(last) = left.checked_sub(1) {
            let time = rows.times.get(last);
            self.open.extend(frame.ends(time));
            left = above(&rows.times, last, frame.stretch(time)).min(last);
        }
        self.blocks.push(Block::new(rows, order));
    }
}

impl Panes for Windows {
    type Shape = Frame;

    fn place(&self, frame: &Frame, time: i64, closed: Option<i64>) -> Place {
        match frame.ends(time).last() {
            None => Place::Nowhere,
            Some(last) if closed.is_some_and(|closed| last <= closed) => Place::Late,
            Some(_) => Place::Window,
        }
    }

    fn insert(&mut self, frame: &Frame, kept: Kept, closed: Option<i64>) -> Vec<Void> {
        let ends = frame.ends(kept.time);
        let still = |end: &i64| closed.is_none_or(|closed| *end > closed);
        self.open.extend(ends.filter(still));
        self.kept.insert((kept.time, kept.order), kept);
        Vec::new()
    }

    fn next(&self, _: &Frame, grace: i64) -> Option<i64> {
        let fires = self.open.first().copied();
        let closes = self.fired.first_key_value();
        let closes = closes.map(|(end, _)| end.saturating_add(grace));
        fires.into_iter().chain(closes).min()
    }

    fn fire(&mut self, frame: &Frame, until: i64) -> Option<Pane<'_>> {
        let end = self.open.first().copied().filter(|end| *end <= until)?;
        self.open.remove(&end);
        let revision = self.fired.get(&end).map_or(0, |revision| revision + 1);
        self.fired.insert(end, revision);
        let begin = frame.begin(end);
        let kept = self
            .kept
            .range((begin.saturating_add(1), 0)..=(end, u64::MAX));
        let rows = self.blocks.iter().map(|block| block.part(begin, end));
        Some(Pane {
            end,
            revision,
            kept: kept.map(|(_, kept)| kept).collect(),
            rows: rows.filter(|part| !part.is_empty()).collect(),
        })
    }

    fn forget(&mut self, frame: &Frame, closed: i64) -> usize {
        while let Some(first) = self.fired.first_entry().filter(|end| *end.key() <= closed) {
            first.remove();
        }
        let fired = self.fired.first_key_value().map(|(end, _)| end);
        let first = self.open.first().into_iter().chain(fired).min();
        let Some(begin) = first.map(|end| frame.begin(*end)) else {
            let gone = self.items();
            self.kept.clear();
            self.blocks.clear();
            return gone;
        };
        let mut gone = self
            .blocks
            .iter_mut()
            .map(|block| block.forget(begin))
            .sum();
        self.blocks.retain(|block| block.len() > 0);
        while let Some(oldest) = self.kept.first_entry().filter(|item| item.key().0 <= begin) {
            oldest.remove();
            gone += 1;
        }
        gone
    }

    fn items(&self) -> usize {
        self.kept.len() + self.blocks.iter().map(Block::len).sum::<usize>()
    }

    fn rows(frame: &Frame) -> Option<InsertRows<Self>> {
        frame.is_gapless().then_some(Self::insert_rows)
    }
}

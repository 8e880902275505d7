//! `window_time`: the windows of one partition key that have fixed starts and ends.
//!
//! Time is cut into **slices** wherever a window starts or ends. An item is in one slice, however many windows overlap.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Bound::{Excluded, Included};

use serde::{Deserialize, Serialize};

use super::content::Content;
use super::frame::Frame;
use super::panes::{InsertRows, Pane, Panes, Place, Void};
use super::summary::Summary;
use crate::operator::Item;
use crate::operator::chunk::{Chunk, first_from};
use crate::operator::fold::Numbers;
use crate::operator::producers::Usage;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Windows {
    /// By the last time of each.
    slices: BTreeMap<i64, Summary>,
    /// Ends of windows that have new items.
    open: BTreeSet<i64>,
    /// Revisions of windows that have fired and can be corrected.
    fired: BTreeMap<i64, u64>,
}

impl Windows {
    fn insert_rows(
        &mut self,
        frame: &Frame,
        content: &Content,
        chunk: &Chunk,
        numbers: &[Numbers],
    ) {
        let mut row = 0;
        while row < chunk.len() {
            let time = chunk.times.get(row);
            let slice = frame.slice(time);
            let next = first_from(&chunk.times, chunk.len(), slice.saturating_add(1)).max(row + 1);
            self.open.extend(frame.ends(time));
            let known = self.slices.remove(&slice);
            let summary = Summary::add_rows(known, content, chunk, numbers, row..next);
            self.slices.insert(slice, summary);
            row = next;
        }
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

    fn insert(
        &mut self,
        frame: &Frame,
        content: &Content,
        item: Item,
        closed: Option<i64>,
    ) -> Vec<Void> {
        let still = |end: &i64| closed.is_none_or(|closed| *end > closed);
        self.open.extend(frame.ends(item.time).filter(still));
        match self.slices.entry(frame.slice(item.time)) {
            btree_map::Entry::Occupied(slice) => slice.into_mut().add(content, item),
            btree_map::Entry::Vacant(slice) => drop(slice.insert(Summary::of(content, item))),
        }
        Vec::new()
    }

    fn next(&self, _: &Frame, grace: i64) -> Option<i64> {
        let fires = self.open.first().copied();
        let closes = self.fired.first_key_value();
        let closes = closes.map(|(end, _)| end.saturating_add(grace));
        fires.into_iter().chain(closes).min()
    }

    fn fire(&mut self, frame: &Frame, content: &Content, until: i64) -> Option<Pane> {
        let end = self.open.first().copied().filter(|end| *end <= until)?;
        self.open.remove(&end);
        let revision = self.fired.get(&end).map_or(0, |revision| revision + 1);
        self.fired.insert(end, revision);
        let begin = frame.begin(end);
        let mut slices = self.slices.range((Excluded(begin), Included(end)));
        let mut summary = slices.next()?.1.clone();
        slices.for_each(|(_, later)| summary.join(content, later));
        Some(Pane {
            start: begin.saturating_add(1),
            end,
            revision,
            summary,
        })
    }

    fn forget(&mut self, frame: &Frame, closed: i64) -> Usage {
        while let Some(first) = self.fired.first_entry().filter(|end| *end.key() <= closed) {
            first.remove();
        }
        let fired = self.fired.first_key_value().map(|(end, _)| end);
        let first = self.open.first().into_iter().chain(fired).min();
        let begin = first.map_or(i64::MAX, |end| frame.begin(*end));
        let mut gone = Usage::default();
        while let Some(oldest) = self.slices.first_entry().filter(|at| *at.key() <= begin) {
            gone += &oldest.remove().held;
        }
        gone
    }

    fn items(&self) -> Usage {
        self.slices.values().map(|slice| &slice.held).sum()
    }

    fn rows(frame: &Frame) -> Option<InsertRows<Self>> {
        frame.is_gapless().then_some(Self::insert_rows)
    }
}

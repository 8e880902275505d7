//! What a window on event time keeps of some items of one key: running results, and the lineage of all of them.
//!
//! Parents are exact while they fit into `PARENT_RANGES_MAX` ranges. Beyond that they become one range for each source,
//! from its first event to its last, and the result is tainted `LINEAGE_TRUNCATED`.
//!
//! A result continues the trace of the item that arrived last. Inside a window, the `ingest` of an item is its number
//! in the order of arrival, because the items of one step have the same steady time.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::content::{Before, Content, Partials};
use crate::chunk::Parents;
use crate::event::{EventId, PARENT_RANGES_MAX, ParentRange, add_spaced_range};
use crate::expr::Fault;
use crate::operator::fold::Numbers;
use crate::operator::producers::{Usage, party_of};
use crate::operator::{Chunk, Item};
use crate::outage::Outage;
use crate::registry::LINEAGE_TRUNCATED;
use crate::value::Value;

/// The causes of at least one item.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Causes {
    /// The latest item in event time, without a value, and with the parents, taints and labels of all. Its id,
    /// `ingest` and trace are those of the item that arrived last.
    latest: Item,
    /// Whether the parents are one range for each source.
    is_wide: bool,
}

impl Causes {
    fn of(mut item: Item) -> Self {
        if item.lineage.parents.is_empty() {
            item.lineage.parents = vec![item.id.range()];
        }
        Self {
            latest: item.made(),
            is_wide: false,
        }
    }

    fn widen(&mut self) {
        self.is_wide = true;
        self.latest.mark(LINEAGE_TRUNCATED);
        for range in std::mem::take(&mut self.latest.lineage.parents) {
            self.add_parents(range);
        }
    }

    fn add_parents(&mut self, new: ParentRange) {
        if !self.is_wide {
            if add_spaced_range(&mut self.latest.lineage.parents, new) {
                return;
            }
            self.widen();
        }
        let parents = &mut self.latest.lineage.parents;
        if let Some(range) = parents.iter_mut().find(|at| at.has_source_of(&new)) {
            range.first = range.first.min(new.first);
            range.last = range.last.max(new.last);
        } else if parents.len() < PARENT_RANGES_MAX {
            parents.push(ParentRange { step: 1, ..new });
        }
    }

    /// Add an item without a value, whose time is its event time.
    fn add(&mut self, mut item: Item) {
        if item.lineage.parents.is_empty() {
            self.add_parents(item.id.range());
        }
        for range in &item.lineage.parents {
            self.add_parents(*range);
        }
        self.latest.inherit(&item);
        let all = &mut *self.latest;
        if item.ingest >= all.ingest {
            all.id = item.id;
            all.ingest = item.ingest;
            all.lineage.continue_trace(&item.lineage);
        }
        if item.time >= all.time {
            item.id = all.id;
            item.ingest = all.ingest;
            item.lineage = std::mem::take(&mut all.lineage);
            item.labels = std::mem::take(&mut all.labels);
            item.taints = all.taints;
            self.latest = item.made();
        }
    }
}

/// At least one item, summed up.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Summary {
    causes: Causes,
    partials: Partials,
    /// How many items it holds one by one.
    pub(super) held: Usage,
}

impl Summary {
    /// Sum up an item. Its time is its event time, and its value is the input of the content.
    pub(super) fn of(content: &Content, mut item: Item) -> Self {
        let mut partials = content.begin();
        let input = std::mem::take(&mut item.value);
        content.push(&mut partials, item.time, &input);
        Self {
            held: Usage::of(party_of(&item.id), content.keeps_all().into()),
            causes: Causes::of(item),
            partials,
        }
    }

    /// Sum up no items. The result is like `blank`.
    pub(super) fn empty(content: &Content, blank: Item) -> Self {
        Self {
            causes: Causes::of(blank),
            partials: content.begin(),
            held: Usage::default(),
        }
    }

    /// Its latest item, with the lineage, taints and labels of all.
    pub(super) fn latest(&self) -> &Item {
        &self.causes.latest
    }

    /// Whether it has only running numbers and lineage. The saved form of a value depends on the routes of its graph.
    pub(super) fn has_no_values(&self) -> bool {
        self.held.total() == 0 && self.partials.are_numbers() && !self.causes.latest.is_muted
    }

    /// See `Content::carry`.
    pub(super) fn carry(&self, content: &Content, before: &mut Before) {
        content.carry(&self.partials, before);
    }

    /// The id of the item that arrived last.
    pub(super) fn source(&self) -> EventId {
        self.causes.latest.id
    }

    /// Add such an item.
    pub(super) fn add(&mut self, content: &Content, mut item: Item) {
        let input = std::mem::take(&mut item.value);
        content.push(&mut self.partials, item.time, &input);
        self.held
            .add(party_of(&item.id), content.keeps_all().into());
        self.causes.add(item);
    }

    /// Add rows of a chunk that are sorted by time, like `add`. There must be at least one.
    pub(super) fn add_rows(
        summary: Option<Self>,
        content: &Content,
        chunk: &Chunk,
        numbers: &[Numbers],
        rows: Range<usize>,
    ) -> Self {
        let first = chunk.item_with(rows.start, Value::None);
        let mut summary = match summary {
            Some(mut summary) => {
                summary.causes.add(first);
                summary
            }
            None => Self {
                causes: Causes::of(first),
                partials: content.begin(),
                held: Usage::default(),
            },
        };
        content.push_rows(&mut summary.partials, chunk, numbers, &rows);
        let held = rows.len() * usize::from(content.keeps_all());
        summary.held.add(party_of(&chunk.ids.at(0)), held);
        let (causes, last) = (&mut summary.causes, rows.end - 1);
        // The rows between the first and the last add only their parents: all rows have the same taints.
        let between = rows.start + 1..last;
        if chunk.plain().is_some() && !between.is_empty() {
            causes.add_parents(ParentRange {
                last: chunk.ids.at(last - 1).seq,
                ..chunk.ids.at(between.start).range()
            });
        } else if let Parents::Own = chunk.parents {
            between.for_each(|row| causes.add_parents(chunk.source(row).range()));
        } else {
            let ranges = between.flat_map(|row| chunk.ranges(row));
            ranges.for_each(|range| causes.add_parents(range));
        }
        if last > rows.start {
            causes.add(chunk.item_with(last, Value::None));
        }
        summary
    }

    /// Add the summary of later items.
    pub(super) fn join(&mut self, content: &Content, later: &Self) {
        if later.causes.is_wide && !self.causes.is_wide {
            self.causes.widen();
        }
        self.causes.add(later.causes.latest.clone());
        content.join(&mut self.partials, &later.partials);
        self.held += &later.held;
    }

    /// Return the result, whose parents are the items.
    pub(super) fn result(
        self,
        content: &Content,
        bounds: (i64, i64),
        before: &Before,
        outages: &[&Outage],
    ) -> Result<Item, Fault> {
        let mut item = self.causes.latest;
        item.lineage.context_mut().window = Some((bounds.0, bounds.1.saturating_add(1)));
        let (value, taints) = content.result(self.partials, bounds, before, outages)?;
        item.mark(taints);
        Ok(item.with(value))
    }
}

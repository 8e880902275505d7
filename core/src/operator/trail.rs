//! Tracks the items that the state of an operator depends on, to set parents, traces and taints of the next result.
//!
//! Usually these are consecutive events of one route without taints. The cost of a result then does not depend on their
//! number, because its parents are a single range.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Chunk, Item};
use crate::chunk::Parents;
use crate::event::{EventId, ParentRange, add_spaced_range, root_trace};
use crate::registry::LINEAGE_TRUNCATED;
use crate::taint;
use crate::trace_context::{ITEM_LINKS_MAX, Link, TraceContext};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Crumb {
    id: EventId,
    trace: Option<[u8; 16]>,
    causality: EventId,
    sampled: bool,
    context: Option<Arc<TraceContext>>,
    taints: u64,
    parents: Vec<ParentRange>,
    labels: Vec<Arc<str>>,
}

/// The items that the state of an operator depends on, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Trail {
    crumbs: VecDeque<Crumb>,
    /// Number of neighbours whose parents are not consecutive events of one route.
    breaks: usize,
    /// Number of items that have taints or labels.
    marked: usize,
}

impl Crumb {
    fn marked(&self) -> bool {
        self.taints != 0 || !self.labels.is_empty()
    }

    fn link(&self) -> Link {
        let trace = self.trace.unwrap_or_else(|| root_trace(&self.causality));
        Link::new(trace, &self.id, self.context.as_deref())
    }

    fn breaks(&self, next: &Self) -> bool {
        let follows = |a: ParentRange, b: ParentRange| {
            a.has_source_of(&b) && a.first <= b.first && b.first <= a.last + 1 && a.last <= b.last
        };
        !self
            .range()
            .zip(next.range())
            .is_some_and(|(a, b)| follows(a, b))
    }

    /// Return the parents, if they are consecutive events.
    fn range(&self) -> Option<ParentRange> {
        match self.parents[..] {
            [] => Some(self.id.range()),
            [range] if range.step == 1 => Some(range),
            _ => None,
        }
    }
}

impl Trail {
    /// The number of items.
    pub fn len(&self) -> usize {
        self.crumbs.len()
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.crumbs.is_empty()
    }

    /// Add an item.
    pub fn push(&mut self, item: &Item) {
        self.remember(Crumb {
            id: item.id,
            trace: item.lineage.trace,
            causality: item.lineage.causality,
            sampled: item.lineage.sampled,
            context: item
                .lineage
                .context
                .as_deref()
                .and_then(TraceContext::inherited),
            taints: item.taints,
            parents: item.lineage.parents.clone(),
            labels: item.labels.clone(),
        });
    }

    fn remember(&mut self, crumb: Crumb) {
        if let Some(last) = self.crumbs.back() {
            self.breaks += usize::from(last.breaks(&crumb));
        }
        self.marked += usize::from(crumb.marked());
        self.crumbs.push_back(crumb);
    }

    /// Remove the oldest item.
    pub fn pop(&mut self) {
        let Some(gone) = self.crumbs.pop_front() else {
            return;
        };
        self.marked -= usize::from(gone.marked());
        if let Some(first) = self.crumbs.front() {
            // The pair of the removed item and its neighbour no longer counts.
            self.breaks -= usize::from(gone.breaks(first));
        } else {
            self.breaks = 0;
        }
    }

    /// Return how many rows of a chunk must be processed as single items before `slide_over` can process the rest.
    /// After them, every result depends on consecutive events without taints.
    pub(super) fn alone(&self, chunk: &Chunk, size: usize) -> usize {
        let Some(first) = chunk.plain().filter(|_| size > 1) else {
            return chunk.len();
        };
        let Some(last) = self.crumbs.back() else {
            return 1;
        };
        let follows = EventId {
            seq: last.id.seq + 1,
            ..last.id
        } == first;
        let is_derived = !(last.parents.is_empty() && self.crumbs[0].parents.is_empty());
        if !follows || self.breaks > 0 || is_derived {
            // After this many rows, everything in the trail now is gone.
            return size.min(chunk.len());
        }
        self.marked.min(1) * size.min(chunk.len())
    }

    /// Add the rows of a chunk and keep the last `size` items. Each row becomes a result of itself and the items before
    /// it.
    pub(super) fn slide_over(&mut self, chunk: &mut Chunk, size: usize) {
        let oldest = self.crumbs.front().map_or(0, |first| first.id.seq);
        let fresh = chunk.len().min(size);
        if fresh == size {
            self.crumbs.clear();
            self.marked = 0;
        }
        for row in chunk.len() - fresh..chunk.len() {
            let (id, causality) = chunk.chain_of(row);
            self.remember(Crumb {
                id,
                trace: None,
                causality,
                sampled: false,
                context: None,
                taints: 0,
                parents: Vec::new(),
                labels: Vec::new(),
            });
            if self.crumbs.len() > size {
                self.pop();
            }
        }
        chunk.parents = Parents::Back(size as u64 - 1, oldest);
        chunk.common = chunk.common.clone().made();
    }

    /// Make `item` a result of all items of the trail, in the trace of the last one.
    pub fn stamp(&self, item: &mut Item) {
        let (Some(first), Some(last)) = (self.crumbs.front(), self.crumbs.back()) else {
            return;
        };
        item.edge = 0;
        item.id = last.id;
        item.lineage.trace = last.trace;
        item.lineage.causality = last.causality;
        item.lineage.sampled = last.sampled;
        item.lineage.context.clone_from(&last.context);
        if last.sampled {
            let sampled = self.crumbs.iter().rev().filter(|crumb| crumb.sampled);
            let links = &mut item.lineage.context_mut().links;
            links.extend(sampled.take(ITEM_LINKS_MAX).map(Crumb::link));
            links.reverse();
        }
        item.taints = 0;
        item.labels = Vec::new();
        let mut whole = true;
        let mut parents = Vec::new();
        if let (0, Some(first), Some(last)) = (self.breaks, first.range(), last.range()) {
            parents.push(ParentRange {
                last: last.last,
                ..first
            });
        } else {
            for crumb in &self.crumbs {
                if crumb.parents.is_empty() {
                    whole &= add_spaced_range(&mut parents, crumb.id.range());
                }
                for range in &crumb.parents {
                    whole &= add_spaced_range(&mut parents, *range);
                }
            }
        }
        item.lineage.parents = parents;
        if self.marked > 0 {
            for crumb in self.crumbs.iter().filter(|crumb| crumb.marked()) {
                item.taints = taint::join(item.taints, crumb.taints);
                for label in &crumb.labels {
                    if !item.labels.contains(label) {
                        item.labels.push(label.clone());
                    }
                }
            }
        }
        if !whole {
            item.mark(LINEAGE_TRUNCATED);
        }
    }
}

//! Keeps the results that an upstream rewind has repeated out of the state of a node.
//!
//! They would be counted twice, and would pass their taint on to new results.

use std::collections::HashSet;
use std::sync::Arc;

use super::Engine;
use crate::node::Recomputed;
use crate::operator::{Batch, Chunk, Fate, Item, Move};
use crate::registry::{DropReason, STATE_RECOMPUTED};

/// Maximum number of keys that a filter remembers. Further keys stay unknown.
const KEYS_MAX: usize = 1 << 20;

/// The filter of one input.
#[derive(Default)]
pub(super) struct RecomputedFilter {
    policy: Recomputed,
    /// For `SkipKnownKeys`: the keys that have had an event without the taint.
    known_keys: HashSet<Option<Arc<str>>>,
}

impl RecomputedFilter {
    pub(super) fn new(policy: Recomputed) -> Self {
        Self {
            policy,
            ..Self::default()
        }
    }

    /// Whether events with these taints have to go through `Engine::filter_recomputed`.
    #[inline]
    pub(super) fn applies(&self, taints: u64) -> bool {
        match self.policy {
            Recomputed::Pass => false,
            Recomputed::Skip => taints & STATE_RECOMPUTED != 0,
            Recomputed::SkipKnownKeys => true,
        }
    }

    fn remember(&mut self, key: Option<Arc<str>>) {
        if self.known_keys.len() < KEYS_MAX {
            self.known_keys.insert(key);
        }
    }

    /// Whether all rows pass unchanged, so that they can stay in columns.
    fn accepts_all(&mut self, chunk: &Chunk) -> bool {
        let taints = chunk.common.taints;
        if !self.applies(taints) {
            return true;
        }
        if taints & STATE_RECOMPUTED != 0 {
            return false;
        }
        match &chunk.keys {
            Some(keys) => keys.iter().for_each(|key| self.remember(Some(key.clone()))),
            None => self.remember(None),
        }
        true
    }

    fn accepts(&mut self, item: &mut Item) -> bool {
        if !self.applies(item.taints) {
            return true;
        }
        if item.taints & STATE_RECOMPUTED == 0 {
            self.remember(item.key.clone());
            return true;
        }
        item.taints &= !STATE_RECOMPUTED;
        self.policy == Recomputed::SkipKnownKeys && !self.known_keys.contains(&item.key)
    }
}

impl Engine {
    /// Return whether an item may enter a node by this edge. Otherwise count it as dropped.
    pub(super) fn filter_recomputed(&mut self, node: u32, edge: u32, item: &mut Item) -> bool {
        let input = self.edges.get_mut(&edge);
        if input.is_none_or(|input| input.recomputed.accepts(item)) {
            return true;
        }
        let dropped = Move {
            edge: item.edge,
            id: item.id,
            what: Fate::Dropped(DropReason::Recomputed),
        };
        self.account(node, dropped);
        false
    }

    /// Like `filter_recomputed`, for the batches of a run.
    pub(super) fn filter_recomputed_run(&mut self, node: u32, edge: u32, batches: &mut Vec<Batch>) {
        batches.retain_mut(|batch| {
            let Some(input) = self.edges.get_mut(&edge) else {
                return true;
            };
            let filter = &mut input.recomputed;
            let mut items = match batch {
                Batch::Chunk(chunk) if !filter.accepts_all(chunk) => chunk.items(),
                Batch::Items(items)
                    if items.iter().any(|(_, item)| filter.applies(item.taints)) =>
                {
                    std::mem::take(items)
                }
                _ => return true,
            };
            items.retain_mut(|(_, item)| self.filter_recomputed(node, edge, item));
            *batch = Batch::Items(items);
            !batch.is_empty()
        });
    }
}

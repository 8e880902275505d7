//! The taints and labels that a published event takes from its parents.

use std::sync::Arc;

use crate::batch::TEXTS_MAX;
use crate::event::Event;
use crate::registry::{LINEAGE_TRUNCATED, STATE_RECOMPUTED};

/// The union of the taints and labels of some events.
#[derive(Clone, Debug, Default)]
pub struct Inherited {
    /// Taint bits, which are not normalized.
    pub taints: u64,
    /// At most `TEXTS_MAX` labels. If there were more, `taints` has `LINEAGE_TRUNCATED`.
    pub labels: Vec<Arc<str>>,
}

impl Inherited {
    /// Add the taints and labels of a parent.
    ///
    /// `STATE_RECOMPUTED` says that an event supersedes an earlier one of its route, and pipelines skip such an event
    /// until they are rewound. A child supersedes nothing, so it does not get that taint.
    pub fn add_parent(&mut self, parent: &Event) {
        self.add(parent.taints & !STATE_RECOMPUTED, &parent.labels);
    }

    /// Add taints and labels.
    pub fn add(&mut self, taints: u64, labels: &[Arc<str>]) {
        self.taints |= taints;
        for label in labels {
            if self.labels.contains(label) {
                continue;
            }
            if self.labels.len() >= TEXTS_MAX {
                self.taints |= LINEAGE_TRUNCATED;
                return;
            }
            self.labels.push(label.clone());
        }
    }
}

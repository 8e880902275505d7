//! The taints, the labels and the correlation id that a published event takes from its parents.

use std::sync::Arc;

use crate::batch::TEXTS_MAX;
use crate::event::Event;
use crate::registry::{LINEAGE_TRUNCATED, STATE_RECOMPUTED};

/// The correlation ids of some events. An event without one does not count.
#[derive(Clone, Debug, Default)]
pub enum Correlation {
    /// None of them has one.
    #[default]
    Absent,
    /// All that have one have this one.
    Agreed(Arc<str>),
    /// Two of them have different ones.
    Conflicting,
}

impl Correlation {
    /// Add the correlation id of an event.
    pub fn add(&mut self, id: Option<&Arc<str>>) {
        match (&*self, id) {
            (Self::Absent, Some(id)) => *self = Self::Agreed(id.clone()),
            (Self::Agreed(known), Some(id)) if known != id => *self = Self::Conflicting,
            _ => {}
        }
    }

    /// Return the id that a child of the events inherits.
    #[must_use]
    pub fn agreed(self) -> Option<Arc<str>> {
        match self {
            Self::Agreed(id) => Some(id),
            Self::Absent | Self::Conflicting => None,
        }
    }
}

/// The union of the taints and labels of some events, and their correlation ids.
#[derive(Clone, Debug, Default)]
pub struct Inherited {
    /// Taint bits, which are not normalized.
    pub taints: u64,
    /// At most `TEXTS_MAX` labels. If there were more, `taints` has `LINEAGE_TRUNCATED`.
    pub labels: Vec<Arc<str>>,
    /// Whether they agree on a correlation id.
    pub correlation: Correlation,
}

impl Inherited {
    /// Add the taints, the labels and the correlation id of a parent.
    ///
    /// `STATE_RECOMPUTED` says that an event supersedes an earlier one of its route, and pipelines skip such an event
    /// until they are rewound. A child supersedes nothing, so it does not get that taint.
    pub fn add_parent(&mut self, parent: &Event) {
        self.add(parent.taints & !STATE_RECOMPUTED, &parent.labels);
        self.correlation.add(parent.correlation.as_ref());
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

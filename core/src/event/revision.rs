//! Revisions: events that change what a route had for an earlier time.
//!
//! The content of a route is the newest version of each first id, unless that is a withdrawal. A version carries its
//! own timestamp, so that holds in any order of arrival. Only taps get corrections, and the queues that ask for
//! them: operators are append-only.

use super::{Event, EventId};

/// What a replacement or a withdrawal is a version of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The id of the first version.
    pub first: EventId,
    /// A hybrid timestamp in ns, from 1. It is later than that of each version that its author knew.
    pub stamp: u64,
}

/// How an event changes the past of its route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revision {
    /// A result that was missing. Outside the graph that publishes it, all readers get it.
    Addition,
    /// A first version that overlaps a withdrawn result.
    Overlap,
    /// It takes the place of the earlier versions.
    Replacement(Version),
    /// It removes the earlier versions, and has no payload.
    Withdrawal(Version),
}

impl Event {
    /// Whether a reader may have acted on what the event changes.
    #[inline]
    pub fn is_correction(&self) -> bool {
        !matches!(self.revision.as_deref(), None | Some(Revision::Addition))
    }

    /// Whether it is a withdrawal.
    #[inline]
    pub fn is_withdrawal(&self) -> bool {
        matches!(self.revision.as_deref(), Some(Revision::Withdrawal(_)))
    }

    /// Its version, unless it is a first one.
    pub fn version(&self) -> Option<Version> {
        match self.revision.as_deref()? {
            Revision::Replacement(version) | Revision::Withdrawal(version) => Some(*version),
            Revision::Addition | Revision::Overlap => None,
        }
    }

    /// The id of its first version.
    pub fn first_id(&self) -> EventId {
        self.version().map_or_else(|| self.id(), |it| it.first)
    }
}

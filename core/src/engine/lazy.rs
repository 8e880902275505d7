//! Tracks the lazy payloads that operators have forwarded without opening them.
//!
//! Each result gets its own reference, which ends with the origin of the payload: `OWN@PRODUCER@REFERENCE@ROUTE`. So a
//! result that waits in a checkpoint or a dead letter can be opened after a restart. Other nodes send only the first
//! part, which is looked up here. Permission to read a route therefore gives access only to the payloads that were
//! forwarded there.
//!
//! Readers do not follow the origin themselves, because a forwarding node could then make them open and republish
//! any payload that they may read.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Engine;
use crate::event::{Event, EventId};

/// Maximum number of forwarded payloads of one route. A further one replaces the oldest.
const FORWARDED_MAX: usize = 4096;
/// Set in the number of a reference, so that it differs from those of payloads that are published on the route.
const FORWARDED_BIT: u64 = 1 << 63;

/// What a route needs to forward lazy payloads.
#[derive(Default)]
pub(super) struct ForwardedPayloads {
    /// The text of the route, by which other references name it as their origin.
    route: Box<str>,
    /// The references of its newest results.
    references: VecDeque<Arc<str>>,
}

/// Split a reference into its first part and its origin, which is empty unless the payload was forwarded.
fn split(reference: &str) -> (&str, &str) {
    reference.split_once('@').unwrap_or((reference, ""))
}

impl Engine {
    /// Give a route its text.
    pub fn name_route(&mut self, route: usize, text: &str) {
        self.routes[route].forwarded.route = text.into();
    }

    /// Return the reference for a result. It begins with `lazy:INCARNATION:ROUTE TAG:NUMBER`, and the time and hash of
    /// the source.
    #[cold]
    pub(super) fn add_forwarded(&mut self, route: usize, own: EventId, source: &Event) -> Arc<str> {
        let (first, origin) = split(source.payload_ref.as_deref().unwrap_or_default());
        // Another producer could name a payload that only this one may open.
        let origin = if source.producer == self.producer && !origin.is_empty() {
            origin.to_owned()
        } else {
            let index = self.index(source.local_route());
            let text = index.map_or("", |index| &self.routes[index].forwarded.route);
            let producer = u64::from_be_bytes(source.producer);
            format!("{producer:016x}@{first:.200}@{text}")
        };
        let reference: Arc<str> = format!(
            "lazy:{:016x}:{:016x}:{}:{:.100}@{origin}",
            u64::from_be_bytes(own.incarnation),
            u64::from_be_bytes(own.route),
            own.seq | FORWARDED_BIT,
            first.splitn(5, ':').nth(4).unwrap_or_default(),
        )
        .into();
        let references = &mut self.routes[route].forwarded.references;
        if references.len() == FORWARDED_MAX {
            references.pop_front();
        }
        references.push_back(reference.clone());
        reference
    }

    /// Return the whole reference of a payload that was forwarded to a route, given its first part.
    pub fn forwarded_reference(&self, route: usize, first: &str) -> Option<Arc<str>> {
        // After a rollback a number is used again, so the newest entry counts.
        let mut references = self.routes[route].forwarded.references.iter();
        references.rfind(|known| split(known).0 == first).cloned()
    }
}

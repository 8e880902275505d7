//! Tracks the lazy payloads that operators have forwarded without opening them.
//!
//! Each result gets its own reference. Permission to read its route therefore gives access only to the payloads that
//! were forwarded there.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Engine;
use crate::event::{Event, EventId};

/// Maximum number of forwarded payloads of one route. A further one replaces the oldest.
const FORWARDED_MAX: usize = 4096;
/// Set in the number of a reference, so that it differs from those of payloads that are published on the route.
const FORWARDED_BIT: u64 = 1 << 63;

/// The references of a route's newest results, each with the event that its payload comes from.
#[derive(Default)]
pub(super) struct ForwardedPayloads(VecDeque<(Arc<str>, Arc<Event>)>);

impl ForwardedPayloads {
    /// Return the reference for a result: `lazy:INCARNATION:ROUTE TAG:NUMBER`, then the time and hash of the source.
    #[cold]
    pub(super) fn add(&mut self, result: EventId, source: &Arc<Event>) -> Arc<str> {
        let original = source.payload_ref.as_deref().unwrap_or_default();
        let reference: Arc<str> = format!(
            "lazy:{:016x}:{:016x}:{}:{:.100}",
            u64::from_be_bytes(result.incarnation),
            u64::from_be_bytes(result.route),
            result.seq | FORWARDED_BIT,
            original.splitn(5, ':').nth(4).unwrap_or_default(),
        )
        .into();
        if self.0.len() == FORWARDED_MAX {
            self.0.pop_front();
        }
        self.0.push_back((reference.clone(), source.clone()));
        reference
    }
}

impl Engine {
    /// Return the event whose payload was forwarded to a route under this reference.
    pub fn forwarded_from(&self, route: usize, reference: &str) -> Option<Arc<Event>> {
        // After a rollback a number is used again, so the newest entry counts.
        let mut entries = self.routes[route].forwarded.0.iter();
        let (_, source) = entries.rfind(|(known, _)| **known == *reference)?;
        Some(source.clone())
    }
}

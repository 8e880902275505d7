//! Results and mailbox entries that wait for credit before they start a turn of their own.
//!
//! A publisher can wait until all queues have room for its event. Results of operators that cut a cycle, and mailbox
//! entries that become events of a route, have no publisher that could wait. So the results wait here, without a
//! number, and the entries stay in their mailbox, until there is credit again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::Engine;
use crate::item::Item;
use crate::payload::Payload;

/// A result that waits to become an event.
#[derive(Clone)]
struct Result {
    operator: Arc<str>,
    item: Item,
    payload: Option<Payload>,
}

/// Everything that waits for credit.
#[derive(Clone, Default)]
pub(super) struct Held {
    /// Waiting results, by the route that they go to.
    results: BTreeMap<usize, VecDeque<Result>>,
    count: usize,
    /// Mailboxes with entries for routes.
    mailboxes: Vec<u32>,
}

impl Held {
    pub(super) fn has_any_results(&self) -> bool {
        self.count > 0
    }

    /// Whether results wait for credit on a route.
    pub(super) fn has_results(&self, route: usize) -> bool {
        self.results
            .get(&route)
            .is_some_and(|results| !results.is_empty())
    }
}

impl Engine {
    /// Publish a result in a turn of its own, as soon as there is credit. Returns false, and does nothing, if the input
    /// queue has no room for it.
    pub(super) fn begin_turn(
        &mut self,
        route: usize,
        item: Item,
        payload: Option<Payload>,
        operator: Arc<str>,
    ) -> bool {
        if self.room() <= self.held.count {
            return false;
        }
        let result = Result {
            operator,
            item,
            payload,
        };
        // Keep the order of results on a route.
        if self.held.results.contains_key(&route) || !self.has_credit(route) {
            self.held
                .results
                .entry(route)
                .or_default()
                .push_back(result);
            self.held.count += 1;
        } else {
            self.admit(route, result);
        }
        true
    }

    fn admit(&mut self, route: usize, result: Result) {
        let bytes = result.payload.as_ref().map_or(0, |payload| payload.len());
        // A result with more bytes than there is room for exceeds the capacity.
        let spent = self.spend(route, bytes, result.item.ingest).ok().flatten();
        let event = self.derive(route, result.item, result.payload, result.operator);
        if let Some(spent) = spent {
            self.reserved.insert(event.id(), spent);
        }
        self.input.push_back((route, event));
    }

    /// Continue to pass entries of a mailbox to its routes when there is credit again.
    pub(super) fn hold_mail(&mut self, id: u32) {
        if !self.held.mailboxes.contains(&id) {
            self.held.mailboxes.push(id);
        }
    }

    /// Continue with everything that now has credit. Returns whether there is work to do.
    #[inline]
    pub fn resume_held(&mut self) -> bool {
        self.senders.resume();
        self.announce_change();
        if !self.held.mailboxes.is_empty() || !self.held.results.is_empty() {
            self.admit_held();
        }
        !self.idle()
    }

    fn admit_held(&mut self) {
        let mailboxes = std::mem::take(&mut self.held.mailboxes);
        self.mail.extend(mailboxes);
        let routes: Vec<usize> = self.held.results.keys().copied().collect();
        for route in routes {
            while self.has_credit(route)
                && let Some(waiting) = self.held.results.get_mut(&route)
            {
                if let Some(result) = waiting.pop_front() {
                    self.held.count -= 1;
                    self.admit(route, result);
                } else {
                    self.held.results.remove(&route);
                }
            }
        }
    }
}

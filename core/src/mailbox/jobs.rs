//! What a work queue does to its entries beyond a mailbox: delay them, take them back unused, replace and remove them.

use std::sync::Arc;

use super::group::Lease;
use super::{End, Mailbox};
use crate::event::Event;
use crate::registry::DropReason;

impl Mailbox {
    /// Set the entry that was added last aside until a time. Later entries pass it, also those of its key.
    pub fn delay_newest(&mut self, until: i64) {
        if let Some(entry) = self.entries.get(&self.arrived) {
            for group in self.groups.values_mut() {
                group.lanes.delay(&entry.event, self.arrived, until);
            }
        }
    }

    /// Like `nack`, with a pause in place of that of the policy.
    pub fn retry_after(&mut self, ticket: u64, pause_ns: i64, now: i64, why: &str) {
        if let Some(group) = self.leased.get(&ticket).cloned() {
            self.give_back(&group, ticket, now, why, End::RetryAfter(pause_ns));
        }
    }

    /// End a lease as if it had never been given: it uses up no attempt.
    ///
    /// `doubtful`: the consumer may have begun with the entry. All its further deliveries say so.
    pub fn release(&mut self, ticket: u64, pause_ns: i64, doubtful: bool, now: i64) {
        let Some((name, lease)) = self.end_lease(ticket) else {
            return;
        };
        let (Some(group), Some(entry)) =
            (self.groups.get_mut(&name), self.entries.get(&lease.arrival))
        else {
            return;
        };
        group.counters.deliveries -= 1;
        group.counters.redeliveries -= u64::from(lease.attempt > 1);
        group.lanes.undo_attempt(lease.arrival, doubtful);
        group.lanes.back(&entry.event, lease.arrival, now, pause_ns);
    }

    fn end_lease(&mut self, ticket: u64) -> Option<(String, Lease)> {
        let name = self.leased.remove(&ticket)?;
        let lease = self.groups.get_mut(&name)?.leases.remove(&ticket)?;
        self.ends.remove(&(lease.deadline, ticket));
        self.changes += 1;
        Some((name, lease))
    }

    /// Return all entries, each with the number of its arrival.
    pub fn entries(&self) -> impl Iterator<Item = (u64, &Arc<Event>)> {
        self.entries.iter().map(|(at, entry)| (*at, &entry.event))
    }

    /// Give an entry another payload.
    pub fn replace_payload(&mut self, arrival: u64, payload: &[u8]) {
        if let Some(entry) = self.entries.get_mut(&arrival) {
            self.bytes = self.bytes - entry.bytes + payload.len();
            entry.bytes = payload.len();
            Arc::make_mut(&mut entry.event).payload = Some(payload.into());
        }
    }

    /// Remove an entry, and end its leases. Returns the groups that had not settled it.
    pub fn remove(&mut self, arrival: u64) -> Vec<String> {
        let Some(event) = self.entries.get(&arrival).map(|entry| entry.event.clone()) else {
            return Vec::new();
        };
        let mut owing = Vec::new();
        let mut tickets = Vec::new();
        for (name, group) in &mut self.groups {
            let before = group.lanes.len();
            group.lanes.remove(&event, arrival);
            let leased = group.leases.iter().find(|(_, l)| l.arrival == arrival);
            if leased.is_some() || group.lanes.len() < before {
                owing.push(name.clone());
            }
            if let Some((ticket, _)) = leased {
                tickets.push(*ticket);
                group.lanes.finish(&event, arrival);
            }
        }
        for ticket in tickets {
            self.end_lease(ticket);
        }
        self.changes += 1;
        self.forget(arrival, Some(DropReason::Closed));
        owing
    }

    /// The highest number of entries that a group has set aside.
    pub fn set_aside(&self) -> usize {
        let counts = self.groups.values().map(|group| group.lanes.pauses.len());
        counts.max().unwrap_or(0)
    }

    /// Let the entries that are set aside return earlier.
    pub fn shorten_pauses(&mut self, by_ns: i64) {
        for group in self.groups.values_mut() {
            group.lanes.pauses.shorten(by_ns);
        }
    }
}

//! What a mailbox needs to move between nodes: its state as bytes, permanent groups, and a second chance for
//! dead-lettered entries.
//!
//! The events are saved in blocks, apart from the progress of the groups. A full block does not change, so it is
//! written only once.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use super::group::Group;
use super::{Delivery, Entry, GROUPS_MAX, Mailbox};
use crate::encoding::{BuildError, load, save};
use crate::event::Event;

/// Number of consecutive arrivals in a block.
const BLOCK_ENTRIES: u64 = 64;

/// Arrivals, tickets, (arrival, groups that owe it) of each entry, unclaimed entries, and the groups.
type Progress = (
    u64,
    u64,
    Vec<(u64, usize)>,
    VecDeque<u64>,
    BTreeMap<String, Group>,
);

impl Mailbox {
    /// Add a group that keeps its entries while it has no members. It gets the entries that arrive from now on.
    pub fn keep_group(&mut self, name: &str) -> Result<(), String> {
        if !self.groups.contains_key(name) && self.groups.len() >= GROUPS_MAX {
            return Err(format!("a mailbox can have at most {GROUPS_MAX} groups"));
        }
        let group = self.groups.entry(name.into());
        group.or_insert_with(|| Group::new(&self.policy)).permanent = true;
        Ok(())
    }

    /// Add an event for one group only, even beyond the capacity. Returns false if there is no such group.
    pub fn redrive(&mut self, name: &str, event: Arc<Event>) -> bool {
        let Some(group) = self.groups.get_mut(name) else {
            return false;
        };
        self.arrived += 1;
        self.changes += 1;
        group.lanes.push(&event, self.arrived);
        self.insert(self.arrived, event, 1);
        true
    }

    fn insert(&mut self, arrival: u64, event: Arc<Event>, owed: usize) {
        self.offer_apart(&event);
        let bytes = event.payload.as_ref().map_or(0, |payload| payload.len());
        self.bytes += bytes;
        let entry = Entry {
            expires: self.expiry(&event),
            event,
            owed,
            bytes,
            record: None,
        };
        self.entries.insert(arrival, entry);
    }

    /// Return the deliveries that are leased to a member, in the order of their tickets.
    pub fn held(&self, group: &str, member: &str) -> Vec<Delivery> {
        let Some(group) = self.groups.get(group) else {
            return Vec::new();
        };
        let leases = group.leases.iter();
        let mut held: Vec<_> = leases
            .filter(|(_, lease)| lease.member == member)
            .filter_map(|(ticket, lease)| {
                let event = &self.entries.get(&lease.arrival)?.event;
                let doubtful = group.lanes.is_doubtful(lease.arrival);
                Some(Delivery {
                    event: self.marked(event, lease.attempt > 1 || doubtful),
                    doubtful,
                    ticket: *ticket,
                    attempt: lease.attempt,
                    deadline: lease.deadline,
                })
            })
            .collect();
        held.sort_unstable_by_key(|delivery| delivery.ticket);
        held
    }

    /// Return the number of each block with entries, and how many entries have arrived in it so far.
    pub fn blocks(&self) -> Vec<(u64, u64)> {
        let mut numbers: Vec<_> = self.entries.keys().map(|at| at / BLOCK_ENTRIES).collect();
        numbers.dedup();
        let filled = |number: u64| (self.arrived + 1 - number * BLOCK_ENTRIES).min(BLOCK_ENTRIES);
        numbers.into_iter().map(|at| (at, filled(at))).collect()
    }

    /// Encode the events of a block.
    pub fn save_block(&self, number: u64) -> Result<Vec<u8>, BuildError> {
        let first = number.saturating_mul(BLOCK_ENTRIES);
        let entries = self
            .entries
            .range(first..first.saturating_add(BLOCK_ENTRIES));
        save(&entries.map(|(at, e)| (at, &e.event)).collect::<Vec<_>>())
    }

    /// Encode everything but the events.
    pub fn save_progress(&self) -> Result<Vec<u8>, BuildError> {
        let owed: Vec<_> = self.entries.iter().map(|(at, e)| (*at, e.owed)).collect();
        save(&(
            self.arrived,
            self.tickets,
            owed,
            &self.unclaimed,
            &self.groups,
        ))
    }

    /// Restore a saved state into an empty mailbox with the same delivery mode and ordering. Leases continue.
    pub fn load(&mut self, progress: &[u8], blocks: &[&[u8]]) -> Result<(), BuildError> {
        let (arrived, tickets, owed, unclaimed, groups): Progress = load(progress)?;
        let mut events = HashMap::new();
        for block in blocks {
            events.extend(load::<Vec<(u64, Arc<Event>)>>(block)?);
        }
        for (arrival, owed) in owed {
            let event = events
                .remove(&arrival)
                .filter(|_| owed > 0 && arrival <= arrived);
            let event = event.ok_or_else(|| BuildError(format!("entry {arrival} is missing")))?;
            self.insert(arrival, event, owed);
        }
        for (name, group) in &groups {
            for (ticket, lease) in &group.leases {
                self.leased.insert(*ticket, name.clone());
                self.ends.insert((lease.deadline, *ticket));
            }
        }
        (self.arrived, self.tickets) = (arrived, tickets);
        (self.unclaimed, self.groups) = (unclaimed, groups);
        Ok(())
    }
}

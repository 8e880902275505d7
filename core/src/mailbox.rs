//! Mailboxes: bounded stores between producers and groups of consumers, with leases, acknowledgements and redelivery.
//!
//! Rules
//! - An entry stays until every group has acknowledged it. The capacity limits the number of entries, whether they are
//!   waiting or leased.
//! - An entry that is returned goes back to its place in its lane. During its pause the whole lane waits, or only its
//!   key.
//! - An expired lease counts as a negative acknowledgement. After the last attempt, the entry becomes a dead letter.
//! - The current time is passed with each call.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::counters::Ledger;
use crate::event::Event;
use crate::registry::{DELIVERY_DUPLICATED, DropReason, ORDER_POSSIBLY_OUT_OF_ORDER, Overflow};
use crate::ring::BEYOND_MAX;
use crate::taint;

mod group;
mod jobs;
mod lanes;
mod pauses;
mod saved;

use group::{Group, Lease, Past};
pub use group::{GroupCounters, Settled};

/// Maximum number of consumer groups of a mailbox.
pub const GROUPS_MAX: usize = 64;
/// Maximum number of members of a group.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum capacity of a mailbox.
pub const CAPACITY_MAX: usize = 1 << 20;

/// Who gets an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// The only consumer.
    MpscSerial,
    /// One member of each group.
    MpmcUnique,
    /// Every consumer, unless several join the same group.
    MpmcReplicated,
    /// The member to which the entry's key is assigned.
    KeyAffine,
}

/// The order in which entries are delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ordering {
    /// In order of arrival.
    Fifo,
    /// By quality-of-service class, highest first, and in order of arrival within a class.
    PriorityStable,
    /// Partition keys take turns, each as often as its weight.
    WeightedFair,
    /// Producers take turns.
    RoundRobinByProducer,
    /// In order of arrival for each key, and only one entry of a key at a time.
    KeyedFifo,
    /// Only the newest entry.
    LatestOnly,
    /// In order of arrival, but without a guarantee.
    Unordered,
}

/// The configuration of a mailbox.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Maximum number of entries.
    pub capacity: usize,
    /// Maximum payload bytes.
    pub bytes_max: usize,
    /// Who gets an entry.
    pub mode: Mode,
    /// The order of delivery.
    pub ordering: Ordering,
    /// What to do when the mailbox is full.
    pub overflow: Overflow,
    /// Whether the caller writes events to disk that do not fit. The mailbox is then never full.
    pub spills: bool,
    /// How long an entry may wait before it is dropped, ns. 0: without limit.
    pub ttl_ns: i64,
    /// How long a member has to acknowledge an entry, ns.
    pub lease_ns: i64,
    /// Maximum number of deliveries of an entry to a group.
    pub attempts_max: u32,
    /// How long a returned entry waits before its second attempt, ns.
    pub backoff_ns: i64,
    /// Each further pause is this much longer than the one before.
    pub backoff_factor: f64,
    /// The longest pause, ns.
    pub backoff_max_ns: i64,
    /// Whether an entry in its pause holds up only its own key, and not its whole lane.
    pub pauses_by_key: bool,
    /// How long a producer waits for a full mailbox with the rule `block`, ns. 0: without limit.
    pub block_ns: i64,
    /// For `WeightedFair`: the number of turns of each key. The default is 1.
    pub weights: BTreeMap<String, u32>,
}

impl Policy {
    /// How long an entry waits after its attempt with this number has failed, ns. Attempts count from 1.
    #[expect(
        clippy::cast_precision_loss,
        reason = "a pause of months need not be exact to the ns"
    )]
    fn pause_ns(&self, attempt: u32) -> i64 {
        let growth = self.backoff_factor.powf(f64::from(attempt) - 1.0);
        // The cast saturates, and turns the NaN of zero times infinity into zero.
        ((self.backoff_ns as f64 * growth) as i64).min(self.backoff_max_ns)
    }

    /// Check the configuration. The error says what is wrong.
    pub fn check(&self) -> Result<(), String> {
        let fits = (1..=CAPACITY_MAX).contains(&self.capacity);
        if !fits || self.bytes_max == 0 {
            return Err(format!(
                "the capacity of a mailbox must be 1 to {CAPACITY_MAX}"
            ));
        }
        if self.lease_ns <= 0 || self.ttl_ns < 0 || self.backoff_ns < 0 || self.attempts_max == 0 {
            return Err(
                "lease and attempts must be above 0, and ttl and backoff cannot be negative".into(),
            );
        }
        if self.weights.values().any(|weight| *weight == 0) {
            return Err("weights must be above 0".into());
        }
        if self.ordering == Ordering::LatestOnly && self.capacity != 1 {
            return Err("a mailbox with latest_only must have a capacity of 1".into());
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) event: Arc<Event>,
    expires: i64,
    /// Number of groups that have not acknowledged the entry.
    owed: usize,
    /// Payload bytes of the event.
    bytes: usize,
    /// The number of the entry's record, if it was read back from disk.
    record: Option<u64>,
}

/// An entry that is delivered to a consumer.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The event. A repeated delivery has the taint `DELIVERY_DUPLICATED`.
    pub event: Arc<Event>,
    /// Identifies this delivery for `ack` and `nack`.
    pub ticket: u64,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// When the lease expires, ns.
    pub deadline: i64,
    /// Whether a consumer may have begun with the entry in a delivery that did not count as an attempt.
    pub doubtful: bool,
}

/// An entry for the dead-letter route.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    /// The event.
    pub event: Arc<Event>,
    /// The group whose attempts are used up.
    pub group: String,
    /// The group, its number of attempts, and why the last one failed.
    pub reason: String,
}

/// How a delivery without an acknowledgement ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Retry,
    /// With this pause, ns.
    RetryAfter(i64),
    DeadLetter,
    RanOut,
}

/// A mailbox.
pub struct Mailbox {
    policy: Policy,
    entries: BTreeMap<u64, Entry>,
    bytes: usize,
    arrived: u64,
    groups: BTreeMap<String, Group>,
    /// Entries that wait for the first group.
    unclaimed: VecDeque<u64>,
    tickets: u64,
    /// The group of each leased ticket.
    leased: HashMap<u64, String>,
    /// Leases as (deadline, ticket).
    ends: BTreeSet<(i64, u64)>,
    /// Entries for the dead-letter route, until the engine takes them.
    pub dead_letters: VecDeque<DeadLetter>,
    /// Number of events on disk. The caller reads them back.
    pub(crate) spilled: u64,
    /// How many of these are from an earlier run. They were not yet counted as offered.
    left_over: u64,
    /// Numbers of records on disk whose entries are in memory and not settled.
    records: BTreeSet<u64>,
    changes: u64,
    /// The highest number of entries so far.
    pub largest_depth: usize,
    /// The counters of the edge.
    pub ledger: Ledger,
}

impl Mailbox {
    /// Create an empty mailbox.
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            entries: BTreeMap::new(),
            bytes: 0,
            arrived: 0,
            groups: BTreeMap::new(),
            unclaimed: VecDeque::new(),
            tickets: 0,
            leased: HashMap::new(),
            ends: BTreeSet::new(),
            dead_letters: VecDeque::new(),
            spilled: 0,
            left_over: 0,
            records: BTreeSet::new(),
            changes: 0,
            largest_depth: 0,
            ledger: Ledger::default(),
        }
    }

    /// The configuration.
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// The number of entries, both waiting and leased.
    pub fn depth(&self) -> usize {
        self.entries.len()
    }

    /// The payload bytes of all entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The age of the oldest entry, ns.
    pub fn oldest_age(&self, now: i64) -> i64 {
        let oldest = self.entries.values().next();
        oldest.map_or(0, |entry| now.saturating_sub(entry.event.ingest))
    }

    /// Whether an event with a payload of `bytes` bytes fits.
    pub fn fits(&self, bytes: usize) -> bool {
        self.entries.len() < self.policy.capacity && self.bytes + bytes <= self.policy.bytes_max
    }

    /// Whether to accept an event beyond the capacity, because it, or the event that caused it, was already admitted.
    fn keeps(&self, bytes: usize) -> bool {
        let policy = &self.policy;
        policy.overflow.keeps()
            && !policy.spills
            && bytes <= policy.bytes_max
            && self.entries.len() < policy.capacity + BEYOND_MAX
    }

    /// Whether the next event must go to disk. While events are on disk, all new ones go there, too, to keep the order.
    pub fn spills(&self, bytes: usize) -> bool {
        self.policy.spills && (self.spilled > 0 || !self.fits(bytes))
    }

    /// Add an event, or apply the overflow rule. Returns whether consumers may find something new. `counted`: count it
    /// as offered.
    pub fn offer(&mut self, event: Arc<Event>, now: i64, counted: bool) -> bool {
        let bytes = event.payload.as_ref().map_or(0, |payload| payload.len());
        if counted {
            let row = self.ledger.row(event.producer, event.incarnation);
            row.offered += 1;
            row.pending += 1;
        }
        if self.policy.ordering == Ordering::LatestOnly {
            self.make_room(bytes, DropReason::Coalesced, true);
        }
        if !self.fits(bytes) {
            self.expire(now);
            match self.policy.overflow {
                Overflow::DropOldest => self.make_room(bytes, DropReason::OverflowOldest, false),
                Overflow::Latest => self.make_room(bytes, DropReason::Coalesced, true),
                Overflow::Block | Overflow::Reject | Overflow::DropNewest => {}
            }
        }
        if !self.fits(bytes) && !self.keeps(bytes) {
            let row = self.ledger.row(event.producer, event.incarnation);
            row.drop_pending(DropReason::OverflowNewest, 1);
            return false;
        }
        self.store(event, bytes);
        true
    }

    fn expiry(&self, event: &Event) -> i64 {
        match self.policy.ttl_ns {
            0 => i64::MAX,
            ttl => event.ingest.saturating_add(ttl),
        }
    }

    fn store(&mut self, event: Arc<Event>, bytes: usize) {
        self.arrived += 1;
        self.changes += 1;
        let expires = self.expiry(&event);
        self.bytes += bytes;
        let owed = self.groups.len();
        for group in self.groups.values_mut() {
            group.lanes.push(&event, self.arrived);
        }
        if owed == 0 {
            self.unclaimed.push_back(self.arrived);
        }
        let entry = Entry {
            event,
            expires,
            owed: owed.max(1),
            bytes,
            record: None,
        };
        self.entries.insert(self.arrived, entry);
        self.largest_depth = self.largest_depth.max(self.entries.len());
    }

    /// Drop entries that are not leased until an event fits.
    fn make_room(&mut self, bytes: usize, reason: DropReason, newest: bool) {
        while !self.fits(bytes) {
            let leased = |arrival: &u64| self.groups.values().any(|group| group.holds(*arrival));
            let mut free = self.entries.keys().filter(|arrival| !leased(arrival));
            let found = if newest {
                free.next_back()
            } else {
                free.next()
            };
            let Some(&arrival) = found else { return };
            self.forget(arrival, Some(reason));
        }
    }

    /// Remove an entry. It counts as delivered, or as dropped if there is a reason.
    fn forget(&mut self, arrival: u64, reason: Option<DropReason>) {
        let Some(entry) = self.entries.remove(&arrival) else {
            return;
        };
        self.bytes -= entry.bytes;
        if let Some(record) = entry.record {
            self.records.remove(&record);
        }
        if reason.is_some() {
            for group in self.groups.values_mut() {
                group.lanes.remove(&entry.event, arrival);
            }
            lanes::take_out(&mut self.unclaimed, arrival);
        }
        let row = self
            .ledger
            .row(entry.event.producer, entry.event.incarnation);
        if let Some(reason) = reason {
            row.drop_pending(reason, 1);
        } else {
            row.pending -= 1;
            row.delivered += 1;
        }
    }

    /// Drop expired entries that are not leased.
    pub fn expire(&mut self, now: i64) {
        let late: Vec<u64> = self
            .entries
            .iter()
            .take_while(|(_, entry)| entry.expires <= now)
            .filter(|(arrival, _)| !self.groups.values().any(|group| group.holds(**arrival)))
            .map(|(arrival, _)| *arrival)
            .collect();
        for arrival in late {
            self.forget(arrival, Some(DropReason::Deadline));
        }
    }

    /// Add a consumer to a group. The first group gets all waiting entries. The error says why it cannot join.
    pub fn join(&mut self, group: &str, member: &str) -> Result<(), String> {
        let serial = self.policy.mode == Mode::MpscSerial;
        let members: usize = self.groups.values().map(|group| group.members.len()).sum();
        if serial && members > 0 {
            return Err("a mailbox with mpsc_serial can have only one consumer".into());
        }
        if !self.groups.contains_key(group) {
            if self.groups.len() >= GROUPS_MAX {
                return Err(format!("a mailbox can have at most {GROUPS_MAX} groups"));
            }
            let mut fresh = Group::new(&self.policy);
            if self.groups.is_empty() {
                for arrival in std::mem::take(&mut self.unclaimed) {
                    if let Some(entry) = self.entries.get(&arrival) {
                        fresh.lanes.push(&entry.event, arrival);
                    }
                }
            }
            self.groups.insert(group.into(), fresh);
        }
        let Some(known) = self.groups.get_mut(group) else {
            return Ok(());
        };
        if known.members.len() >= MEMBERS_MAX {
            return Err(format!("a group can have at most {MEMBERS_MAX} members"));
        }
        if known.members.iter().any(|name| name == member) {
            return Err(format!("{member} is already a member of {group}"));
        }
        // Keys may now be assigned to other members.
        self.changes += 1;
        known.members.push(member.into());
        known.members.sort_unstable();
        Ok(())
    }

    /// Remove a consumer. Its leases end as if they had expired. An empty group is removed, and no longer needs to
    /// acknowledge entries. Entries of the last group wait for the next one. A permanent group stays.
    pub fn leave(&mut self, group: &str, member: &str, now: i64) {
        let Some(known) = self.groups.get_mut(group) else {
            return;
        };
        self.changes += 1;
        known.members.retain(|name| name != member);
        let mine: Vec<u64> = known
            .leases
            .iter()
            .filter(|(_, lease)| lease.member == member)
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in mine {
            self.give_back(group, ticket, now, "the consumer left", End::RanOut);
        }
        if self
            .groups
            .get(group)
            .is_some_and(|g| g.members.is_empty() && !g.permanent)
        {
            let Some(gone) = self.groups.remove(group) else {
                return;
            };
            let last = self.groups.is_empty();
            let mut left: Vec<u64> = gone.lanes.all();
            left.sort_unstable();
            for arrival in left {
                if last {
                    self.unclaimed.push_back(arrival);
                } else {
                    self.settle(arrival);
                }
            }
        }
    }

    /// Record that one group no longer needs an entry.
    fn settle(&mut self, arrival: u64) {
        let Some(entry) = self.entries.get_mut(&arrival) else {
            return;
        };
        entry.owed -= 1;
        if entry.owed == 0 {
            self.forget(arrival, None);
        }
    }

    /// Lease the next entry to a member of a group.
    pub fn receive(&mut self, group: &str, member: &str, now: i64) -> Option<Delivery> {
        self.tick(now);
        let known = self.groups.get_mut(group)?;
        let affine = (self.policy.mode == Mode::KeyAffine).then_some((member, &known.members));
        let (arrival, entry) = loop {
            let arrival = known.lanes.pick(now, affine)?;
            let entry = self.entries.get(&arrival)?;
            if !known.lanes.set_aside_if_paused(&entry.event, arrival) {
                break (arrival, entry);
            }
        };
        let doubtful = known.lanes.is_doubtful(arrival);
        self.tickets += 1;
        let attempt = known.lanes.begin(&entry.event, arrival, member);
        let deadline = now.saturating_add(self.policy.lease_ns);
        known.leases.insert(
            self.tickets,
            Lease {
                arrival,
                member: member.into(),
                deadline,
                attempt,
            },
        );
        known.counters.deliveries += 1;
        known.counters.redeliveries += u64::from(attempt > 1);
        self.leased.insert(self.tickets, group.into());
        self.ends.insert((deadline, self.tickets));
        Some(Delivery {
            event: self.marked(&entry.event, attempt > 1 || doubtful),
            ticket: self.tickets,
            attempt,
            deadline,
            doubtful,
        })
    }

    /// Return an event with the taints of a delivery.
    fn marked(&self, event: &Arc<Event>, repeated: bool) -> Arc<Event> {
        let mut marks = 0;
        if repeated {
            marks |= DELIVERY_DUPLICATED;
        }
        if self.policy.ordering == Ordering::Unordered {
            marks |= ORDER_POSSIBLY_OUT_OF_ORDER;
        }
        if marks == 0 {
            return event.clone();
        }
        let mut copy = (**event).clone();
        copy.taints = taint::join(copy.taints, marks);
        Arc::new(copy)
    }

    /// Acknowledge a delivery. Idempotent. If the lease has expired, this returns the ticket of the consumer that has
    /// the entry now.
    pub fn ack(&mut self, ticket: u64) -> Settled {
        let Some(name) = self.leased.get(&ticket).cloned() else {
            return self.settled(ticket, false);
        };
        let Some(group) = self.groups.get_mut(&name) else {
            return Settled::Unknown;
        };
        let Some(lease) = group.leases.remove(&ticket) else {
            return Settled::Unknown;
        };
        self.leased.remove(&ticket);
        self.ends.remove(&(lease.deadline, ticket));
        self.changes += 1;
        group.counters.acks += 1;
        group.remember(ticket, Past::Acked);
        if let Some(entry) = self.entries.get(&lease.arrival) {
            group.lanes.finish(&entry.event, lease.arrival);
        }
        self.settle(lease.arrival);
        Settled::Done
    }

    fn settled(&self, ticket: u64, again: bool) -> Settled {
        for group in self.groups.values() {
            match group.recent.get(&ticket) {
                Some(Past::Acked) => return Settled::Done,
                Some(Past::Returned(_)) if again => return Settled::Done,
                Some(Past::Returned(arrival) | Past::RanOut(arrival)) => {
                    let now = group.leases.iter().find(|(_, l)| l.arrival == *arrival);
                    return Settled::Expired(now.map(|(ticket, _)| *ticket));
                }
                None => {}
            }
        }
        Settled::Unknown
    }

    /// Return an entry that could not be handled. If `retryable`, it waits at the head of its lane for the next
    /// attempt. Otherwise it goes to the dead-letter route.
    pub fn nack(&mut self, ticket: u64, retryable: bool, now: i64, why: &str) -> Settled {
        let Some(group) = self.leased.get(&ticket).cloned() else {
            return self.settled(ticket, true);
        };
        let end = if retryable {
            End::Retry
        } else {
            End::DeadLetter
        };
        self.give_back(&group, ticket, now, why, end);
        Settled::Done
    }

    fn give_back(&mut self, name: &str, ticket: u64, now: i64, why: &str, end: End) {
        self.leased.remove(&ticket);
        let Some(group) = self.groups.get_mut(name) else {
            return;
        };
        let Some(lease) = group.leases.remove(&ticket) else {
            return;
        };
        self.ends.remove(&(lease.deadline, ticket));
        // Other consumers can use the lane again.
        self.changes += 1;
        group.remember(
            ticket,
            match end {
                End::RanOut => Past::RanOut(lease.arrival),
                _ => Past::Returned(lease.arrival),
            },
        );
        group.counters.nacks += 1;
        let Some(entry) = self.entries.get(&lease.arrival) else {
            return;
        };
        if end == End::DeadLetter || lease.attempt >= self.policy.attempts_max {
            group.counters.dead_letters += 1;
            group.lanes.finish(&entry.event, lease.arrival);
            self.dead_letters.push_back(DeadLetter {
                event: entry.event.clone(),
                group: name.into(),
                reason: format!("{name}, attempt {}: {why}", lease.attempt),
            });
            self.settle(lease.arrival);
            return;
        }
        let pause_ns = match end {
            End::RetryAfter(pause_ns) => pause_ns,
            _ => self.policy.pause_ns(lease.attempt),
        };
        group.lanes.back(&entry.event, lease.arrival, now, pause_ns);
    }

    /// End expired leases, and drop entries whose time to live is over.
    pub fn tick(&mut self, now: i64) {
        while let Some(&(deadline, ticket)) = self.ends.first() {
            if deadline > now {
                break;
            }
            self.ends.pop_first();
            if let Some(group) = self.leased.get(&ticket).cloned() {
                self.give_back(&group, ticket, now, "the lease expired", End::RanOut);
            }
        }
        for group in self.groups.values_mut() {
            self.changes += u64::from(group.lanes.refresh(now));
        }
        if self.policy.ttl_ns > 0 {
            self.expire(now);
        }
    }

    /// When to call `tick` next.
    pub fn deadline(&self) -> Option<i64> {
        let leases = self.ends.first().map(|(deadline, _)| *deadline);
        let waits = self.groups.values().filter_map(|g| g.lanes.earliest());
        let oldest = self.entries.values().next();
        let expiry = oldest.filter(|_| self.policy.ttl_ns > 0);
        leases
            .into_iter()
            .chain(waits)
            .chain(expiry.map(|entry| entry.expires))
            .min()
    }

    /// Return the groups as (name, members, waiting entries, leases, counters).
    pub fn groups(&self) -> Vec<(String, Vec<String>, usize, usize, GroupCounters)> {
        let row = |(name, group): (&String, &Group)| {
            (
                name.clone(),
                group.members.clone(),
                group.lanes.len(),
                group.leases.len(),
                group.counters,
            )
        };
        self.groups.iter().map(row).collect()
    }

    /// Return the number of entries by (producer, incarnation).
    pub fn producers(&self) -> BTreeMap<(crate::event::Tag, crate::event::Tag), usize> {
        let mut found = BTreeMap::new();
        for entry in self.entries.values() {
            let who = (entry.event.producer, entry.event.incarnation);
            *found.entry(who).or_insert(0) += 1;
        }
        found
    }

    /// Record that an offered event was written to disk. If `kept` is false, it could not be written and is lost.
    pub(crate) fn spill(&mut self, event: &Event, kept: bool) {
        let row = self.ledger.row(event.producer, event.incarnation);
        if kept {
            self.spilled += 1;
        } else {
            row.drop_pending(DropReason::OverflowNewest, 1);
        }
    }

    /// Set the number of events that an earlier run left on disk.
    pub fn left_over(&mut self, count: u64) {
        self.spilled = count;
        self.left_over = count;
    }

    /// The number of events on disk.
    pub fn on_disk(&self) -> u64 {
        self.spilled
    }

    /// A counter that grows whenever a waiting consumer may find something new.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Whether there are entries for the dead-letter route.
    pub fn has_dead_letters(&self) -> bool {
        !self.dead_letters.is_empty()
    }

    /// The oldest record on disk whose entry is in memory. All records before it are settled.
    pub fn oldest_record(&self) -> Option<u64> {
        self.records.first().copied()
    }

    /// Add an event that was read back from disk. `record` is its number there.
    pub(crate) fn back(&mut self, event: Arc<Event>, record: u64, now: i64) -> bool {
        self.spilled = self.spilled.saturating_sub(1);
        let new_here = self.left_over > 0;
        self.left_over = self.left_over.saturating_sub(1);
        // A consumer of the earlier run may already have received the event.
        let event = if new_here {
            let taints = taint::join(event.taints, DELIVERY_DUPLICATED);
            Arc::new(Event {
                taints,
                ..(*event).clone()
            })
        } else {
            event
        };
        let stored = self.offer(event, now, new_here);
        if let Some(entry) = self.entries.get_mut(&self.arrived).filter(|_| stored) {
            entry.record = Some(record);
            self.records.insert(record);
        }
        stored
    }

    /// Count an event as offered that goes to disk.
    pub(crate) fn offer_apart(&mut self, event: &Event) {
        let row = self.ledger.row(event.producer, event.incarnation);
        row.offered += 1;
        row.pending += 1;
    }

    /// Drop all entries and count them as closed.
    pub fn close(&mut self) {
        let all: Vec<u64> = self.entries.keys().copied().collect();
        for arrival in all {
            self.forget(arrival, Some(DropReason::Closed));
        }
    }
}

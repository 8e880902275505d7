//! One consumer group: its members, its leases, and the deliveries that were settled recently.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Policy;
use super::lanes::Lanes;

/// Number of settled deliveries that a group remembers, to answer late acknowledgements.
const RECENT_MAX: usize = 4096;

/// The counters of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCounters {
    /// Deliveries to members.
    pub deliveries: u64,
    /// How many of these were repeated.
    pub redeliveries: u64,
    /// Acknowledged deliveries.
    pub acks: u64,
    /// Deliveries that were returned by a member or whose lease expired.
    pub nacks: u64,
    /// Entries sent to the dead-letter route.
    pub dead_letters: u64,
}

/// The answer to `ack` and `nack`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// The delivery is settled, now or earlier.
    Done,
    /// The lease had expired. Contains the ticket of the consumer that has the entry now.
    Expired(Option<u64>),
    /// The delivery does not exist, or was settled too long ago.
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Lease {
    pub(super) arrival: u64,
    pub(super) member: String,
    pub(super) deadline: i64,
    pub(super) attempt: u32,
}

/// How a delivery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Past {
    Acked,
    /// A member returned this entry.
    Returned(u64),
    /// The lease of this entry expired.
    RanOut(u64),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Group {
    /// Whether the group stays while it has no members.
    pub(super) permanent: bool,
    pub(super) members: Vec<String>,
    pub(super) lanes: Lanes,
    pub(super) leases: HashMap<u64, Lease>,
    pub(super) counters: GroupCounters,
    #[serde(skip)]
    pub(super) recent: HashMap<u64, Past>,
    #[serde(skip)]
    order: VecDeque<u64>,
}

impl Group {
    pub(super) fn new(policy: &Policy) -> Self {
        Self {
            permanent: false,
            members: Vec::new(),
            lanes: Lanes::new(policy),
            leases: HashMap::new(),
            counters: GroupCounters::default(),
            recent: HashMap::new(),
            order: VecDeque::new(),
        }
    }

    /// Whether a member has leased the entry.
    pub(super) fn holds(&self, arrival: u64) -> bool {
        self.leases.values().any(|lease| lease.arrival == arrival)
    }

    pub(super) fn remember(&mut self, ticket: u64, past: Past) {
        if self.order.len() >= RECENT_MAX
            && let Some(old) = self.order.pop_front()
        {
            self.recent.remove(&old);
        }
        self.recent.insert(ticket, past);
        self.order.push_back(ticket);
    }
}

//! Credit, the engine's backpressure. A publish spends it before the event gets a number.
//!
//! An edge that applies backpressure is called a gate. From the moment when an event is numbered until the reader takes
//! it, the event uses one credit of the gate and as many bytes as its payload has. A publish spends credit on every
//! gate that it can reach in the same turn, so there is room when the event arrives.
//!
//! If operators turn one event into several, the additional ones may exceed the capacity. Nothing more is admitted
//! until the reader has taken them. Results that start a turn of their own wait for credit in `held.rs`.
//!
//! The input queue has lanes. Its last places are reserved for control events, so payloads and debug events never delay
//! a command.

use std::sync::Arc;

use super::{Engine, INPUT_EVENTS_MAX, Kind, Refused};
use crate::registry::Overflow;
use crate::ring::QUEUE_BYTES_MAX;

/// Places of the input queue that only the control lane may use.
const CONTROL_RESERVE: usize = 1024;
/// Places of the input queue that debug events may not use.
const DEBUG_RESERVE: usize = 16_384;

/// A window of at least this many bytes is treated as unlimited.
const NO_BYTES_MAX: usize = usize::MAX / 2;

/// The part of the input queue that a route may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Writes and related events. They may use the whole queue.
    Control,
    /// All other events.
    Metadata,
    /// Bulk data.
    Payload,
    /// Events about the graph itself.
    Debug,
}

impl Lane {
    fn reserve(self) -> usize {
        match self {
            Self::Control => 0,
            Self::Metadata | Self::Payload => CONTROL_RESERVE,
            Self::Debug => DEBUG_RESERVE,
        }
    }
}

/// The credit that producers have spent on an edge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spent {
    /// Events on their way to the edge.
    pub events: usize,
    /// Payload bytes of these events.
    pub bytes: usize,
    /// Credits spent in total.
    pub total: u64,
    /// Producers that wait now.
    pub waiting: usize,
    /// How often a producer had to wait.
    pub waits: u64,
    /// Number of refused publishes.
    pub rejected: u64,
}

/// The credit that one event has spent.
#[derive(Clone, Debug)]
pub(crate) struct Reservation {
    gates: Arc<[u32]>,
    bytes: usize,
}

/// The credit of one edge, for listings.
#[derive(Clone, Debug)]
pub struct CreditRow {
    /// The edge.
    pub edge: u32,
    /// The window in events.
    pub capacity: usize,
    /// The window in payload bytes. None if bytes are not counted.
    pub bytes_max: Option<usize>,
    /// Events that can be published now.
    pub available: usize,
    /// Bytes that can be published now.
    pub available_bytes: Option<usize>,
    /// Whether the edge applies backpressure.
    pub gate: bool,
    /// The overflow rule.
    pub overflow: &'static str,
    /// Events taken or dropped in total. Their credit was returned.
    pub returned: u64,
    /// The credit that producers have spent.
    pub spent: Spent,
}

impl super::Edge {
    /// The overflow rule. None if the edge has no queue or is never full.
    fn overflow(&self) -> Option<Overflow> {
        match &self.kind {
            Kind::Queue(ring) => Some(ring.overflow()),
            Kind::Mail(mail) => {
                let policy = mail.mailbox.policy();
                (!policy.spills).then_some(policy.overflow)
            }
            _ => self.window.map(|_| Overflow::Block),
        }
    }

    /// Whether the edge applies backpressure.
    pub fn is_gate(&self) -> bool {
        self.overflow().is_some_and(Overflow::keeps)
    }

    /// Note the size of a payload that comes to the input of an operator. Large ones narrow its window.
    #[inline]
    pub(super) fn note_size(&mut self, bytes: usize) {
        if self.window.is_some() && (bytes > self.largest || self.ledger.pending() == 0) {
            self.largest = bytes;
        }
    }

    /// Return (events held, window), (bytes held, window in bytes).
    #[inline]
    fn levels(&self) -> ((usize, usize), (usize, Option<usize>)) {
        match &self.kind {
            Kind::Queue(ring) => ((ring.waiting(), ring.capacity()), (0, None)),
            Kind::Mail(mail) => {
                let policy = mail.mailbox.policy();
                let bytes = Some(policy.bytes_max).filter(|max| *max < NO_BYTES_MAX);
                (
                    (mail.mailbox.depth(), policy.capacity),
                    (mail.mailbox.bytes(), bytes),
                )
            }
            _ => {
                let events = self.window.map_or((0, usize::MAX), |window| {
                    let by_size = (QUEUE_BYTES_MAX / self.largest.max(1)).max(1);
                    (self.ledger.pending() as usize, window.min(by_size))
                });
                (events, (0, None))
            }
        }
    }

    fn credit(&self, edge: u32) -> CreditRow {
        let ((events, capacity), (bytes, bytes_max)) = self.levels();
        CreditRow {
            edge,
            capacity,
            bytes_max,
            available: capacity.saturating_sub(events + self.spent.events),
            available_bytes: bytes_max.map(|max| max.saturating_sub(bytes + self.spent.bytes)),
            gate: self.is_gate(),
            overflow: self.overflow().map_or("", Overflow::name),
            returned: {
                let total = self.ledger().total();
                total.delivered + total.dropped.iter().sum::<u64>()
            },
            spent: self.spent,
        }
    }
}

impl Engine {
    /// Set the lane of a route.
    pub fn set_lane(&mut self, route: usize, lane: Lane) {
        self.routes[route].lane = lane;
    }

    /// Whether the input queue has room for an event of a route.
    pub fn lane_has_room(&self, route: usize) -> bool {
        self.room_in(self.routes[route].lane)
    }

    /// Whether the input queue has room in a lane.
    pub fn room_in(&self, lane: Lane) -> bool {
        self.input.len() + lane.reserve() < INPUT_EVENTS_MAX
    }

    /// Whether an event with a payload of `bytes` bytes can be published now.
    pub fn admits(&mut self, route: usize, bytes: usize) -> bool {
        self.lane_has_room(route)
            && (self.gates == 0 || {
                let gates = self.gates_of(route);
                gates
                    .iter()
                    .all(|gate| self.look(*gate, bytes, false).is_ok())
            })
    }

    /// Return how many small events can be published on a route now.
    pub fn available(&mut self, route: usize) -> usize {
        let lane = self.input.len() + self.routes[route].lane.reserve();
        let mut least = INPUT_EVENTS_MAX.saturating_sub(lane);
        if self.gates > 0 {
            for gate in self.gates_of(route).iter() {
                let row = self.edges.get(gate).map(|edge| edge.credit(*gate));
                least = row.map_or(least, |row| least.min(row.available));
            }
        }
        least
    }

    /// Return the room left in the gates of a route: (events, bytes if they are counted). None if it has no gates.
    pub fn window(&mut self, route: usize) -> Option<(usize, Option<usize>)> {
        if self.gates == 0 {
            return None;
        }
        let gates = self.gates_of(route);
        let rows = gates.iter().filter_map(|gate| self.credit_of(*gate));
        rows.map(|row| (row.available, row.available_bytes)).reduce(
            |(events, bytes), (more, far)| {
                let least = match (bytes, far) {
                    (Some(one), Some(other)) => Some(one.min(other)),
                    (one, other) => one.or(other),
                };
                (events.min(more), least)
            },
        )
    }

    /// Return a gate of the route that has no room.
    pub fn full_gate(&mut self, route: usize) -> Option<u32> {
        let gates = self.gates_of(route);
        let full = |gate: &&u32| self.look(**gate, 0, false).is_err();
        gates.iter().find(full).copied()
    }

    /// Return the gates of a route: the edges with backpressure that an event reaches in the same turn.
    pub(super) fn gates_of(&mut self, route: usize) -> Arc<[u32]> {
        if let Some((topology, gates)) = &self.routes[route].gates
            && *topology == self.topology
        {
            return gates.clone();
        }
        let (mut seen, mut open, mut gates) = (vec![false; self.routes.len()], vec![route], vec![]);
        while let Some(at) = open.pop() {
            if std::mem::replace(&mut seen[at], true) {
                continue;
            }
            for id in &self.routes[at].edges {
                let edge = &self.edges[id];
                match &edge.kind {
                    Kind::Forward(sink, true) => open.push(*sink),
                    Kind::Port(node, ..) => {
                        gates.extend(edge.is_gate().then_some(*id));
                        let node = self.nodes.get(node).filter(|node| !node.boundary);
                        open.extend(node.into_iter().flat_map(crate::node::Node::outputs));
                    }
                    _ if edge.is_gate() => gates.push(*id),
                    _ => {}
                }
            }
        }
        let gates: Arc<[u32]> = gates.into();
        self.routes[route].gates = Some((self.topology, gates.clone()));
        gates
    }

    /// Whether every gate of a route has room for another event.
    pub(super) fn has_credit(&mut self, route: usize) -> bool {
        self.gates == 0 || {
            let gates = self.gates_of(route);
            gates.iter().all(|gate| self.look(*gate, 0, true).is_ok())
        }
    }

    #[inline]
    fn look(&mut self, gate: u32, bytes: usize, expire: bool) -> Result<(), Refused> {
        let now = self.now;
        let Some(edge) = self.edges.get_mut(&gate) else {
            return Ok(());
        };
        if expire && let Kind::Mail(mail) = &mut edge.kind {
            mail.mailbox.expire(now);
        }
        let ((events, capacity), (held, bytes_max)) = edge.levels();
        if let Some(max) = bytes_max.filter(|max| bytes > *max) {
            return Err(Refused::TooLarge(gate, max));
        }
        let fits = events + edge.spent.events < capacity
            && bytes_max.is_none_or(|max| bytes <= max.saturating_sub(held + edge.spent.bytes));
        match edge.overflow() {
            _ if fits => Ok(()),
            Some(Overflow::Reject) => Err(Refused::Rejected(gate)),
            _ => Err(Refused::NoCredit(gate)),
        }
    }

    /// Spend the credit of a turn that starts now. Returns false, and does nothing, if there is none.
    #[inline]
    pub fn reserve(&mut self, route: usize, bytes: usize, ingest: i64) -> bool {
        let spent = self.try_spend(route, bytes, ingest);
        spent.map(|spent| self.turn_reserved = spent).is_ok()
    }

    /// Like `try_spend`, but a gate that rejects the event counts it.
    pub(super) fn spend(
        &mut self,
        route: usize,
        bytes: usize,
        ingest: i64,
    ) -> Result<Option<Reservation>, Refused> {
        let spent = self.try_spend(route, bytes, ingest);
        if let Err(Refused::Rejected(gate)) = &spent
            && let Some(edge) = self.edges.get_mut(gate)
        {
            edge.spent.rejected += 1;
        }
        spent
    }

    /// Spend credit on all gates, or on none.
    fn try_spend(
        &mut self,
        route: usize,
        bytes: usize,
        ingest: i64,
    ) -> Result<Option<Reservation>, Refused> {
        if self.gates == 0 {
            return Ok(None);
        }
        let gates = self.gates_of(route);
        if gates.is_empty() {
            return Ok(None);
        }
        self.now = self.now.max(ingest);
        for gate in gates.iter() {
            self.look(*gate, bytes, true)?;
        }
        for gate in gates.iter() {
            if let Some(edge) = self.edges.get_mut(gate) {
                edge.spent.events += 1;
                edge.spent.bytes += bytes;
                edge.spent.total += 1;
            }
        }
        Ok(Some(Reservation { gates, bytes }))
    }

    /// Spend credit for a run on all gates. Returns false, and spends nothing, if there is not enough for the whole
    /// run. The run is processed at once, so its events are soon counted by the edges themselves.
    pub(super) fn spend_run(&mut self, route: usize, events: usize, bytes: usize) -> bool {
        if self.gates == 0 {
            return true;
        }
        let gates = self.gates_of(route);
        let fits = |gate: &u32| {
            self.credit_of(*gate).is_none_or(|row| {
                row.available >= events && row.available_bytes.is_none_or(|free| free >= bytes)
            })
        };
        if !gates.iter().all(fits) {
            return false;
        }
        for gate in gates.iter() {
            if let Some(edge) = self.edges.get_mut(gate) {
                edge.spent.total += events as u64;
                edge.note_size(bytes / events.max(1));
            }
        }
        true
    }

    /// End a turn: release the credit that its event has spent. Edges that kept the event now count it themselves.
    pub(super) fn release_turn(&mut self) {
        let Some(done) = self.turn_reserved.take() else {
            return;
        };
        for gate in done.gates.iter() {
            if let Some(edge) = self.edges.get_mut(gate) {
                edge.spent.events -= 1;
                edge.spent.bytes -= done.bytes;
            }
        }
        self.resume_held();
    }

    /// Count a producer that starts (true) or stops (false) to wait for an edge.
    pub fn waits_for(&mut self, edge: u32, begins: bool) {
        if let Some(edge) = self.edges.get_mut(&edge) {
            if begins {
                edge.spent.waiting += 1;
                edge.spent.waits += 1;
            } else {
                edge.spent.waiting -= 1;
            }
        }
    }

    /// Return how long a producer waits for an edge, in ns. 0: without limit.
    pub fn block_ns(&self, edge: u32) -> i64 {
        match self.edges.get(&edge).map(|edge| &edge.kind) {
            Some(Kind::Mail(mail)) => mail.mailbox.policy().block_ns,
            _ => 0,
        }
    }

    /// Return the full edges that keep a mailbox from passing entries to its routes. Empty if it can continue, or has
    /// no routes.
    pub fn held_up_by(&mut self, mailbox: u32) -> Vec<u32> {
        let routes = self
            .mail(mailbox)
            .map(|mail| mail.sinks.iter().map(|sink| sink.2).collect());
        let routes: Vec<usize> = routes.unwrap_or_default();
        let mut full = Vec::new();
        for route in routes {
            let before = full.len();
            for gate in self.gates_of(route).iter() {
                if self.look(*gate, 0, false).is_err() {
                    full.push(*gate);
                }
            }
            if full.len() == before {
                return Vec::new();
            }
        }
        full
    }

    /// Return the credit of one edge.
    pub fn credit_of(&self, id: u32) -> Option<CreditRow> {
        self.edges.get(&id).map(|edge| edge.credit(id))
    }

    /// Return the credit of every edge that has a window.
    pub fn credits(&self) -> Vec<CreditRow> {
        let windowed = |edge: &super::Edge| {
            matches!(edge.kind, Kind::Queue(_) | Kind::Mail(_)) || edge.window.is_some()
        };
        let mut rows: Vec<_> = self
            .edges
            .iter()
            .filter(|(_, edge)| windowed(edge))
            .map(|(id, edge)| edge.credit(*id))
            .collect();
        rows.sort_by_key(|row| row.edge);
        rows
    }
}

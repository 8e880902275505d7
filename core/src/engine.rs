//! The engine: routes, edges, retention, and the turn.
//!
//! Invariants
//! - An event is numbered and appended in one step, so all edges of a route see events in the order of their numbers.
//! - Only one turn runs at a time. `step` finishes an input event, with everything derived from it, before the next
//!   one.
//! - Within a turn, operators run by rank, and direct observers after them. So a join never sees only a part of a
//!   change.
//! - After every call, the counters of an edge satisfy `offered = delivered + dropped + pending`.
//! - The input queue is bounded. A refused event does not use up a number.

use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::batch::BatchError;
use crate::counters::Ledger;
use crate::event::{Event, EventId, ParentRange, Tag};
use crate::format_level::FormatLevel;
use crate::ids::IdMap;
use crate::inheritance::Inherited;
use crate::inlet::Track;
use crate::item::Item;
use crate::lightweight_event::LightweightEvent;
use crate::node::Node;
use crate::operator::Out;
use crate::operator::watermark::Beat;
use crate::payload::Payload;
use crate::registry::Overflow;
use crate::ring::Ring;
use crate::trace::{Outside, Tracer};
use crate::value::{Codec, Value};
use bound::Bound;
use credit::Reservation;
use held::Held;
use history::History;
use newest::Newest;
use path::Reach;
use turn::{Arrival, Work};
use vectorized::Execution;
use waiting::Waiting;

mod actors;
mod admission;
mod adopt;
mod blame;
mod bound;
mod credit;
mod downstream;
mod ephemeral;
mod event_time;
mod held;
mod history;
mod install;
mod intermediate;
mod lazy;
mod mail;
mod make;
mod mirrors;
mod newest;
mod path;
mod placeholders;
mod rank;
mod remote;
mod repairs;
mod revise;
mod routes;
mod run;
mod running;
mod savepoint;
mod sides;
mod spans;
mod templates;
mod timers;
mod transcript;
mod turn;
mod unread;
mod vectorized;
mod waiting;

pub use credit::{CreditRow, Lane, Spent};
pub use downstream::Downstream;
pub use install::Uninstallable;
pub use mail::Mail;
pub use mirrors::assign_to_mirror;
pub use newest::{KEYS_BYTES_MAX, KEYS_MAX};
pub use path::{Intake, Path};
pub use placeholders::{device_of, has_placeholders, set_device, site_of};
pub use remote::{Incoming, Receipt};
pub use run::{RUN_MAX, RunInput};
pub use savepoint::{Failure, Progress, SUPERVISOR};
pub use sides::SideItem;
pub use transcript::Transcript;
pub use turn::{Call, Outcome, TurnAction};
pub use vectorized::{Made, RunCall};

/// Capacity of the input queue, in events.
pub const INPUT_EVENTS_MAX: usize = 65_536;
/// Number of events that a route retains by default.
pub const HISTORY_DEFAULT: usize = 8;
/// Maximum number of remote producers, counted by incarnation, that a route tracks.
pub const TRACKS_MAX: usize = 256;

/// A moment on both clocks of a graph, in ns.
///
/// The steady clock starts at the wall-clock time and is never adjusted after that, so its differences are durations.
/// `ingest` and all deadlines use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The wall-clock time, which dates events.
    pub wall: i64,
    /// The time of the steady clock.
    pub steady: i64,
}

/// The fields of an event to be published.
#[derive(Clone, Debug, Default)]
pub struct Input {
    /// The encoded value.
    pub payload: Option<Payload>,
    /// Device time, ns.
    pub time: i64,
    /// Whether the caller has given that time, and not the clock.
    pub is_dated: bool,
    /// See `Extra::result`, with whether it is provisional.
    pub result: (u64, bool),
    /// For a correction: the first id, and the newest timestamp that is known of it. Without a payload, it withdraws.
    pub replaces: Option<(EventId, u64)>,
    /// See `Extra::reading`.
    pub reading: u64,
    /// The wall-clock time, ns.
    pub wall: i64,
    /// See `Event::window_start`.
    pub window_start: Option<i64>,
    /// The time of the steady clock, ns.
    pub ingest: i64,
    /// The full key.
    pub key: Option<Arc<str>>,
    /// Id of the request or job that the event belongs to.
    pub correlation: Option<Arc<str>>,
    /// Events that caused this one.
    pub parents: Vec<EventId>,
    /// What the event records as its parents instead. `parents` still determines its trace and its taints.
    pub parent_ranges: Option<Vec<ParentRange>>,
    /// What it inherits from the parents that the caller has, which the graph may not retain.
    pub inherited: Inherited,
    /// Taints of the event itself. Those of its parents are added.
    pub taints: u64,
    /// Clock domain of `time`.
    pub clock: Option<Arc<str>>,
    /// Logical time.
    pub logical: u64,
    /// Control epoch.
    pub epoch: u64,
    /// Quality-of-service class.
    pub qos: u8,
    /// Conditions that were checked for this event.
    pub guards: Vec<Arc<str>>,
    /// Security labels.
    pub labels: Vec<Arc<str>>,
    /// Whether the owner of the route publishes the event.
    pub owner: bool,
    /// Where the payload is stored, if it is not in `payload`.
    pub payload_ref: Option<Arc<str>>,
    /// The span outside this mesh that caused the event. Its trace takes precedence over those of the parents.
    pub outside: Option<Outside>,
    /// The `tracestate` that came with that span.
    pub trace_state: Option<Arc<str>>,
    /// The caller passed an invalid trace context. The event starts a new trace, and this is counted.
    pub context_ignored: bool,
}

/// What an edge leads to.
#[allow(missing_debug_implementations, reason = "a mailbox may be large")]
pub enum Kind {
    /// A direct observer, called during the turn.
    Direct,
    /// A bounded queue.
    Queue(Ring),
    /// A port of a node: the node's id, the stage, the port, and the index of the node's input.
    Port(u32, usize, usize, usize),
    /// Publish every event on the sink route. If false, readers of the sink do not apply backpressure to this route.
    Forward(usize, bool),
    /// A mailbox.
    Mail(Box<Mail>),
}

impl Kind {
    fn needs_events(&self) -> bool {
        !matches!(self, Self::Port(..) | Self::Forward(..))
    }
}

/// An edge with its counters.
#[allow(missing_debug_implementations, reason = "a mailbox may be large")]
pub struct Edge {
    /// The name shown in `edges()`.
    pub name: String,
    /// observer, stream, tap, pipe or connect
    pub label: Arc<str>,
    /// Index of the route that the edge reads.
    pub route: usize,
    /// What the edge leads to.
    pub kind: Kind,
    /// The credit that producers have spent on the edge.
    pub spent: Spent,
    /// For an input of an operator: how many events may wait there. Publishing waits while there are as many. None: no
    /// limit.
    window: Option<usize>,
    /// The bytes of the largest payload that has come there since it was empty.
    largest: usize,
    /// For a connection to a route with placeholders: the device that its events get.
    device: Option<Arc<str>>,
    /// Whether it is offered provisional results.
    takes_provisional: bool,
    /// Whether a queue is offered corrections.
    takes_corrections: bool,
    ledger: Ledger,
}

impl Edge {
    /// The counters by producer and incarnation.
    pub fn ledger(&self) -> &Ledger {
        match &self.kind {
            Kind::Queue(ring) => &ring.ledger,
            Kind::Mail(mail) => &mail.mailbox.ledger,
            _ => &self.ledger,
        }
    }
}

struct Route {
    tag: Tag,
    /// The tag in the ids of its events. Only that of a mirror differs from `tag`.
    home: Tag,
    codec: Codec,
    /// Length of the longest path to this route from a route that no operator writes.
    rank: u32,
    next_seq: u64,
    next_link: u64,
    forwarded: lazy::ForwardedPayloads,
    history: History,
    history_max: usize,
    history_bytes_max: usize,
    history_bytes: usize,
    history_age_max: i64,
    /// The newest event of every key. None until an event has a key.
    newest: Option<Box<Newest>>,
    edges: Vec<u32>,
    /// Number of edges that are not direct observers.
    others: usize,
    /// Number of edges that need events: all but those of nodes and connections.
    readers: usize,
    /// Nodes and connections that write the route.
    writers: Vec<u32>,
    tracks: Vec<Track>,
    /// Number of owners. If there is one, only owners may publish on the route.
    owners: u32,
    /// Taints that every event of the route gets.
    marks: u64,
    is_intermediate: bool,
    /// The taints that events may carry, and those seen so far.
    bound: Bound,
    /// When the route ends, ns. `i64::MAX`: never. `i64::MIN`: it has ended, or its time to live was never declared.
    expires: i64,
    /// The part of the input queue that the route may use.
    lane: Lane,
    /// Edges whose credit a publish spends, cached for one value of `topology`.
    gates: Option<(u64, Arc<[u32]>)>,
    /// What a run that starts here would reach.
    reach: Option<Box<Reach>>,
    /// How often its readers want to hear of progress. None: never.
    beat: Option<Beat>,
    /// See `Origin::epoch`.
    epoch: u16,
    /// Whether this graph has published an event on it that its clock has not dated.
    has_given_times: bool,
}

/// Why an event was refused. It did not use up a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The input queue is full.
    Full,
    /// The bytes are not a valid batch.
    Batch(BatchError),
    /// The route has too many remote producers.
    Producers,
    /// Only the owner of the route may publish on it.
    Owned,
    /// The graph is closed.
    Closed,
    /// The ephemeral route has ended, or its time to live was not declared.
    Expired,
    /// This edge has no credit left. Wait and try again.
    NoCredit(u32),
    /// This edge is full, and its overflow rule is `reject`.
    Rejected(u32),
    /// The event is larger than the window of this edge, whose size in bytes is given.
    TooLarge(u32, usize),
    /// The event has these taints, which exceed the declared bound of its route.
    Tainted(u64),
    /// The format level has no corrections.
    Level,
}

/// The state machine of a graph.
pub struct Engine {
    producer: Tag,
    incarnation: Tag,
    routes: routes::Routes,
    by_tag: HashMap<Tag, usize>,
    /// The mirrors, by the tags of their routes at home.
    mirrors: HashMap<Tag, Vec<usize>>,
    /// The tags of the intermediate routes.
    intermediate: HashSet<Tag>,
    edges: IdMap<Edge>,
    nodes: IdMap<Node>,
    next_id: u32,
    input: Waiting,
    /// Spans of sampled events.
    pub tracer: Tracer,
    /// The level at which its batches and saved states are encoded.
    pub format_level: FormatLevel,
    /// Items inside nodes. The last one is processed first.
    stack: Vec<Work>,
    /// Items of side outputs that the caller has to encode. No other item moves until they are published.
    unencoded: VecDeque<SideItem>,
    /// Events that wait to enter nodes, ordered by rank.
    arrivals: BinaryHeap<Arrival>,
    arrived: u64,
    /// Pending calls of direct observers. They run after the operators.
    observers: VecDeque<(u32, Arc<Event>, bool)>,
    wakes: VecDeque<u32>,
    transcript: Option<Transcript>,
    /// A step that arose while the result of a call was handled.
    next: Option<TurnAction>,
    /// A run that waits for the result of a call.
    execution: Option<Box<Execution>>,
    failures: VecDeque<(u32, String)>,
    /// The input event whose consequences are being worked on. None for timers, mail and late results.
    origin: Option<(usize, EventId)>,
    /// None unless the graph works only in steps.
    supervision: Option<Box<savepoint::Supervision>>,
    out: Out,
    /// Whether new events are refused.
    closed: bool,
    /// Number of edges that apply backpressure.
    gates: usize,
    /// Incremented with every change of edges and nodes.
    topology: u64,
    /// The `topology` for which the stages know what the later ones need.
    leads_topology: u64,
    /// Whether a stage on event time has been installed.
    has_watermarks: bool,
    /// Whether a stage has been installed that needs only the gaps of durable inputs.
    needs_gaps: bool,
    /// The gaps that have passed the boundary of a cycle since the last input.
    cycled_gaps: event_time::CycledGaps,
    /// The outputs that the caller repairs. None if it takes no invalidations.
    repaired: Option<std::collections::BTreeSet<usize>>,
    /// Routes whose rank increased, but whose readers still have the old rank.
    raised: Vec<usize>,
    /// Credit spent by events in the input queue.
    reserved: HashMap<EventId, Reservation>,
    /// Credit spent by the event of the current turn.
    turn_reserved: Option<Reservation>,
    /// Mailboxes that have entries for their sinks.
    mail: VecDeque<u32>,
    held: Held,
    senders: actors::Senders,
    /// Events that the caller has to write to disk.
    spills: VecDeque<(u32, Arc<Event>)>,
    /// Edges and nodes that ended with their routes. The caller still has to drop what it keeps for them.
    gone: Vec<u32>,
    /// The latest steady time seen, ns.
    now: i64,
    /// The steady time when the caller last read its clock. `i64::MAX`: never.
    clock: i64,
    /// A lower bound for the next deadline of an operator.
    due: i64,
    /// The hybrid clock of the versions that this graph makes, ns.
    version_stamp: u64,
}

impl Engine {
    /// Create an empty graph.
    pub fn new(producer: Tag, incarnation: Tag) -> Self {
        Self {
            producer,
            incarnation,
            routes: routes::Routes::default(),
            by_tag: HashMap::new(),
            mirrors: HashMap::new(),
            intermediate: HashSet::new(),
            edges: IdMap::default(),
            nodes: IdMap::default(),
            next_id: 1,
            input: Waiting::default(),
            tracer: Tracer::default(),
            format_level: FormatLevel::UNRESTRICTED,
            stack: Vec::new(),
            unencoded: VecDeque::new(),
            arrivals: BinaryHeap::new(),
            arrived: 0,
            observers: VecDeque::new(),
            wakes: VecDeque::new(),
            transcript: None,
            next: None,
            execution: None,
            failures: VecDeque::new(),
            origin: None,
            supervision: None,
            out: Out {
                producer,
                ..Out::default()
            },
            closed: false,
            gates: 0,
            topology: 0,
            leads_topology: 0,
            has_watermarks: false,
            needs_gaps: false,
            cycled_gaps: event_time::CycledGaps::new(),
            repaired: None,
            raised: Vec::new(),
            reserved: HashMap::new(),
            turn_reserved: None,
            mail: VecDeque::new(),
            held: Held::default(),
            senders: actors::Senders::default(),
            spills: VecDeque::new(),
            gone: Vec::new(),
            now: 0,
            clock: i64::MAX,
            due: i64::MAX,
            version_stamp: 0,
        }
    }

    /// Continue as a new incarnation. Numbers start at 1 again, and retained events stay.
    pub fn begin_anew(&mut self, incarnation: Tag) {
        self.incarnation = incarnation;
        for route in self.routes.iter_mut() {
            (route.next_seq, route.next_link) = (1, 1);
        }
    }

    /// Return the index of a route. The first use creates it.
    pub fn route(&mut self, tag: Tag, codec: Codec) -> usize {
        if let Some(&index) = self.by_tag.get(&tag) {
            return index;
        }
        self.routes.push(Route {
            tag,
            home: tag,
            codec,
            rank: 0,
            next_seq: 1,
            next_link: 1,
            forwarded: lazy::ForwardedPayloads::default(),
            history: History::default(),
            history_max: HISTORY_DEFAULT,
            history_bytes_max: usize::MAX,
            history_bytes: 0,
            history_age_max: i64::MAX,
            newest: None,
            edges: Vec::new(),
            others: 0,
            readers: 0,
            writers: Vec::new(),
            tracks: Vec::new(),
            owners: 0,
            marks: 0,
            is_intermediate: self.intermediate.contains(&tag),
            bound: Bound::default(),
            expires: i64::MAX,
            lane: Lane::Metadata,
            gates: None,
            reach: None,
            beat: None,
            epoch: 0,
            has_given_times: false,
        });
        self.by_tag.insert(tag, self.routes.len() - 1);
        self.routes.len() - 1
    }

    /// Set how much a route retains: number of events, payload bytes, age in ns.
    pub fn retain(&mut self, route: usize, events: usize, bytes: usize, age: i64) {
        let r = &mut self.routes[route];
        (r.history_max, r.history_bytes_max, r.history_age_max) = (events, bytes, age);
        if events == 0 {
            r.newest = None;
        }
        trim(r, None);
    }

    /// Return how much a route retains: number of events, payload bytes, age in ns.
    pub fn retention(&self, route: usize) -> (usize, usize, i64) {
        let r = &self.routes[route];
        (r.history_max, r.history_bytes_max, r.history_age_max)
    }

    /// Add an owner to a route, or remove one. While there is an owner, only owners may publish on the route.
    pub fn own(&mut self, route: usize, on: bool) {
        let owners = &mut self.routes[route].owners;
        *owners = if on {
            *owners + 1
        } else {
            owners.saturating_sub(1)
        };
    }

    /// Return an edge.
    pub fn edge(&self, id: u32) -> Option<&Edge> {
        self.edges.get(&id)
    }

    /// Return the name of an edge or a node. Empty if it does not exist.
    pub fn name(&self, id: u32) -> String {
        let edge = self.edges.get(&id).map(|edge| edge.name.clone());
        edge.or_else(|| self.nodes.get(&id).map(|node| node.name.to_string()))
            .unwrap_or_default()
    }

    /// Return the queue of an edge.
    pub fn ring(&mut self, id: u32) -> Option<&mut Ring> {
        match self.edges.get_mut(&id).map(|edge| &mut edge.kind) {
            Some(Kind::Queue(ring)) => Some(ring),
            _ => None,
        }
    }

    /// Return all edges in the order they were attached.
    pub fn edges(&self) -> Vec<(u32, &Edge)> {
        let mut all: Vec<_> = self.edges.iter().map(|(id, edge)| (*id, edge)).collect();
        all.sort_by_key(|(id, _)| *id);
        all
    }

    /// Return the index of a route, if it exists.
    pub fn index(&self, tag: Tag) -> Option<usize> {
        self.by_tag.get(&tag).copied()
    }

    /// Return how many events were numbered on a route in this incarnation.
    pub fn published(&self, route: usize) -> u64 {
        self.routes[route].next_seq - 1
    }

    /// Return the newest retained event.
    pub fn latest(&self, route: usize) -> Option<&Arc<Event>> {
        self.routes[route].history.back()
    }

    /// Return a retained event.
    pub fn find(&self, id: EventId) -> Option<&Arc<Event>> {
        let own = self
            .index(id.route)
            .and_then(|route| self.routes[route].find(id));
        own.or_else(|| self.find_mirrored(id))
    }

    /// Refuse new events from now on.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Whether the graph is closed.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Return the free places of the input queue.
    pub fn room(&self) -> usize {
        INPUT_EVENTS_MAX - self.input.len().min(INPUT_EVENTS_MAX)
    }

    /// Number an event and queue it for its turn.
    pub fn publish(&mut self, route: usize, mut input: Input) -> Result<Arc<Event>, Refused> {
        self.publish_taking(route, &mut input)
    }

    /// Like `publish`, but a refused event stays in `input`.
    pub fn publish_taking(
        &mut self,
        route: usize,
        input: &mut Input,
    ) -> Result<Arc<Event>, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        if input.replaces.is_some() {
            self.check_corrections()?;
        }
        if self.routes[route].owners > 0 && !input.owner {
            return Err(Refused::Owned);
        }
        if self.routes[route].expires <= self.now.max(input.ingest) {
            return Err(Refused::Expired);
        }
        if self.routes[route].bound.is_declared() {
            let marks = self.marks_of(input);
            let above = self.above(route, marks);
            if above != 0 {
                return Err(Refused::Tainted(above));
            }
        }
        if !self.lane_has_room(route) {
            return Err(Refused::Full);
        }
        let bytes = input.payload.as_ref().map_or(0, |payload| payload.len());
        let reservation = self.spend(route, bytes, input.ingest)?;
        let event = self.make(route, input);
        if let Some(reservation) = reservation {
            self.reserved.insert(event.id(), reservation);
        }
        self.input.push_back((route, event.clone()));
        Ok(event)
    }

    /// Number an event for `Path::Turn` and start its turn. Call `reserve` before, and `step` next.
    pub fn publish_plain(&mut self, route: usize, payload: Payload, now: Moment) -> Event {
        self.read_clocks(now);
        let event = self.make_plain(route, Some(payload), now);
        self.origin = Some((route, event.id()));
        match LightweightEvent::published(&event) {
            Some(lightweight) => self.arrive_lightweight(route, lightweight, true),
            None => self.arrive(route, &Arc::new(event.clone())),
        }
        event
    }

    /// Number an event for `Path::Direct`. It is counted as delivered to the direct observers.
    ///
    /// The caller must call these observers (see `edges_of`) and end the event's span before it uses the engine again.
    /// No turn is needed.
    pub fn publish_direct(&mut self, route: usize, payload: Payload, now: Moment) -> Arc<Event> {
        let event = Arc::new(self.make_plain(route, Some(payload), now));
        self.record(&event);
        self.note(&event);
        let r = &mut self.routes[route];
        r.keep(&event);
        for id in &r.edges {
            if let Some(edge) = self.edges.get_mut(id) {
                edge.ledger.count(&event, false);
            }
        }
        event
    }

    /// Return the edges of a route in the order they were attached.
    pub fn edges_of(&self, route: usize) -> &[u32] {
        &self.routes[route].edges
    }

    /// Number an event derived from `source` and queue it for its turn. `source` need not be retained here.
    pub fn publish_from(
        &mut self,
        sink: usize,
        operator: &str,
        source: &Event,
        taints: u64,
    ) -> Result<Arc<Event>, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        if self.room() == 0 {
            return Err(Refused::Full);
        }
        let mut item = Item::enter(source, Value::forwarded(source), 0);
        item.mark(taints);
        item.origin.make_implicit();
        let above = self.above(sink, item.taints);
        if above != 0 {
            return Err(Refused::Tainted(above));
        }
        let bytes = source.payload.as_ref().map_or(0, |payload| payload.len());
        let spent = self.spend(sink, bytes, source.ingest)?;
        let event = self.derive(sink, item, source.payload.clone(), operator.into());
        if let Some(spent) = spent {
            self.reserved.insert(event.id(), spent);
        }
        self.input.push_back((sink, event.clone()));
        Ok(event)
    }

    /// Append a stored event to the history of a route without delivering it. If it is of the current incarnation,
    /// numbering continues after it, so no number is used twice.
    pub fn restore(&mut self, route: usize, event: Arc<Event>) {
        let own = event.producer == self.producer && event.incarnation == self.incarnation;
        let r = &mut self.routes[route];
        if own {
            r.next_seq = r.next_seq.max(event.seq + 1);
        }
        r.next_link = r.next_link.max(event.seq_link + 1);
        r.note_newest(&event);
        r.history_bytes += event.payload.as_ref().map_or(0, |p| p.len());
        r.history.events_mut().push_back(event);
        trim(r, None);
    }

    /// Set the number of the next event of a route. It never decreases.
    pub fn number_from(&mut self, route: usize, next: u64) {
        let r = &mut self.routes[route];
        r.next_seq = r.next_seq.max(next);
    }
}

#[inline]
fn trim(route: &mut Route, now: Option<i64>) {
    let bytes_max = match route.history_bytes_max {
        usize::MAX => crate::ring::QUEUE_BYTES_MAX,
        declared => declared,
    };
    while let Some(since) = route.history.since() {
        let too_old = now.is_some_and(|now| now.saturating_sub(since) > route.history_age_max);
        if route.history.len() <= route.history_max && route.history_bytes <= bytes_max && !too_old
        {
            break;
        }
        route.history_bytes -= route.history.evict();
    }
}

/// Create a queue for an edge.
///
/// * `producer`: accept only events of this producer; None accepts all
pub fn queue(capacity: usize, overflow: Overflow, producer: Option<Tag>) -> Kind {
    let ring = Ring::new(capacity, overflow);
    Kind::Queue(match producer {
        Some(producer) => ring.of_producer(producer),
        None => ring,
    })
}

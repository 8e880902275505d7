//! Events: an immutable envelope with a payload.
//!
//! `Event` has the fields that every event needs. The others are in `Extra`, which exists only if one of them is set.
//! Every publish creates an event, so its size determines much of the cost.

pub mod revision;

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::revision::Revision;
use crate::hash::{digest, mix};
use crate::origin::{BY_DEVICE, BY_KEY, Origin, OriginId};
use crate::payload::Payload;
pub use crate::tag::{NAMELESS, Tag};
use crate::trace_context::{Link, SpanId, TraceContext};

/// Maximum number of parent ranges. An event with more gets the taint `LINEAGE_TRUNCATED`.
pub const PARENT_RANGES_MAX: usize = 64;

/// Evenly spaced events of one route and incarnation, such as the readings of one tag among many that are polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentRange {
    /// The producer.
    pub producer: Tag,
    /// The incarnation of the producer.
    pub incarnation: Tag,
    /// The route.
    pub route: Tag,
    /// Number of the first event.
    pub first: u64,
    /// Number of the last event, at least `first`.
    pub last: u64,
    /// The difference between the numbers of neighbours. It divides `last - first`, and is 1 for a single event.
    pub step: u64,
}

impl ParentRange {
    /// Return the number of events.
    pub fn count(&self) -> u64 {
        (self.last - self.first) / self.step + 1
    }

    /// Return the id of the last event.
    pub fn last_id(&self) -> EventId {
        EventId {
            producer: self.producer,
            incarnation: self.incarnation,
            route: self.route,
            seq: self.last,
        }
    }

    /// Whether both are of the same route and incarnation.
    pub fn has_source_of(&self, other: &Self) -> bool {
        self.route == other.route
            && self.producer == other.producer
            && self.incarnation == other.incarnation
    }

    fn covers(&self, other: &Self) -> bool {
        self.first <= other.first
            && other.last <= self.last
            && (other.first - self.first).is_multiple_of(self.step)
            && (other.first == other.last || other.step.is_multiple_of(self.step))
    }

    /// Include another range if it covers this one or is covered, or if both have the same step and overlap or adjoin.
    /// Returns whether it did.
    fn absorb(&mut self, other: &Self) -> bool {
        if !self.has_source_of(other) {
            return false;
        }
        let step = self.step;
        let touches = step == other.step
            && other.first <= self.last.saturating_add(step)
            && self.first <= other.last.saturating_add(step)
            && (step == 1 || self.first.abs_diff(other.first).is_multiple_of(step));
        if touches {
            self.first = self.first.min(other.first);
            self.last = self.last.max(other.last);
        } else if other.covers(self) {
            *self = *other;
        }
        touches || self.covers(other)
    }

    /// Append a later range if the events of both are evenly spaced. Returns whether they are.
    fn extend(&mut self, later: &Self) -> bool {
        let gap = later.first.saturating_sub(self.last);
        let has_gap = |range: &Self| range.first == range.last || range.step == gap;
        let fits = gap > 0 && has_gap(self) && has_gap(later);
        if fits {
            (self.last, self.step) = (later.last, gap);
        }
        fits
    }
}

/// The parts of an event id.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EventId {
    /// The producer.
    pub producer: Tag,
    /// The incarnation of the producer.
    pub incarnation: Tag,
    /// The route.
    pub route: Tag,
    /// The number of the event on the route, from 1.
    pub seq: u64,
}

/// The envelope and payload of one event. The fields of `Extra` can be read as if they were fields of `Event`.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Event {
    /// Tag of the route's address at the site that published the event. See `local_route`.
    pub route: Tag,
    /// The graph that published the event.
    pub producer: Tag,
    /// The incarnation of the producer.
    pub incarnation: Tag,
    /// Number on the route in that incarnation, from 1.
    pub seq: u64,
    /// For an event of a remote producer, its number among all such events of the route. 0 for events of this graph.
    pub seq_link: u64,
    /// Device time, ns.
    pub time: i64,
    /// The steady time when this graph accepted the event, ns.
    pub ingest: i64,
    /// Taint bits, as defined in the registry.
    pub taints: u64,
    /// Whether the trace of the event is recorded.
    pub sampled: bool,
    /// The encoded value. None if only the metadata was sent.
    pub payload: Option<Payload>,
    /// All other fields. None if they have their defaults.
    pub extra: Option<Arc<Extra>>,
}

/// Envelope fields that have their defaults in most events.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Extra {
    /// Logical time.
    pub logical: u64,
    /// Control epoch.
    pub epoch: u64,
    /// Quality-of-service class.
    pub qos: u8,
    /// W3C trace id. None: the default trace.
    pub trace: Option<[u8; 16]>,
    /// What else is known about the trace.
    pub context: Option<Arc<TraceContext>>,
    /// The event at which the chain of causes began. None: this event.
    pub causality: Option<EventId>,
    /// Clock domain of `time`. None: the system clock.
    pub clock: Option<Arc<str>>,
    /// The full key, which has the device and the key. See `key.rs`.
    pub key: Option<Arc<str>>,
    /// Id of the request or job that the event belongs to.
    pub correlation: Option<Arc<str>>,
    /// The operator that derived the event. None: it was published directly.
    pub operator: Option<Arc<str>>,
    /// Where the payload is stored, if it is not in the event.
    pub payload_ref: Option<Arc<str>>,
    /// Conditions that were checked for this event.
    pub guards: Vec<Arc<str>>,
    /// Security labels.
    pub labels: Vec<Arc<str>>,
    /// The events that caused this one.
    pub parents: Parents,
    /// Whether results name the parents of this event instead of it. A batch does not contain this.
    pub is_intermediate: bool,
    /// Whose watermark its time belongs to.
    pub origin: Origin,
    /// For the result of a window: a number that all its updates share. Otherwise 0.
    pub result: u64,
    /// Whether another update of that result will follow.
    pub is_provisional: bool,
    /// For an event of another site: the tag of the mirror that has it here. A batch does not contain this.
    pub mirror: Option<Tag>,
    /// Whether it is from a snapshot of another site, and nothing proves that its producer belongs to that site.
    pub is_unproven: bool,
    /// How it changes the past of its route. No saved state has such an event.
    #[serde(skip)]
    pub revision: Option<Arc<Revision>>,
    /// The digest of the id that its writer has given the reading. Otherwise 0. A saved state does not contain this.
    #[serde(skip)]
    pub reading: u64,
}

static USUAL: Extra = Extra {
    logical: 0,
    epoch: 0,
    qos: 0,
    trace: None,
    context: None,
    causality: None,
    clock: None,
    key: None,
    correlation: None,
    operator: None,
    payload_ref: None,
    guards: Vec::new(),
    labels: Vec::new(),
    parents: Parents::None,
    is_intermediate: false,
    origin: Origin::LOCAL,
    result: 0,
    is_provisional: false,
    mirror: None,
    is_unproven: false,
    revision: None,
    reading: 0,
};

/// Parents as ranges. A single range needs no allocation, because most derived events have one parent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Parents {
    /// No parents.
    #[default]
    None,
    /// One range.
    One([ParentRange; 1]),
    /// Several ranges.
    Many(Box<[ParentRange]>),
}

impl Deref for Parents {
    type Target = [ParentRange];

    fn deref(&self) -> &[ParentRange] {
        match self {
            Self::None => &[],
            Self::One(one) => one,
            Self::Many(many) => many,
        }
    }
}

impl From<Vec<ParentRange>> for Parents {
    fn from(ranges: Vec<ParentRange>) -> Self {
        match ranges[..] {
            [] => Self::None,
            [one] => Self::One([one]),
            _ => Self::Many(ranges.into()),
        }
    }
}

/// Return the default trace id of an event that starts a trace. It follows from the event's id, so it need not be sent.
///
/// The four words of the id go through two lanes of the splitmix64 finalizer. Ids are unique, so trace ids are, too.
/// They need not be secret.
pub fn root_trace(id: &EventId) -> [u8; 16] {
    let words = [id.producer, id.incarnation, id.route].map(u64::from_be_bytes);
    let mut trace = [0; 16];
    for (half, start) in trace
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .zip([TRACE_LANE_1, TRACE_LANE_2])
    {
        let lane = words
            .into_iter()
            .chain([id.seq])
            .fold(start, |lane, word| mix(lane ^ word));
        half.copy_from_slice(&lane.to_be_bytes());
    }
    trace
}

const TRACE_LANE_1: u64 = 0x9e37_79b9_7f4a_7c15;
const TRACE_LANE_2: u64 = 0x3c6e_f372_fe94_f82a;

/// Return the id of the span in which an event was published or derived.
pub fn event_span(id: &EventId) -> SpanId {
    span_id(id, 0)
}

/// Span ids must be unique within a trace, but need not be secret.
pub(crate) fn span_id(id: &EventId, salt: u64) -> SpanId {
    let words = [id.producer, id.incarnation, id.route].map(u64::from_be_bytes);
    let lane = words
        .into_iter()
        .chain([id.seq, salt])
        .fold(0, |lane, word| mix(lane ^ word));
    // W3C does not allow a span id of all zeros.
    lane.max(1).to_be_bytes()
}

impl Link {
    /// Refer to the span below which a graph works on an event.
    pub(crate) fn new(trace: [u8; 16], id: &EventId, context: Option<&TraceContext>) -> Self {
        let span = context.and_then(|context| context.span);
        let span = span.unwrap_or_else(|| event_span(id));
        Self { trace, span }
    }

    /// Like `new`. None if the event is not sampled.
    pub fn of(event: &Event) -> Option<Self> {
        (event.sampled).then(|| Self::new(event.trace(), &event.id(), event.context.as_deref()))
    }
}

impl Origin {
    /// Return the origin of an event for a stage.
    #[inline]
    pub fn of(event: &Event) -> Self {
        if event.seq_link == 0 {
            return event.origin.clone().in_epoch(0).named_after(event);
        }
        Self::of_remote(event)
    }

    /// Like `of`, for an event of another producer.
    pub fn of_remote(event: &Event) -> Self {
        if event.origin.is_default() {
            return OriginId::remote(event.local_route(), event.producer, 0).into();
        }
        let mut origin = event.origin.in_batch().named_after(event);
        let remote = |id: &OriginId| id.written_by(event.local_route(), event.producer);
        origin.others = origin.others.map(|ids| ids.iter().map(remote).collect());
        origin.id = remote(&origin.id);
        origin
    }

    /// Apply `BY_KEY` and `BY_DEVICE`.
    #[inline]
    fn named_after(mut self, event: &Event) -> Self {
        if self.has(BY_KEY | BY_DEVICE) && self.id.name == 0 {
            let key = event.key.as_deref();
            let name = if self.has(BY_KEY) {
                key
            } else {
                crate::key::device(key)
            };
            self.id.name = digest(&[name.unwrap_or_default().as_bytes()]);
        }
        self
    }
}

impl Deref for Event {
    type Target = Extra;

    fn deref(&self) -> &Extra {
        self.extra.as_deref().unwrap_or(&USUAL)
    }
}

impl Extra {
    /// Return the fields in the form that an event stores: None if all have their defaults.
    pub fn held(self) -> Option<Arc<Self>> {
        (self != USUAL).then(|| Arc::new(self))
    }
}

impl Event {
    /// Whether the event has a reference in place of its payload.
    #[inline]
    pub fn is_lazy(&self) -> bool {
        self.payload.is_none() && self.payload_ref.is_some()
    }

    /// Return the fields of `Extra` to change them. Creates them if necessary.
    pub fn extra_mut(&mut self) -> &mut Extra {
        Arc::make_mut(self.extra.get_or_insert_default())
    }

    /// The W3C trace id.
    pub fn trace(&self) -> [u8; 16] {
        self.trace.unwrap_or_else(|| self.usual_trace())
    }

    /// The W3C `tracestate`.
    pub fn trace_state(&self) -> Option<&Arc<str>> {
        self.context.as_ref()?.state.as_ref()
    }

    /// The start of the window whose result this is, ns. The time of a result is the last ns of its window.
    pub fn window_start(&self) -> Option<i64> {
        let (start, end) = self.context.as_ref()?.window?;
        (start <= self.time && end == self.time.saturating_add(1)).then_some(start)
    }

    /// The exclusive end of that window, ns. It is also known for a result whose format had no start.
    pub fn window_end(&self) -> Option<i64> {
        (self.result != 0 || self.window_start().is_some()).then(|| self.time.saturating_add(1))
    }

    /// Make it the result of the window from `start` up to and including its time.
    pub fn set_window_start(&mut self, start: i64) {
        let window = (start, self.time.saturating_add(1));
        Arc::make_mut(self.extra_mut().context.get_or_insert_default()).window = Some(window);
    }

    /// The default trace: that of the event at which the chain of causes began.
    pub fn usual_trace(&self) -> [u8; 16] {
        root_trace(&self.causality.unwrap_or_else(|| self.id()))
    }

    /// The tag of the route that has the event at this site.
    #[inline]
    pub fn local_route(&self) -> Tag {
        self.mirror.unwrap_or(self.route)
    }

    /// The id of the event.
    pub fn id(&self) -> EventId {
        EventId {
            producer: self.producer,
            incarnation: self.incarnation,
            route: self.route,
            seq: self.seq,
        }
    }
}

impl EventId {
    /// The range that contains only this event.
    pub fn range(self) -> ParentRange {
        ParentRange {
            producer: self.producer,
            incarnation: self.incarnation,
            route: self.route,
            first: self.seq,
            last: self.seq,
            step: 1,
        }
    }
}

/// Add a parent, and extend a range if possible. Returns false if the maximum number of ranges is reached.
pub fn add_parent(parents: &mut Vec<ParentRange>, id: EventId) -> bool {
    add_range(parents, id.range())
}

/// Like `add_range`, for the items of a window: those of one key form one range if they are evenly spaced.
pub fn add_spaced_range(parents: &mut Vec<ParentRange>, new: ParentRange) -> bool {
    let same_source = parents.iter_mut().filter(|range| range.has_source_of(&new));
    let newest = same_source.max_by_key(|range| range.last);
    newest.is_some_and(|range| range.extend(&new)) || add_range(parents, new)
}

/// Add a range of parents, and extend an existing one if possible. Returns false if the maximum is reached.
pub fn add_range(parents: &mut Vec<ParentRange>, new: ParentRange) -> bool {
    // Search from the end, because a new parent usually continues the last range.
    if let Some(mut at) = parents.iter_mut().rposition(|range| range.absorb(&new)) {
        // The range may now reach others, and no event must be listed twice.
        for other in (0..at).rev() {
            let grown = parents[at];
            if parents[other].absorb(&grown) {
                parents.remove(at);
                at = other;
            }
        }
        return true;
    }
    if parents.len() >= PARENT_RANGES_MAX {
        return false;
    }
    parents.push(new);
    true
}

//! Spans of sampled events, kept as small records until the caller takes them.
//!
//! Rules
//! - The root of a trace decides whether the trace is sampled. Every event of the trace carries this decision, so a
//!   trace is recorded completely or not at all. An event that is not sampled costs only one check.
//! - Span ids follow from event ids. So every node can refer to an event's span as a parent without having received the
//!   span.
//! - A result of an operator continues the trace of one input, which is its parent. All other inputs are links, if
//!   their traces are still known. A span never has a link to its own parent.
//! - Records wait in a bounded ring. If it is full, the oldest is dropped and counted.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::event::{Event, EventId, ParentRange, Tag, mix, root_trace};

/// Maximum number of records that wait for the caller.
pub const RECORDS_MAX: usize = 8192;
/// Maximum number of links of a span. If there are more inputs, the first and last ones are kept, and the total number.
pub const LINKS_MAX: usize = 128;

/// Eight bytes that identify a span.
pub type SpanId = [u8; 8];

/// What a span stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// The event was published here.
    Publish,
    /// An operator derived the event here.
    Operator,
    /// The event came from another node and was processed here.
    Process,
    /// The event was handed to the broker.
    Bridge,
}

/// An input with another trace, or an additional input with the same trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The trace of the input.
    pub trace: [u8; 16],
    /// The span of the input.
    pub span: SpanId,
}

/// The record of one span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanRecord {
    /// What the span stands for.
    pub kind: SpanKind,
    /// The event.
    pub event: EventId,
    /// W3C trace id.
    pub trace: [u8; 16],
    /// The id of the span.
    pub span: SpanId,
    /// The span that caused it. None for the root of a trace.
    pub parent: Option<SpanId>,
    /// Other causes, at most `LINKS_MAX`.
    pub links: Vec<Link>,
    /// The total number of inputs.
    pub inputs: u64,
    /// The operator that derived the event.
    pub operator: Option<Arc<str>>,
    /// Id of the request or job that the event belongs to.
    pub correlation: Option<Arc<str>>,
    /// Taint bits of the event.
    pub taints: u64,
    /// Size of the payload in bytes.
    pub size: u64,
    /// Start, in ns of the steady clock until it is exported with wall-clock time.
    pub start: i64,
    /// End on the same clock, not before `start`.
    pub end: i64,
    /// The error message, if it failed.
    pub error: Option<Box<str>>,
}

const ROLE_EVENT: u64 = 0;
const ROLE_PROCESS: u64 = 1;
const ROLE_BRIDGE: u64 = 2;

/// Return the id of the span in which an event was published or derived.
pub fn event_span(id: &EventId) -> SpanId {
    span_id(id, ROLE_EVENT, [0; 8])
}

/// Return the id of the span that an event has in the graph of `node`. For the graph that published it, that is
/// `event_span`. Otherwise it is the span of its processing there.
pub fn local_span(id: &EventId, node: Tag) -> SpanId {
    if id.producer == node {
        event_span(id)
    } else {
        span_id(id, ROLE_PROCESS, node)
    }
}

/// Span ids must be unique within a trace, but need not be secret.
fn span_id(id: &EventId, role: u64, node: Tag) -> SpanId {
    let words = [id.producer, id.incarnation, id.route].map(u64::from_be_bytes);
    let lane = words
        .into_iter()
        .chain([id.seq, u64::from_be_bytes(node)])
        .fold(role, |lane, word| mix(lane ^ word));
    // W3C does not allow a span id of all zeros.
    lane.max(1).to_be_bytes()
}

impl SpanRecord {
    /// Create the record of an event in the graph of `node`, without times and causes.
    pub fn of(kind: SpanKind, event: &Event, node: Tag) -> Self {
        let id = event.id();
        let (span, parent) = match kind {
            SpanKind::Publish | SpanKind::Operator => (event_span(&id), None),
            SpanKind::Process => (local_span(&id, node), Some(event_span(&id))),
            SpanKind::Bridge => (span_id(&id, ROLE_BRIDGE, node), Some(local_span(&id, node))),
        };
        Self {
            kind,
            event: id,
            trace: event.trace(),
            span,
            parent,
            links: Vec::new(),
            inputs: 0,
            operator: event.operator.clone(),
            correlation: event.correlation.clone(),
            taints: event.taints,
            size: event.payload.as_ref().map_or(0, |payload| payload.len()) as u64,
            start: event.ingest,
            end: event.ingest,
            error: None,
        }
    }

    /// Set the causes: the inputs, oldest first, each with its trace if that is still known.
    fn caused_by(&mut self, inputs: impl DoubleEndedIterator<Item = Link>) {
        for input in inputs.rev() {
            if self.parent.is_none() && input.trace == self.trace {
                self.parent = Some(input.span);
            } else if Some(input.span) != self.parent
                && !self.links.contains(&input)
                && self.links.len() < LINKS_MAX
            {
                self.links.push(input);
            }
        }
        self.links.reverse();
    }
}

/// A span from outside the mesh that caused an event here, given as W3C trace context.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outside {
    /// The trace, which continues here.
    pub trace: [u8; 16],
    /// The span.
    pub span: SpanId,
    /// Whether the trace is recorded.
    pub sampled: bool,
}

impl Outside {
    /// Parse a `traceparent` header (W3C Trace Context, version 00 and the common part of later versions).
    pub fn parse(header: &str) -> Option<Self> {
        let bytes = header.as_bytes();
        let version = hex::<1>(bytes.get(..2)?)?[0];
        let whole =
            bytes.len() == HEADER_BYTES || (version > 0 && bytes.get(HEADER_BYTES) == Some(&b'-'));
        let dashes = [2, 35, 52]
            .iter()
            .all(|place| bytes.get(*place) == Some(&b'-'));
        if version == 0xff || !whole || !dashes {
            return None;
        }
        let (trace, span) = (hex(bytes.get(3..35)?)?, hex(bytes.get(36..52)?)?);
        let flags = hex::<1>(bytes.get(53..55)?)?[0];
        (trace != [0; 16] && span != [0; 8]).then_some(Self {
            trace,
            span,
            sampled: flags & 1 == 1,
        })
    }
}

const HEADER_BYTES: usize = 55;

/// Parse `N` bytes of lower-case hex. The header allows no upper case.
fn hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    let mut out = [0; N];
    if text.len() != 2 * N {
        return None;
    }
    for (byte, pair) in out.iter_mut().zip(text.chunks_exact(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(out)
}

/// Counts events in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    second: i64,
    count: u32,
}

impl Pace {
    /// Whether one more is allowed in the second of `now`, ns.
    fn admits(&self, now: i64, max: u32) -> bool {
        let second = now.div_euclid(1_000_000_000);
        if second == self.second {
            self.count < max
        } else {
            max > 0
        }
    }

    /// Count one more in the second of `now`, ns, if it is allowed. Returns whether it was.
    fn admit(&mut self, now: i64, max: u32) -> bool {
        let second = now.div_euclid(1_000_000_000);
        if second != self.second {
            (self.second, self.count) = (second, 0);
        }
        let room = self.count < max;
        self.count += u32::from(room);
        room
    }
}

/// Decides which traces are sampled, and keeps the records of one graph.
#[derive(Debug, Default)]
pub struct Tracer {
    on: bool,
    bound: u64,
    roots_max: u32,
    records_max: u32,
    roots: Pace,
    records: Pace,
    now: i64,
    open: Vec<SpanRecord>,
    /// Spans that caused events whose own spans have not started: spans from outside, and inputs of operators.
    causes: HashMap<EventId, SpanId>,
    ring: VecDeque<SpanRecord>,
    recorded: u64,
    dropped: u64,
    /// Number of invalid trace contexts from outside.
    pub ignored: u64,
}

impl Tracer {
    /// Start recording. A root is sampled if the low half of its trace id is at most `bound`, up to `roots_max` in a
    /// second.
    ///
    /// At most `records_max` records are kept in a second. This also limits events of other nodes, which arrive with
    /// their own sampling decision. Exporting a span costs much more than sending an event.
    pub fn start(&mut self, bound: u64, roots_max: u32, records_max: u32) {
        self.on = true;
        (self.bound, self.roots_max, self.records_max) = (bound, roots_max, records_max);
    }

    /// Stop recording. Events keep their sampling decision.
    pub fn stop(&mut self) {
        self.on = false;
        self.open.clear();
        self.causes.clear();
    }

    /// Whether sampled events are recorded.
    pub fn is_on(&self) -> bool {
        self.on
    }

    /// Decide whether to sample a new trace.
    pub fn decide(&mut self, trace: &[u8; 16], now: i64) -> bool {
        if !self.on {
            return false;
        }
        self.chosen(trace) && self.roots.admit(now, self.roots_max)
    }

    /// Whether a trace is selected, apart from the limits.
    fn chosen(&self, trace: &[u8; 16]) -> bool {
        let mut low = [0; 8];
        low.copy_from_slice(&trace[8..]);
        u64::from_be_bytes(low) <= self.bound
    }

    /// Return how many of the next `events` published events will not be sampled. `trace` returns the trace of each.
    pub fn unsampled(&self, events: usize, now: i64, trace: impl Fn(usize) -> [u8; 16]) -> usize {
        if !self.on || !self.roots.admits(now, self.roots_max) {
            return events;
        }
        (0..events)
            .find(|event| self.chosen(&trace(*event)))
            .unwrap_or(events)
    }

    /// Decide whether to sample an event that was caused from outside. It follows the decision of its trace, but counts
    /// towards `roots_max`, because callers from outside could otherwise sample everything.
    pub fn enter(&mut self, id: EventId, outside: &Outside, now: i64) -> bool {
        if !self.on {
            return outside.sampled;
        }
        let sampled = outside.sampled && self.roots.admit(now, self.roots_max);
        if sampled && self.causes.len() < RECORDS_MAX {
            self.causes.insert(id, outside.span);
        }
        sampled
    }

    /// Record that an operator derived the sampled event `id` when `input` arrived. `input` becomes the parent,
    /// whatever the order of all inputs.
    pub fn made(&mut self, id: EventId, input: &EventId) {
        if self.on && self.causes.len() < RECORDS_MAX {
            self.causes.insert(id, local_span(input, id.producer));
        }
    }

    /// Whether a span is open. The caller must then call `tick` after each step.
    pub fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Set the current time, ns.
    pub fn tick(&mut self, now: i64) {
        self.now = self.now.max(now);
    }

    /// Start the span of a sampled event. `trace_of` returns the trace of an input, if that is still known.
    pub fn begin(
        &mut self,
        event: &Event,
        node: Tag,
        trace_of: impl Fn(&EventId) -> Option<[u8; 16]>,
    ) {
        if !self.on {
            return;
        }
        let cause = self.causes.remove(&event.id());
        if self.open.len() >= RECORDS_MAX {
            self.recorded += 1;
            self.dropped += 1;
            return;
        }
        let kind = if event.producer != node {
            SpanKind::Process
        } else if event.operator.is_some() {
            SpanKind::Operator
        } else {
            SpanKind::Publish
        };
        self.tick(event.ingest);
        let mut record = SpanRecord::of(kind, event, node);
        record.parent = record.parent.or(cause);
        if kind != SpanKind::Process {
            let (inputs, count) = inputs_of(&event.parents);
            // A published event continues a trace only if its parents share it. The inputs of an operator may differ.
            let trace = event.trace();
            let one = kind == SpanKind::Publish && trace != root_trace(&event.id());
            let known = inputs.iter().filter_map(|id| {
                let trace = trace_of(id).or_else(|| one.then_some(trace))?;
                let span = local_span(id, node);
                Some(Link { trace, span })
            });
            record.inputs = count;
            record.caused_by(known);
        }
        if kind == SpanKind::Operator {
            record.start = self.now;
        }
        self.open.push(record);
    }

    /// End all open spans.
    pub fn finish(&mut self) {
        if self.open.is_empty() {
            return;
        }
        for mut record in std::mem::take(&mut self.open) {
            record.end = self.now.max(record.start);
            self.keep(record);
        }
    }

    /// Add a finished record.
    pub fn keep(&mut self, record: SpanRecord) {
        self.recorded += 1;
        if !self.records.admit(record.end, self.records_max) {
            self.dropped += 1;
            return;
        }
        if self.ring.len() >= RECORDS_MAX {
            self.ring.pop_front();
            self.dropped += 1;
        }
        self.ring.push_back(record);
    }

    /// Take up to `max` records, oldest first.
    pub fn take(&mut self, max: usize) -> Vec<SpanRecord> {
        self.ring.drain(..max.min(self.ring.len())).collect()
    }

    /// Return how many records were made, and how many of these were dropped because of the limits.
    pub fn counts(&self) -> (u64, u64) {
        (self.recorded, self.dropped)
    }
}

/// Return the inputs to record, and how many there are. If there are too many for one parent and `LINKS_MAX` links,
/// those in the middle are left out.
fn inputs_of(parents: &[ParentRange]) -> (Vec<EventId>, u64) {
    let total: u64 = parents
        .iter()
        .fold(0, |sum, r| sum.saturating_add(r.count()));
    let (head, tail) = (LINKS_MAX as u64 / 2, LINKS_MAX as u64 / 2 + 1);
    let mut inputs = Vec::new();
    let mut at = 0u64;
    for r in parents {
        let size = r.count();
        let mut step = 0;
        while step < size {
            let place = at.saturating_add(step);
            if place >= head && place < total.saturating_sub(tail) {
                step += (total - tail - place).min(size - step);
                continue;
            }
            inputs.push(EventId {
                producer: r.producer,
                incarnation: r.incarnation,
                route: r.route,
                seq: r.first + step * r.step,
            });
            step += 1;
        }
        at = at.saturating_add(size);
    }
    (inputs, total)
}

//! Spans of sampled events, kept as small records until the caller takes them.
//!
//! Rules
//! - The root of a trace decides whether the trace is sampled. Every event of the trace carries this decision, so a
//!   trace is recorded completely or not at all. An event that is not sampled costs only one check.
//! - The id of the span in which an event is published follows from the event's id. So every node can refer to it
//!   without having received it. All other spans stand for one attempt, and have ids of their own.
//! - A result of an operator continues the trace of one input, which is its parent. Other sampled inputs are links. A
//!   span never has a link to its own parent.
//! - An event beyond the rate limit is no longer sampled, so that nothing refers to its missing span.
//! - Records wait in a bounded ring. If it is full, the oldest is dropped and counted.

mod sampler;

use std::collections::VecDeque;
use std::sync::Arc;

use crate::event::{Event, EventId, ParentRange, Tag, event_span, span_id};
use crate::item::Item;
use crate::registry::LINEAGE_TRUNCATED;
use crate::trace_context::{Link, SpanId, TraceContext};
use sampler::{Pace, Sampler};

/// Maximum number of records that wait for the caller.
pub const RECORDS_MAX: usize = 8192;
/// Maximum number of links of a span. If there are more inputs, the first and last ones are kept, and the total number.
pub const LINKS_MAX: usize = 128;

/// What a span stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// The event was published here.
    Publish,
    /// An operator derived the event here.
    Operator,
    /// One attempt to process an event of another graph.
    Process,
    /// The event was handed to the broker.
    Bridge,
    /// One stage worked on the event: it called a function, or has failed.
    Stage,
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
    /// Start, in ns of the wall clock.
    pub start: i64,
    /// End on the same clock, not before `start`.
    pub end: i64,
    /// The type of the error, if it failed. Never a message, which could contain a value.
    pub error: Option<Box<str>>,
    /// The W3C `tracestate`.
    pub state: Option<Arc<str>>,
    /// The full key of the event.
    pub key: Option<Arc<str>>,
    /// The time of the event, ns.
    pub time: i64,
    /// See `TraceContext::window`.
    pub window: Option<(i64, i64)>,
    /// The name of the stage.
    pub stage: Option<String>,
    /// The number of the attempt, from 1. 0 if the span is not one.
    pub attempt: u32,
    /// See `Extra::mirror`. An item does not have it, so it can be None for a stage, too.
    pub mirror: Option<Tag>,
}

/// The error of a span whose stage has failed in the engine.
const STAGE_FAILED: &str = "stage_failed";

impl SpanRecord {
    /// Create the record of some work on an event, without an id and times.
    pub fn of(kind: SpanKind, event: &Event) -> Self {
        let parent = Link::new(event.trace(), &event.id(), event.context.as_deref());
        Self {
            kind,
            event: event.id(),
            trace: parent.trace,
            span: SpanId::default(),
            parent: Some(parent.span),
            links: Vec::new(),
            inputs: 0,
            operator: event.operator.clone(),
            correlation: event.correlation.clone(),
            taints: event.taints,
            size: event.payload.as_ref().map_or(0, |payload| payload.len()) as u64,
            start: 0,
            end: 0,
            error: None,
            state: event.trace_state().cloned(),
            key: event.key.clone(),
            time: event.time,
            window: None,
            stage: None,
            attempt: 0,
            mirror: event.mirror,
        }
    }

    /// Like `of`, for an item at a stage. None if it is not sampled.
    #[cold]
    fn of_item(item: &Item, open: &[Self]) -> Option<Box<Self>> {
        let parent = item.link()?;
        let context = item.lineage.context.as_deref().cloned().unwrap_or_default();
        let entered = open.iter().rfind(|record| record.event == item.id);
        let mut record = Self {
            event: item.id,
            mirror: entered.and_then(|record| record.mirror),
            trace: parent.trace,
            parent: Some(parent.span),
            correlation: item.correlation.clone(),
            taints: item.taints,
            state: context.state,
            key: item.key.clone(),
            time: item.time,
            window: context.window,
            ..Self::of(SpanKind::Stage, &Event::default())
        };
        record.caused_by(context.links.into_iter());
        Some(Box::new(record))
    }

    /// Set the causes: the sampled inputs, oldest first.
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
    for (byte, pair) in out.iter_mut().zip(text.as_chunks::<2>().0) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(out)
}

/// Decides which traces are sampled, and keeps the records of one graph.
#[derive(Debug, Default)]
pub struct Tracer {
    on: bool,
    bound: u64,
    records_max: u32,
    roots: Sampler,
    /// The sampled events that have entered the graph, and those that it has derived.
    inputs: Pace,
    results: Pace,
    now: i64,
    open: Vec<SpanRecord>,
    /// During a step: the spans of its results. After a rollback, other events get their ids.
    uncommitted: Option<Vec<SpanRecord>>,
    /// The last event that has failed, and its attempts.
    failing: (EventId, u32),
    ring: VecDeque<SpanRecord>,
    recorded: u64,
    dropped: u64,
    /// Number of invalid trace contexts from outside.
    pub ignored: u64,
    /// Reads the wall clock, ns. Without it, spans have the times of `tick`.
    pub clock: Option<fn() -> i64>,
    /// Makes the ids of attempts unique. It should start at a random number.
    pub salt: u64,
}

impl Tracer {
    /// Start recording. A root is sampled if the low half of its trace id is at most `bound`, about `roots_max` in a
    /// second.
    ///
    /// At most `records_max` inputs and as many results stay sampled in a second. This also limits events of other
    /// nodes, which arrive with their own sampling decision. Exporting a span costs much more than sending an event.
    pub fn start(&mut self, bound: u64, roots_max: u32, records_max: u32) {
        self.on = true;
        (self.bound, self.records_max) = (bound, records_max);
        self.roots = Sampler::new(roots_max);
    }

    /// Stop recording. Events keep their sampling decision.
    pub fn stop(&mut self) {
        self.finish();
        self.on = false;
    }

    /// Whether sampled events are recorded.
    pub fn is_on(&self) -> bool {
        self.on
    }

    /// Decide whether to sample a new trace.
    pub fn decide(&mut self, trace: &[u8; 16], now: i64) -> bool {
        self.on && self.chosen(trace) && self.roots.admit(now) && self.admit_input(now)
    }

    /// Whether a trace is selected, apart from the limits.
    fn chosen(&self, trace: &[u8; 16]) -> bool {
        let mut low = [0; 8];
        low.copy_from_slice(&trace[8..]);
        u64::from_be_bytes(low) <= self.bound
    }

    fn admit_input(&mut self, now: i64) -> bool {
        let is_admitted = self.inputs.admit(now, self.records_max);
        self.count_dropped(!is_admitted);
        is_admitted
    }

    /// Decide whether a result of a sampled event is sampled, too.
    pub(crate) fn admit_result(&mut self, now: i64) -> bool {
        let is_admitted = !self.on || self.results.admit(now, self.records_max);
        self.count_dropped(!is_admitted);
        is_admitted
    }

    fn count_dropped(&mut self, is_dropped: bool) {
        self.recorded += u64::from(is_dropped);
        self.dropped += u64::from(is_dropped);
    }

    /// Count the events that `unsampled` has returned, when they are published.
    pub(crate) fn pass_over(&mut self, events: usize, now: i64) {
        if self.on && self.bound == u64::MAX {
            self.roots.skip(events as u64, now);
        }
    }

    /// Return how many of the next `events` published events will not be sampled. `trace` returns the trace of each.
    pub fn unsampled(&self, events: usize, now: i64, trace: impl Fn(usize) -> [u8; 16]) -> usize {
        if !self.on || self.bound == 0 || self.roots.is_off() {
            return events;
        }
        if self.bound == u64::MAX {
            let mut ahead = self.roots;
            return ahead.skip(events as u64, now) as usize;
        }
        (0..events)
            .find(|event| self.chosen(&trace(*event)))
            .unwrap_or(events)
    }

    /// Decide whether to sample an event that was caused from outside. It follows the decision of its trace, but counts
    /// towards `roots_max`, because callers from outside could otherwise sample everything.
    pub fn enter(&mut self, outside: &Outside, now: i64) -> bool {
        outside.sampled && (!self.on || (self.roots.admit(now) && self.admit_input(now)))
    }

    /// Give an event of another graph the id of this attempt to process it.
    #[inline]
    pub(crate) fn receive(&mut self, event: &mut Event) {
        if event.sampled && self.on {
            // The steady time pauses between attempts, so the limit would hide a retry.
            event.sampled = self.failing.0 == event.id() || self.admit_input(event.ingest);
            let context = TraceContext {
                span: event.sampled.then(|| self.new_span(&event.id())),
                ..(event.context.as_deref())
                    .map_or_else(TraceContext::default, TraceContext::in_batch)
            };
            event.extra_mut().context = context.held();
        }
    }

    /// Return the record of an item at a stage, if it is sampled and recording is on.
    #[inline]
    pub(crate) fn of_item(&self, item: &Item) -> Option<Box<SpanRecord>> {
        (item.lineage.sampled && self.on).then(|| SpanRecord::of_item(item, &self.open))?
    }

    /// Return a span id that was not used before.
    pub fn new_span(&mut self, id: &EventId) -> SpanId {
        self.salt = self.salt.wrapping_add(1).max(1);
        span_id(id, self.salt)
    }

    /// Whether a span is open. Without a `clock`, the caller must then call `tick` after each step.
    pub fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Set the time of the wall clock, ns.
    #[inline]
    pub fn tick(&mut self, now: i64) {
        self.now = now;
    }

    fn now(&self) -> i64 {
        self.clock.map_or(self.now, |clock| clock())
    }

    /// Start the span of a sampled event. `link_to` returns the span of an input, if that is sampled and still known.
    pub fn begin(&mut self, event: &Event, link_to: impl Fn(&EventId) -> Option<Link>) {
        if self.open.len() >= RECORDS_MAX {
            return self.count_dropped(true);
        }
        let id = event.id();
        let context = event.context.as_deref().cloned().unwrap_or_default();
        let mut record = SpanRecord::of(SpanKind::Process, event);
        record.start = self.now();
        if event.seq_link != 0 {
            record.span = context.span.unwrap_or_else(|| self.new_span(&id));
            record.parent = Some(event_span(&id));
            record.attempt = 1 + if self.failing.0 == id {
                self.failing.1
            } else {
                0
            };
            return self.open.push(record);
        }
        record.kind = match event.operator {
            Some(_) => SpanKind::Operator,
            None => SpanKind::Publish,
        };
        (record.span, record.parent) = (event_span(&id), context.parent);
        record.window = context.window;
        let (inputs, count) = inputs_of(&event.parents);
        record.inputs = count;
        // The truncated parents of a window include the events of other keys.
        let is_wide = record.kind == SpanKind::Operator && event.taints & LINEAGE_TRUNCATED != 0;
        if context.links.is_empty() && !is_wide {
            record.caused_by(inputs.iter().filter_map(link_to));
        } else {
            record.caused_by(context.links.into_iter());
        }
        self.open.push(record);
    }

    /// Record that this attempt to process an event has failed.
    pub(crate) fn fail_attempt(&mut self, id: EventId) {
        if let Some(record) = self.open.iter_mut().find(|record| record.event == id) {
            record.error = Some(STAGE_FAILED.into());
            self.failing = (id, record.attempt);
        }
    }

    /// Record that a stage has failed now.
    pub(crate) fn fail_stage(&mut self, mut record: SpanRecord) {
        record.span = self.new_span(&record.event);
        record.start = self.now();
        record.end = record.start;
        record.error = Some(STAGE_FAILED.into());
        self.keep(record);
    }

    /// End all open spans.
    pub fn finish(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let now = self.now();
        for mut record in std::mem::take(&mut self.open) {
            record.end = now.max(record.start);
            match &mut self.uncommitted {
                Some(results) if record.kind != SpanKind::Process => results.push(record),
                _ => self.keep(record),
            }
        }
    }

    /// Begin a step, or forget the results of the current one.
    pub(crate) fn savepoint(&mut self) {
        self.uncommitted = Some(Vec::new());
    }

    /// End a step, and keep the spans of its results.
    pub(crate) fn release(&mut self) {
        for record in self.uncommitted.take().into_iter().flatten() {
            self.keep(record);
        }
    }

    /// Add a finished record.
    pub fn keep(&mut self, record: SpanRecord) {
        self.recorded += 1;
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

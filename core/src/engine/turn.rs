//! The turn: one input event and everything that it causes.
//!
//! Work is done in this order: items of side outputs, items inside a node, events that arrive at nodes (by rank),
//! readers of queues, direct observers, the next input.

use std::cmp::Ordering;
use std::sync::Arc;

use super::blame::about_result;
use super::{Engine, Kind, RunCall, SideItem};
use crate::event::{Event, EventId};
use crate::item::Item;
use crate::lightweight_event::LightweightEvent;
use crate::node::{Node, Run, Sink};
use crate::operator::batch_run::BATCH_PRODUCER;
use crate::operator::inputs::Inputs;
use crate::operator::{Emitted, FEEDBACK, Fate, MAIN, Move, Out, RESUME};
use crate::origin::{AHEAD, OriginId};
use crate::payload::Payload;
use crate::progress::{Progress, is_ahead};
use crate::registry::DropReason;
use crate::value::Value;

/// What the caller has to do next.
#[derive(Debug)]
pub enum TurnAction {
    /// Call the direct observer of this edge with the event.
    Observe(u32, Arc<Event>),
    /// Run a callback on an item, then call `resume`.
    Apply(Box<Call>),
    /// Run a callback on the items of a run, then call `resume_run`.
    ApplyRun(Box<RunCall>),
    /// Encode the value of this item for its route, then call `resume_side`.
    Encode(Box<SideItem>),
    /// Run a tick of this actor, then call `resume_tick`.
    Tick(u32, Inputs),
    /// Wake the reader of this edge's queue, or the worker of this node.
    Ready(u32),
    /// Write this event of the edge's mailbox to disk, then call `spilled`.
    Spill(u32, Arc<Event>),
    /// Read events of the edge's mailbox back from disk, as many as fit, and pass them to `refill`.
    Refill(u32),
    /// Report that a node or an edge failed on an item. The failure is already counted.
    Failed(u32, String),
    /// The turn is over.
    Idle,
}

/// A callback to run.
#[derive(Debug)]
pub struct Call {
    /// The node that the callback belongs to.
    pub node: u32,
    /// The stage of the node.
    pub stage: usize,
    /// The index of the callback. None: encode the value for the sink, or pass it to the node's observer.
    pub function: Option<usize>,
    /// The item to call it with.
    pub item: Item,
}

/// The result of a callback for one item.
#[derive(Debug)]
pub enum Outcome {
    /// A new value.
    Value(Value),
    /// Several values.
    Values(Vec<Value>),
    /// The new key of the item, and what to do with it.
    Key(Value, crate::item::Regrouping),
    /// The device time of the item, ns. The value stays.
    Time(i64),
    /// Drop the item.
    Discard,
    /// The callback failed. The item is dropped, and the failure is counted.
    Failed(String),
}

pub(super) struct Work {
    pub(super) node: u32,
    pub(super) stage: usize,
    pub(super) port: usize,
    pub(super) load: Load,
}

pub(super) enum Load {
    Item(Item),
    Progress(Box<Progress>),
}

impl Work {
    /// Return the work of passing an item to the stage behind one.
    #[inline]
    fn behind(node: u32, stage: usize, item: Item) -> Self {
        Self {
            node,
            stage: stage + 1,
            port: 0,
            load: Load::Item(item),
        }
    }
}

/// What waits to enter a node or a connection.
pub(super) enum Arriving {
    Event(Arc<Event>),
    Replayed(Arc<Event>),
    Lightweight(Box<LightweightEvent>),
    Progress(Box<Progress>),
}

/// When a result is published.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Timing {
    /// In the current turn, even if the node has a boundary.
    pub(super) now: bool,
    /// No further result follows before the next step.
    pub(super) last: bool,
}

pub(super) struct Arrival {
    rank: u32,
    order: u64,
    edge: u32,
    /// The node and its input, if the edge leads to one.
    input: Option<(u32, usize)>,
    what: Arriving,
}

impl PartialEq for Arrival {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for Arrival {}

impl PartialOrd for Arrival {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Arrival {
    /// `BinaryHeap` returns the greatest element first. So the lowest rank is the greatest, then the earliest arrival.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.rank, other.order).cmp(&(self.rank, self.order))
    }
}

impl Engine {
    /// Work until the caller has to do something, and return what that is.
    pub fn step(&mut self) -> TurnAction {
        self.settle_leads();
        loop {
            if let Some((id, why)) = self.failures.pop_front() {
                return TurnAction::Failed(id, why);
            }
            // A step is large, so it is moved only if there is one.
            if let Some(step) = self.next.take_if(|_| true) {
                return step;
            }
            if let Some(side) = self.unencoded.pop_front() {
                return TurnAction::Encode(Box::new(side));
            }
            if let Some(work) = self.stack.pop() {
                if let Some(step) = self.work(work) {
                    return step;
                }
            } else if let Some(arrival) = self.arrivals.pop() {
                self.admit_arrival(&arrival);
            } else if let Some((edge, event)) = self.spills.pop_front() {
                return TurnAction::Spill(edge, event);
            } else if let Some(edge) = self.wakes.pop_front() {
                return TurnAction::Ready(edge);
            } else if let Some((id, event, replay)) = self.observers.pop_front() {
                let Some(edge) = self.edges.get_mut(&id) else {
                    continue;
                };
                edge.ledger.count(&event, replay);
                return TurnAction::Observe(id, event);
            } else {
                if self.tracer.is_open() {
                    self.tracer.finish();
                }
                self.release_turn();
                self.origin = None;
                // Deadlines before an event are handled before the event, so that a replay needs no other clock than
                // its events.
                let next = || self.input.front().map(|(_, event)| event.ingest);
                let now = self.run_waits().or_else(next);
                if let Some(now) = now.filter(|now| self.is_due(*now)) {
                    self.advance(now);
                    continue;
                }
                if self.begin_run() {
                    continue;
                }
                let Some((route, mut event)) = self.input.pop_front() else {
                    if self.send_result() {
                        continue;
                    }
                    match self.deliver_mail() {
                        Some(step) => return step,
                        None if self.input.is_empty() => return TurnAction::Idle,
                        None => continue,
                    }
                };
                if self.supervision.as_mut().is_some_and(|it| it.skips(&event)) {
                    continue;
                }
                if event.sampled && event.seq_link != 0 {
                    self.tracer.receive(Arc::make_mut(&mut event));
                }
                if !self.reserved.is_empty() {
                    self.turn_reserved = self.reserved.remove(&event.id());
                }
                self.origin = Some((route, event.id()));
                self.out.now = event.ingest;
                self.arrive(route, &event);
            }
        }
    }

    /// Whether there is no work for a turn.
    #[inline]
    pub fn idle(&self) -> bool {
        self.input.is_empty()
            && self.stack.is_empty()
            && self.unencoded.is_empty()
            && self.arrivals.is_empty()
            && self.wakes.is_empty()
            && self.spills.is_empty()
            && self.mail.is_empty()
            && (self.senders.ready.is_empty() || self.holds_results())
            && self.turn_reserved.is_none()
            && self.observers.is_empty()
            && self.failures.is_empty()
            && self.next.is_none()
            && self.execution.is_none()
    }

    /// Store an event and queue it for its readers.
    pub(super) fn arrive(&mut self, route: usize, event: &Arc<Event>) {
        let marked = self.marked_intermediate(route, event);
        let event = marked.as_ref().unwrap_or(event);
        self.record(event);
        self.note(event);
        self.hand_out(route, event);
    }

    /// Like `arrive`, without a span and a transcript.
    #[inline]
    pub(super) fn hand_out(&mut self, route: usize, event: &Arc<Event>) {
        self.now = self.now.max(event.ingest);
        if event.revision.is_some()
            && (event.seq_link == 0 || event.is_correction())
            && self.out.batch.is_none()
        {
            return self.hand_out_revision(route, event);
        }
        let r = &mut self.routes[route];
        r.keep(event);
        for place in 0..r.edges.len() {
            let id = self.routes[route].edges[place];
            let Some(edge) = self.edges.get_mut(&id) else {
                continue;
            };
            if event.is_provisional && !edge.takes_provisional {
                continue;
            }
            match &mut edge.kind {
                Kind::Queue(ring) => {
                    if ring.push(event.clone()) {
                        self.wakes.push_back(id);
                    }
                }
                Kind::Direct => self.observers.push_back((id, event.clone(), false)),
                Kind::Mail(_) => self.post(id, event),
                Kind::Forward(..) | Kind::Port(..) => {
                    self.line_up(id, Arriving::Event(event.clone()));
                }
            }
        }
    }

    /// Queue an event for a node or connection, by rank.
    pub(super) fn line_up(&mut self, id: u32, what: Arriving) {
        let Some(edge) = self.edges.get(&id) else {
            return;
        };
        let input = match edge.kind {
            _ if matches!(what, Arriving::Progress(_)) => None,
            Kind::Port(node, _, _, input) => Some((node, input)),
            _ => None,
        };
        if let Some((node, input)) = input
            && let Some(node) = self.nodes.get_mut(&node)
        {
            node.waiting[input] += 1;
        }
        let rank = self.rank_of(id);
        self.arrived += 1;
        let order = self.arrived;
        self.arrivals.push(Arrival {
            rank,
            order,
            edge: id,
            input,
            what,
        });
    }

    /// Return the rank of the reader of an edge.
    pub(super) fn rank_of(&mut self, id: u32) -> u32 {
        self.settle_ranks();
        let Some(edge) = self.edges.get(&id) else {
            return 0;
        };
        match edge.kind {
            Kind::Port(node, ..) => self.nodes.get(&node).map_or(0, |node| node.rank),
            _ => self.routes[edge.route].rank + 1,
        }
    }

    fn admit_arrival(&mut self, arrival: &Arrival) {
        if let Some((node, input)) = arrival.input
            && let Some(node) = self.nodes.get_mut(&node)
        {
            node.waiting[input] -= 1;
        }
        match &arrival.what {
            Arriving::Event(event) => self.enter(arrival.edge, event, false),
            Arriving::Replayed(event) => self.enter(arrival.edge, event, true),
            Arriving::Progress(progress) => self.enter_progress(arrival.edge, progress),
            Arriving::Lightweight(lightweight) => {
                if let Some(sink) = self.enter_lightweight(arrival.edge, lightweight) {
                    let next = self.forwarded(sink, lightweight);
                    self.arrive_lightweight(sink, next, true);
                }
            }
        }
    }

    /// Pass an event to a node or a connection.
    fn enter(&mut self, by: u32, event: &Arc<Event>, replay: bool) {
        let Some(edge) = self.edges.get_mut(&by) else {
            return;
        };
        edge.note_size(event.payload.as_deref().map_or(0, <[u8]>::len));
        edge.ledger.count(event, replay);
        let route = edge.route;
        match edge.kind {
            Kind::Port(id, stage, port, _) => {
                let Some(node) = self.nodes.get_mut(&id) else {
                    return;
                };
                node.entered = event.id();
                let codec = self.routes[route].codec;
                let value = if node
                    .stages
                    .get(stage)
                    .is_some_and(|at| at.traits.takes_events)
                {
                    Value::Event(event.clone(), codec, route as u32)
                } else {
                    Value::of(event, codec, route)
                };
                let from = if replay { 0 } else { by };
                let mut item = Item::enter(event, value, from);
                if replay {
                    // The event may come from an earlier run whose clock was ahead.
                    item.ingest = item.ingest.min(self.clock);
                }
                if event.seq_link != 0 {
                    enter_remote(&mut item, &mut self.out);
                }
                self.stack.push(Work {
                    node: id,
                    stage,
                    port,
                    load: Load::Item(item),
                });
            }
            Kind::Forward(sink, propagate) => self.forward(by, (sink, propagate), event),
            Kind::Direct | Kind::Queue(_) | Kind::Mail(_) => {}
        }
    }

    /// Publish an event on the sink of a connection.
    pub(super) fn forward(&mut self, edge: u32, to: (usize, bool), event: &Event) {
        if self.may_forward(edge, to, event.id(), event.taints) {
            if let Some(device) = self.edges[&edge].device.clone() {
                return self.arrive_from_device(to.0, event, &device);
            }
            let mut item = Item::enter(event, Value::forwarded(event), 0);
            if event.seq_link != 0 {
                enter_remote(&mut item, &mut self.out);
            }
            let name = self.edges[&edge].label.clone();
            self.emit(to.0, item, event.payload.clone(), name, true);
        }
    }

    /// Whether a connection can forward an event. If not, this counts the reason.
    #[inline]
    pub(super) fn may_forward(
        &mut self,
        edge: u32,
        (sink, propagate): (usize, bool),
        id: EventId,
        taints: u64,
    ) -> bool {
        // Without backpressure, an event for which the readers of the sink have no room is dropped here.
        if !propagate && !self.has_credit(sink) {
            let what = Fate::Dropped(DropReason::OverflowNewest);
            self.account(edge, Move { edge, id, what });
            return false;
        }
        self.within(edge, sink, taints)
    }

    /// Number a result and let it arrive, as a lightweight event if possible.
    fn emit(
        &mut self,
        route: usize,
        item: Item,
        payload: Option<Payload>,
        operator: Arc<str>,
        last: bool,
    ) {
        let id = self.next_id(route);
        match payload {
            Some(payload) if self.is_unread(route) && LightweightEvent::fits(&item, &id) => {
                let mut lightweight = LightweightEvent::derived(&item, id, payload, operator);
                self.number(route, &mut lightweight);
                self.arrive_lightweight(route, lightweight, last);
            }
            payload => {
                let event = self.derive(route, item, payload, operator);
                self.arrive(route, &event);
            }
        }
    }

    /// Pass an item through consecutive stages, as long as each stage emits exactly one item.
    fn work(&mut self, work: Work) -> Option<TurnAction> {
        let Work {
            node: id,
            mut stage,
            mut port,
            load,
        } = work;
        let mut item = match load {
            Load::Item(item) => item,
            Load::Progress(progress) => {
                self.pass_progress(id, (stage, port), *progress);
                return None;
            }
        };
        let node = self.nodes.get_mut(&id)?;
        while let Some(at) = node.stages.get_mut(stage) {
            at.received += u64::from(!matches!(port, RESUME | FEEDBACK));
            if !at.admits(&mut item, &self.out) {
                return None;
            }
            if let (Some(tracker), 0) = (&mut at.progress_tracker, port)
                && let Some(progress) = tracker.progress_of(&item)
            {
                // It is processed after everything that the item causes in this node.
                self.stack.push(Work {
                    node: id,
                    stage,
                    port,
                    load: Load::Progress(Box::new(progress)),
                });
            }
            if let Some(gap) = at.gap_behind(&item) {
                let load = Load::Progress(Box::new(gap));
                self.stack.push(Work {
                    node: id,
                    stage,
                    port,
                    load,
                });
            }
            let (timed, position) = (at.traits.timed, at.position_of(&item));
            let operator = match &mut at.run {
                Run::Foreign(function) => {
                    let function = Some(*function);
                    if stage == 1 && node.actor_inbox().is_some() {
                        return Some(TurnAction::Tick(id, item.into()));
                    }
                    return Some(TurnAction::Apply(Box::new(Call {
                        node: id,
                        stage,
                        function,
                        item,
                    })));
                }
                Run::Native(operator) => operator,
            };
            self.out.more = node.waiting.len() > 1
                && node
                    .waiting
                    .iter()
                    .zip(&node.inputs)
                    .any(|(waiting, input)| *waiting > 0 && (input.1, input.2) != (stage, port));
            let span = self.tracer.of_item(&item);
            if at.gaps.is_empty() {
                operator.on_item(port, item, &mut self.out);
            } else {
                at.gaps
                    .on_item(operator.as_mut(), port, item, &mut self.out);
            }
            if timed && let Some(deadline) = operator.deadline() {
                self.due = self.due.min(deadline);
            }
            let Some(next) = self.out.take_one() else {
                if let Some(span) = span.filter(|_| !self.out.failures.is_empty()) {
                    self.record_failed_stage(id, stage, *span);
                }
                let failed = position.filter(|_| !self.out.failures.is_empty());
                self.spill(id, stage);
                if let Some(position) = failed {
                    self.pass_failure(id, (stage, port), &position);
                }
                return None;
            };
            (item, stage, port) = (next, stage + 1, 0);
        }
        self.finish(id, item)
    }

    /// Collect what an operator emitted, counted and dropped.
    pub(super) fn spill(&mut self, id: u32, stage: usize) {
        if self.needs_gaps && self.out.is_durable() {
            self.apply_input_gaps(id, stage);
        }
        let mut out = std::mem::take(&mut self.out);
        for entry in out.moves.drain(..) {
            self.account(id, entry);
        }
        for why in out.failures.drain(..) {
            self.fail_at(id, stage, why);
        }
        for (why, result) in out.failed_results.drain(..) {
            self.record_failure(id, None, &why, Some(result));
            self.count_failure_of(id, why);
        }
        let below = self.stack.len();
        for emitted in out.emitted() {
            let (stage, port, load) = match emitted {
                Emitted::Progress(progress) => (stage + 1, 0, Load::Progress(Box::new(progress))),
                Emitted::Item(MAIN, item) => (stage + 1, 0, Load::Item(item)),
                Emitted::Item(RESUME, item) => (stage, RESUME, Load::Item(item)),
                Emitted::Item(FEEDBACK, item) => {
                    (stage.saturating_sub(2), FEEDBACK, Load::Item(item))
                }
                Emitted::Item(side, item) => {
                    self.give_side(id, stage, side, item);
                    continue;
                }
            };
            self.stack.push(Work {
                node: id,
                stage,
                port,
                load,
            });
        }
        // The item pushed last is processed first.
        self.stack[below..].reverse();
        self.out = out;
        self.attend(id);
    }

    #[inline]
    pub(super) fn account(&mut self, id: u32, entry: Move) {
        let Move {
            edge,
            id: event,
            what,
        } = entry;
        if let Fate::Dropped(reason) | Fate::DroppedHeld(reason) = what
            && let Some(node) = self.nodes.get_mut(&id)
        {
            node.dropped[reason as usize] += 1;
        }
        let Some(edge) = self.edges.get_mut(&edge) else {
            return;
        };
        let row = edge.ledger.row(event.producer, event.incarnation);
        match what {
            Fate::Held => {
                row.delivered -= 1;
                row.pending += 1;
            }
            Fate::Released => {
                row.pending -= 1;
                row.delivered += 1;
            }
            Fate::Dropped(reason) => {
                row.delivered -= 1;
                row.dropped[reason as usize] += 1;
            }
            Fate::DroppedHeld(reason) => row.drop_pending(reason, 1),
        }
    }

    /// Handle an item that has passed the last stage.
    fn finish(&mut self, id: u32, item: Item) -> Option<TurnAction> {
        let node = self.nodes.get(&id)?;
        let stage = node.stages.len();
        if item.is_provisional && node.sink == Sink::Host {
            return None;
        }
        if let Sink::Route(route) = node.sink
            && let Some(payload) = item.value.encode(self.routes[route].codec, route)
        {
            self.land_encoded(id, route, item, payload, true);
            return None;
        }
        Some(TurnAction::Apply(Box::new(Call {
            node: id,
            stage,
            function: None,
            item,
        })))
    }

    /// Publish an item on a route.
    pub(super) fn land(&mut self, id: u32, route: usize, item: Item) {
        match item.value.encode(self.routes[route].codec, route) {
            Some(payload) => self.land_encoded(id, route, item, payload, false),
            None => self.fail(id, "a result does not fit the schema of its route".into()),
        }
    }

    pub(super) fn land_encoded(
        &mut self,
        id: u32,
        route: usize,
        item: Item,
        payload: Payload,
        last: bool,
    ) {
        self.land_result(id, route, item, payload, Timing { now: false, last });
    }

    /// Count a result of a node. Returns the node, unless the route does not take the result.
    #[inline]
    pub(super) fn count_result(&mut self, id: u32, route: usize, taints: u64) -> Option<&Node> {
        if self.routes[route].expires <= self.now {
            self.nodes.get_mut(&id)?.dropped[DropReason::Expired as usize] += 1;
            return None;
        }
        if !self.within(id, route, taints) {
            return None;
        }
        let node = self.nodes.get_mut(&id)?;
        node.emitted += 1;
        Some(node)
    }

    /// Publish a result.
    pub(super) fn land_result(
        &mut self,
        id: u32,
        route: usize,
        item: Item,
        payload: Payload,
        timing: Timing,
    ) {
        let Some(node) = self.count_result(id, route, item.taints) else {
            return;
        };
        let name = node.name.clone();
        if timing.now || !node.boundary {
            self.emit(route, item, Some(payload), name, timing.last);
        } else if !self.begin_turn(route, item, Some(payload), name) {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.dropped[DropReason::OverflowNewest as usize] += 1;
            }
            self.fail(id, "the input queue of the graph is full".into());
        }
    }

    /// Pass the result of a `Call` back.
    pub fn resume(&mut self, call: Call, outcome: Outcome) {
        let Call {
            node: id,
            stage,
            function,
            mut item,
        } = call;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        match (outcome, function) {
            (Outcome::Failed(mut why), _) => {
                if !item.is_provisional {
                    self.pass_failure(id, (stage, 0), &item.position());
                }
                self.record_failure(id, Some(stage), &why, Some((item.key.clone(), item.time)));
                if self.gets_collected(id, stage) && !self.is_supervised() {
                    why = about_result(&why, item.key.as_deref(), item.time);
                }
                self.count_failure_of(id, why);
            }
            (Outcome::Discard, None) => node.emitted += 1,
            (Outcome::Discard, Some(_)) => {}
            (Outcome::Value(value), None) => {
                if let Sink::Route(route) = node.sink {
                    self.land(id, route, item.with(value));
                }
            }
            (Outcome::Value(value), Some(_)) => {
                self.stack.push(Work::behind(id, stage, item.with(value)));
            }
            (Outcome::Key(key, how), _) => match item.regroup(&key, how) {
                Ok(()) => self.stack.push(Work::behind(id, stage, item)),
                Err(fault) => {
                    self.pass_failure(id, (stage, 0), &item.position());
                    self.fail_at(id, stage, fault.into());
                }
            },
            (Outcome::Time(time), _) => {
                item.time = time;
                self.stack.push(Work::behind(id, stage, item));
            }
            (Outcome::Values(values), _) => {
                let item = item.made();
                for value in values.into_iter().rev() {
                    let item = item.clone().with(value);
                    self.stack.push(Work::behind(id, stage, item));
                }
            }
        }
        // Continue at once, so that new deadlines are known when the caller reads its clock next.
        while self.next.is_none()
            && self.unencoded.is_empty()
            && let Some(work) = self.stack.pop()
        {
            if let Some(step) = self.work(work) {
                self.next = Some(step);
            }
        }
    }
}

/// Adjust the origin of an event of another producer to how the graph has received it.
#[inline]
pub(super) fn enter_remote(item: &mut Item, out: &mut Out) {
    if let Some(batch) = &mut out.batch {
        if let Some(origins) = &mut batch.origins {
            origins.insert(item.key.clone(), item.origin.counted());
        }
        item.origin = OriginId::remote(BATCH_PRODUCER, BATCH_PRODUCER, 0).into();
    } else if out.is_live || !out.gets_reports {
        item.origin.make_implicit();
        item.origin.epoch = 0;
    } else if out.is_durable() && is_ahead(item.time, &item.origin, out.storage_time()) {
        item.origin.flags |= AHEAD;
    }
}

impl crate::counters::Ledger {
    /// Count one event as delivered or replayed.
    pub(super) fn count(&mut self, event: &Event, replay: bool) {
        let EventId {
            producer,
            incarnation,
            ..
        } = event.id();
        let row = self.row(producer, incarnation);
        if replay {
            row.replayed += 1;
        } else {
            row.offered += 1;
            row.delivered += 1;
        }
    }
}

//! Moves a run through the graph: batches go from stage to stage, from node to node by rank, and become events of
//! routes.
//!
//! The run stops when a callback has to be called, and continues with its results. Calls of direct observers and
//! reports of failures are sorted by the value of the run that caused them.

use std::collections::VecDeque;
use std::sync::Arc;

use super::admission::admitted;
use super::blame::about_result;
use super::newest::last_of_keys;
use super::turn::enter_remote;
use super::{Engine, Kind, Outcome, TurnAction};
use crate::chunk::{Batch, Chunk, Column, Landing, Mark};
use crate::event::Event;
use crate::item::Item;
use crate::node::{self, Sink};
use crate::operator::{Emitted, MAIN, Ran};
use crate::value::Value;

/// Events, each with the index of the value in the run that caused it.
type Elements = Vec<(u32, Arc<Event>)>;

/// Events that were published on a route.
#[derive(Clone)]
#[allow(clippy::large_enum_variant, reason = "a few for each run")]
pub(super) enum Load {
    Chunk(Chunk, Landing),
    Events(Elements),
    Mark(Mark),
}

struct Arrival {
    rank: u32,
    order: u32,
    edge: u32,
    loads: Vec<Load>,
}

/// A run that is being processed.
#[derive(Default)]
pub(super) struct Execution {
    /// A run that has not started: (route, steady time, values).
    pub(super) start: Option<(usize, i64, Load)>,
    arrivals: Vec<Arrival>,
    order: u32,
    /// Calls of direct observers: (index of the value that caused the call, order of arrival, edge, event).
    observed: Vec<(u32, u32, u32, Arc<Event>)>,
    /// Failures of nodes: (index of the value that caused it, node, message).
    failed: Vec<(u32, u32, String)>,
}

/// A callback to run on many items.
#[derive(Debug)]
pub struct RunCall {
    /// The node that the callback belongs to.
    pub node: u32,
    /// The index of the callback. None: encode the values for the sink, or pass them to the node's observer.
    pub function: Option<usize>,
    /// The items to call it with.
    pub batches: Vec<Batch>,
    /// The stage of the node.
    pub stage: usize,
}

/// The results of a callback for a batch.
#[derive(Debug)]
pub enum Made {
    /// Results for a chunk: the rows that pass (None: all), their new values, and the rows that failed.
    Column(Option<Vec<u32>>, Column, Vec<(u32, String)>),
    /// One result for each item.
    Each(Vec<Outcome>),
}

/// What a stage has emitted for the batches of a run.
#[derive(Default)]
struct Outputs {
    batches: Vec<Batch>,
    /// Items of side outputs: (output, index of the value that caused it, item).
    sides: Vec<(usize, u32, Item)>,
}

impl Outputs {
    fn add(&mut self, row: u32, emitted: Emitted) {
        match (emitted, self.batches.last_mut()) {
            (Emitted::Item(MAIN, item), Some(Batch::Items(items))) => items.push((row, item)),
            (Emitted::Item(MAIN, item), _) => self.batches.push(Batch::Items(vec![(row, item)])),
            (Emitted::Item(side, item), _) => self.sides.push((side, row, item)),
            (Emitted::Progress(progress), _) => {
                self.batches.push(Batch::Mark(Mark { row, progress }));
            }
        }
    }
}

impl Execution {
    /// Create a run that starts when it gets its turn.
    pub(super) fn waiting(route: usize, ingest: i64, load: Load) -> Self {
        Self {
            start: Some((route, ingest, load)),
            ..Self::default()
        }
    }
}

impl Engine {
    /// Assign numbers to this many events of a route.
    pub(super) fn landing(
        &mut self,
        route: usize,
        operator: Option<Arc<str>>,
        events: usize,
    ) -> Landing {
        let first = self.next_id(route);
        let r = &mut self.routes[route];
        r.next_seq += events as u64;
        r.has_given_times |= operator.is_some();
        Landing {
            first,
            index: route,
            codec: r.codec,
            marks: r.marks,
            is_intermediate: r.is_intermediate,
            epoch: operator.as_ref().map_or(0, |_| r.epoch),
            operator,
            link: None,
        }
    }

    /// Process everything that has arrived, until the end of the run or the next callback.
    pub(super) fn travel(&mut self, mut execution: Execution) {
        self.settle_leads();
        while self.next.is_none() {
            let first = |a: &&Arrival| (a.rank, a.order);
            let Some(next) = execution.arrivals.iter().min_by_key(first).map(|a| a.order) else {
                return self.end(execution);
            };
            let place = execution.arrivals.iter().position(|a| a.order == next);
            let arrival = execution.arrivals.swap_remove(place.unwrap_or(0));
            self.enter_run(&mut execution, arrival);
        }
        self.execution = Some(Box::new(execution));
    }

    /// Finish the run: queue failures and calls of observers, in the order of the values that caused them.
    fn end(&mut self, mut execution: Execution) {
        execution.failed.sort_by_key(|failed| failed.0);
        for (_, id, why) in execution.failed {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.failed += 1;
                node.entered = crate::event::EventId::default();
            }
            self.record_failure(id, None, &why, None);
            self.failures.push_back((id, why));
        }
        execution.observed.sort_by_key(|call| (call.0, call.1));
        let calls = execution.observed.into_iter();
        self.observers
            .extend(calls.map(|(_, _, edge, event)| (edge, event, false)));
    }

    /// Store new events of a route and queue them for its readers.
    pub(super) fn land_loads(&mut self, execution: &mut Execution, route: usize, loads: Vec<Load>) {
        let (mut ports, mut others) = (Vec::new(), Vec::new());
        for id in &self.routes[route].edges {
            match self.edges.get(id).map(|edge| &edge.kind) {
                Some(Kind::Port(..) | Kind::Forward(..)) => ports.push(*id),
                _ => others.push(*id),
            }
        }
        if self.queue_table(&others, &loads) {
            others.clear();
        }
        self.keep_loads(route, &loads, !others.is_empty(), |engine, made| {
            let last = others.pop();
            for id in others {
                execution.order += 1;
                engine.show(execution, id, made.iter().cloned());
            }
            if let Some(id) = last {
                execution.order += 1;
                engine.show(execution, id, made.into_iter());
            }
        });
        let mut loads = Some(loads);
        let last = ports.last().copied();
        for id in ports {
            execution.order += 1;
            let loads = if Some(id) == last {
                loads.take()
            } else {
                loads.clone()
            };
            execution.arrivals.push(Arrival {
                rank: self.rank_of(id),
                order: execution.order,
                edge: id,
                loads: loads.unwrap_or_default(),
            });
        }
    }

    /// Put events into queues without creating them. Returns false, and does nothing, if they are needed one by one.
    fn queue_table(&mut self, edges: &[u32], loads: &[Load]) -> bool {
        let queues = !edges.is_empty() && edges.iter().all(|id| self.ring(*id).is_some());
        let table = match loads {
            [Load::Chunk(chunk, on)] if queues => chunk.table(on).map(Arc::new),
            _ => None,
        };
        let Some(table) = table else {
            return false;
        };
        for id in edges {
            if self.ring(*id).is_some_and(|ring| ring.push_table(&table)) {
                self.wakes.push_back(*id);
            }
        }
        true
    }

    /// Add events to the history of a route. With `all`, every event object is created and passed to `with`.
    fn keep_loads(
        &mut self,
        route: usize,
        loads: &[Load],
        all: bool,
        with: impl FnOnce(&mut Self, Elements),
    ) {
        let mut made = Vec::new();
        let most = self.routes[route].history_max;
        let mut rest = loads.iter().map(Load::len).sum::<usize>();
        for load in loads {
            match load {
                Load::Chunk(chunk, on) => self.routes[route].bound.note(chunk.taints_on(on)),
                Load::Events(events) => {
                    for (_, event) in events {
                        self.record(event);
                        self.routes[route].bound.note(event.taints);
                    }
                }
                Load::Mark(_) => {}
            }
            let skip = if all { 0 } else { rest.saturating_sub(most) }.min(load.len());
            if most > 0 && load.has_keys() {
                self.routes[route].expect_keys();
                load.keyed(skip, |event| self.routes[route].note_newest(event));
            }
            load.events(skip, &mut made);
            rest -= load.len();
        }
        for (_, event) in &made[made.len() - most.min(made.len())..] {
            self.routes[route].keep(event);
        }
        if all {
            with(self, made);
        }
    }

    /// Put events into a queue, or queue the calls of a direct observer.
    fn show(
        &mut self,
        execution: &mut Execution,
        id: u32,
        made: impl Iterator<Item = (u32, Arc<Event>)>,
    ) {
        let Some(edge) = self.edges.get_mut(&id) else {
            return;
        };
        let takes_provisional = edge.takes_provisional;
        let made = made.filter(|(_, event)| takes_provisional || !event.is_provisional);
        if let Kind::Queue(ring) = &mut edge.kind {
            let mut wake = false;
            for (_, event) in made {
                wake |= ring.push(event);
            }
            if wake {
                self.wakes.push_back(id);
            }
        } else {
            let order = execution.order;
            let call = |(row, event)| (row, order, id, event);
            execution.observed.extend(made.map(call));
        }
    }

    /// Pass new events to a node or a connection.
    fn enter_run(&mut self, execution: &mut Execution, arrival: Arrival) {
        let Some(edge) = self.edges.get_mut(&arrival.edge) else {
            return;
        };
        for load in &arrival.loads {
            match load {
                Load::Chunk(chunk, on) => {
                    let row = edge.ledger.row(on.first.producer, on.first.incarnation);
                    row.offered += chunk.len() as u64;
                    row.delivered += chunk.len() as u64;
                }
                Load::Events(events) => {
                    for (_, event) in events {
                        edge.ledger.count(event, false);
                    }
                }
                Load::Mark(_) => {}
            }
        }
        let (route, label) = (edge.route, edge.label.clone());
        match edge.kind {
            Kind::Port(node, stage, port, _) => {
                let codec = self.routes[route].codec;
                let enter = |load| match load {
                    Load::Mark(mark) => Batch::Mark(mark),
                    Load::Chunk(chunk, on) => Batch::Chunk(chunk.enter(&on, arrival.edge)),
                    Load::Events(events) => {
                        if let Some(chunk) = Chunk::of_events(&events, codec, route, arrival.edge) {
                            return Batch::Chunk(chunk);
                        }
                        let item = |(row, event): (u32, Arc<Event>)| {
                            let value = Value::of(&event, codec, route);
                            let mut item = Item::enter(&event, value, arrival.edge);
                            if event.seq_link != 0 {
                                enter_remote(&mut item, &mut self.out);
                            }
                            (row, item)
                        };
                        Batch::Items(events.into_iter().map(item).collect())
                    }
                };
                let batches = arrival.loads.into_iter().map(enter).collect();
                self.run_stages(execution, node, stage, port, batches);
            }
            Kind::Forward(sink, _) => {
                let forward = |load| match load {
                    Load::Mark(_) => load,
                    Load::Chunk(chunk, on) => {
                        let mut chunk = chunk.enter(&on, 0);
                        chunk.values = chunk.values.moved(route, sink);
                        let landing = self.landing(sink, Some(label.clone()), chunk.len());
                        Load::Chunk(chunk, landing)
                    }
                    Load::Events(events) => {
                        let derive = |(row, event): (u32, Arc<Event>)| {
                            let mut item = Item::enter(&event, Value::forwarded(&event), 0);
                            if event.seq_link != 0 {
                                enter_remote(&mut item, &mut self.out);
                            }
                            let payload = event.payload.clone();
                            (row, self.derive(sink, item, payload, label.clone()))
                        };
                        Load::Events(events.into_iter().map(derive).collect())
                    }
                };
                let loads = arrival.loads.into_iter().map(forward).collect();
                self.land_loads(execution, sink, loads);
            }
            Kind::Direct | Kind::Queue(_) | Kind::Mail(_) => {}
        }
    }

    /// Pass batches through the stages of a node.
    fn run_stages(
        &mut self,
        execution: &mut Execution,
        id: u32,
        mut stage: usize,
        mut port: usize,
        mut batches: Vec<Batch>,
    ) {
        while let Some(node) = self.nodes.get_mut(&id) {
            if let Some(at) = node.stages.get_mut(stage) {
                batches = admitted(at, port, batches, &mut self.out);
            } else if node.sink == Sink::Host {
                for batch in &mut batches {
                    if let Batch::Items(items) = batch {
                        items.retain(|(_, item)| !item.is_provisional);
                    }
                }
            }
            batches.retain(|batch| !batch.is_empty());
            if batches.is_empty() {
                return;
            }
            match node.stages.get(stage).map(|stage| &stage.run) {
                None => return self.finish_run(execution, id, batches),
                Some(node::Run::Foreign(function)) => {
                    let function = Some(*function);
                    self.next = Some(TurnAction::ApplyRun(Box::new(RunCall {
                        node: id,
                        function,
                        batches,
                        stage,
                    })));
                    return;
                }
                Some(node::Run::Native(_)) => {
                    batches = self.run_native(execution, (id, stage, port), batches);
                    (stage, port) = (stage + 1, 0);
                }
            }
        }
    }

    fn run_native(
        &mut self,
        execution: &mut Execution,
        at: (u32, usize, usize),
        batches: Vec<Batch>,
    ) -> Vec<Batch> {
        let mut out = std::mem::take(&mut self.out);
        out.more = false;
        let mut done = Outputs::default();
        let mut failed_spans = Vec::new();
        let mut open: VecDeque<Batch> = batches.into();
        while let Some(batch) = open.pop_front() {
            let Some(node) = self.nodes.get_mut(&at.0) else {
                break;
            };
            let timed = (node.stages.get(at.1)).is_some_and(|stage| stage.traits.timed);
            let takes_marks = (node.stages.get(at.1)).is_some_and(node::Stage::takes_progress);
            let wants_gaps = node.stages.get(at.1).is_some_and(|stage| stage.wants_gaps);
            let Some((operator, gaps)) = node.operator_with_gaps(at.1) else {
                break;
            };
            let items = match batch {
                Batch::Mark(Mark { row, progress }) if takes_marks => {
                    operator.on_progress(at.2, progress, &mut out);
                    out.emitted().for_each(|emitted| done.add(row, emitted));
                    Vec::new()
                }
                Batch::Mark(_) => {
                    done.batches.push(batch);
                    continue;
                }
                Batch::Items(items) => items,
                Batch::Chunk(chunk) if !gaps.is_empty() => chunk.items(),
                Batch::Chunk(chunk) => match operator.on_chunk(at.2, chunk, &mut out) {
                    Ran::Done(chunk) => {
                        done.batches.push(Batch::Chunk(chunk));
                        Vec::new()
                    }
                    Ran::Items(items, rest) => {
                        for (row, emitted) in items {
                            done.add(row, emitted);
                        }
                        if let Some(rest) = rest {
                            open.push_front(Batch::Chunk(rest));
                        }
                        Vec::new()
                    }
                    Ran::Alone(rows, mut chunk) => {
                        (out.emitted()).for_each(|emitted| done.add(chunk.row(0), emitted));
                        let rows = rows.clamp(1, chunk.len());
                        if rows < chunk.len() {
                            open.push_front(Batch::Chunk(chunk.split_off(rows)));
                        }
                        chunk.items()
                    }
                },
            };
            let (mut items, mut failed) = (items.into_iter(), None);
            while failed.is_none()
                && let Some((row, item)) = items.next()
            {
                let span = self.tracer.of_item(&item);
                let position = (wants_gaps && !item.is_provisional).then(|| (row, item.position()));
                if gaps.is_empty() {
                    operator.on_item(at.2, item, &mut out);
                } else {
                    gaps.on_item(operator, at.2, item, &mut out);
                }
                failed = position.filter(|_| !out.failures.is_empty());
                failed_spans.extend(span.filter(|_| !out.failures.is_empty()));
                let before = done.sides.len();
                out.emitted().for_each(|emitted| done.add(row, emitted));
                // In the same order as `spill`: last item first.
                done.sides[before..].reverse();
                let why = out.failures.drain(..);
                execution.failed.extend(why.map(|why| (row, at.0, why)));
                let why = out.failed_results.drain(..);
                execution
                    .failed
                    .extend(why.map(|(why, _)| (row, at.0, why)));
            }
            let why = out.failed_results.drain(..);
            execution.failed.extend(why.map(|(why, _)| (0, at.0, why)));
            let faults = out.faults.drain(..);
            execution
                .failed
                .extend(faults.map(|(row, why)| (row, at.0, why.into())));
            if timed && let Some(deadline) = operator.deadline() {
                self.due = self.due.min(deadline);
            }
            for entry in out.moves.drain(..) {
                self.account(at.0, entry);
            }
            if let Some((row, position)) = failed {
                // One batch for each item, so that further failures do not move the rest again.
                (items.rev()).for_each(|item| open.push_front(Batch::Items(vec![item])));
                std::mem::swap(&mut self.out, &mut out);
                (self.failure_mark(at, row, &position).into_iter())
                    .for_each(|mark| open.push_front(mark));
                std::mem::swap(&mut self.out, &mut out);
            }
        }
        for span in failed_spans {
            self.record_failed_stage(at.0, at.1, *span);
        }
        self.out = out;
        self.run_sides(execution, at, &done.sides);
        done.batches
    }

    /// Publish the items of side outputs on their routes.
    fn run_sides(
        &mut self,
        execution: &mut Execution,
        at: (u32, usize, usize),
        items: &[(usize, u32, Item)],
    ) {
        let Some(node) = self.nodes.get(&at.0).filter(|_| !items.is_empty()) else {
            return;
        };
        let sides: Vec<_> = node
            .sides
            .iter()
            .filter(|side| side.0 == at.1)
            .map(|side| (side.1, side.2))
            .collect();
        for (side, route) in sides {
            let mine = items.iter().filter(|(of, _, _)| *of == side);
            let mine: Vec<_> = mine.map(|(_, row, item)| (*row, item.clone())).collect();
            let codec = self.routes[route].codec;
            let fits = |(_, item): &(u32, Item)| item.value.encode(codec, route).is_some();
            if !mine.iter().all(fits) {
                // The caller encodes them when the run is over.
                for (_, item) in mine {
                    self.encode_later(at.0, route, item);
                }
                continue;
            }
            let loads = vec![self.land_items(execution, at.0, route, mine)];
            self.land_loads(execution, route, loads);
        }
    }

    fn land_items(
        &mut self,
        execution: &mut Execution,
        id: u32,
        route: usize,
        items: Vec<(u32, Item)>,
    ) -> Load {
        let name = self.nodes.get(&id).map(|node| node.name.clone());
        let name = name.unwrap_or_else(|| "".into());
        let mut events = Vec::with_capacity(items.len());
        for (row, item) in items {
            match item.value.encode(self.routes[route].codec, route) {
                Some(payload) => {
                    events.push((row, self.derive(route, item, Some(payload), name.clone())));
                }
                None => execution.failed.push((
                    row,
                    id,
                    "a result does not fit the schema of its route".into(),
                )),
            }
        }
        if let Some(node) = self.nodes.get_mut(&id) {
            node.emitted += events.len() as u64;
        }
        Load::Events(events)
    }

    /// Handle batches that have passed the last stage.
    fn finish_run(&mut self, execution: &mut Execution, id: u32, batches: Vec<Batch>) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        let Sink::Route(route) = node.sink else {
            return self.call_end(id, batches);
        };
        let codec = self.routes[route].codec;
        let fits = |batch: &Batch| match batch {
            Batch::Chunk(chunk) => chunk.values.fits(chunk.len(), codec, route),
            Batch::Items(items) => items
                .iter()
                .all(|(_, item)| item.value.encode(codec, route).is_some()),
            Batch::Mark(_) => true,
        };
        if !batches.iter().all(fits) {
            return self.call_end(id, batches);
        }
        let name = node.name.clone();
        let mut loads = Vec::with_capacity(batches.len());
        for batch in batches {
            loads.push(match batch {
                Batch::Mark(mark) => Load::Mark(mark),
                Batch::Items(items) => self.land_items(execution, id, route, items),
                Batch::Chunk(mut chunk) => {
                    let len = chunk.len();
                    chunk.values = chunk.values.laid(len, codec, route);
                    if let Some(node) = self.nodes.get_mut(&id) {
                        node.emitted += len as u64;
                    }
                    let landing = self.landing(route, Some(name.clone()), len);
                    Load::Chunk(chunk, landing)
                }
            });
        }
        self.land_loads(execution, route, loads);
    }

    /// Ask the caller to encode results, or to pass them to the observer.
    fn call_end(&mut self, id: u32, batches: Vec<Batch>) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        self.next = Some(TurnAction::ApplyRun(Box::new(RunCall {
            node: id,
            function: None,
            batches,
            stage: node.stages.len(),
        })));
    }

    /// Pass the results of a `RunCall` back, one for each of its batches.
    pub fn resume_run(&mut self, call: RunCall, made: Vec<Made>) {
        let Some(mut execution) = self.execution.take() else {
            return;
        };
        let RunCall {
            node: id,
            function,
            batches,
            stage,
        } = call;
        let mut next = Vec::with_capacity(batches.len());
        let mut taken = 0;
        for (batch, made) in batches.into_iter().zip(made) {
            match (batch, made) {
                (mark @ Batch::Mark(_), _) => next.push(mark),
                (Batch::Chunk(mut chunk), Made::Column(picks, values, failed)) => {
                    let lost = failed.iter().filter_map(|(row, _)| {
                        let item = chunk.item_with(*row as usize, Value::None);
                        let row = chunk.row(*row as usize);
                        Some((
                            row,
                            self.failure_mark((id, stage, 0), row, &item.position())?,
                        ))
                    });
                    let mut lost: Vec<_> = lost.collect();
                    let row = |(row, why)| (chunk.row(row as usize), id, why);
                    execution.failed.extend(failed.into_iter().map(row));
                    if let Some(picks) = picks {
                        chunk.values = Column::Same(Value::None);
                        chunk.keep(picks);
                    }
                    chunk.values = values;
                    if lost.is_empty() {
                        next.push(Batch::Chunk(chunk));
                        continue;
                    }
                    let items = chunk.items().into_iter();
                    lost.extend(items.map(|item| (item.0, Batch::Items(vec![item]))));
                    lost.sort_by_key(|(row, _)| *row);
                    next.extend(lost.into_iter().map(|(_, batch)| batch));
                }
                (batch, Made::Each(outcomes)) => {
                    let mut items = Vec::with_capacity(outcomes.len());
                    for ((row, item), mut outcome) in batch.into_items().into_iter().zip(outcomes) {
                        taken += u64::from(matches!(outcome, Outcome::Discard));
                        if let Outcome::Failed(why) = &mut outcome
                            && self.gets_collected(id, stage)
                        {
                            *why = about_result(why, item.key.as_deref(), item.time);
                        }
                        let position = (!item.is_provisional).then(|| item.position());
                        let failed = outcome_of(item, outcome, |item| items.push((row, item)));
                        if let Some(position) = position.filter(|_| failed.is_some())
                            && let Some(mark) = self.failure_mark((id, stage, 0), row, &position)
                        {
                            next.extend([Batch::Items(std::mem::take(&mut items)), mark]);
                        }
                        execution.failed.extend(failed.map(|why| (row, id, why)));
                    }
                    next.push(Batch::Items(items));
                }
                (Batch::Items(_), Made::Column(..)) => {}
            }
        }
        if function.is_some() {
            self.run_stages(&mut execution, id, stage + 1, 0, next);
        } else if let Some(node) = self.nodes.get_mut(&id) {
            node.emitted += taken;
            if node.sink != Sink::Host {
                // The values that the caller has encoded now fit.
                self.finish_run(&mut execution, id, next);
            }
        }
        self.travel(*execution);
    }
}

/// Apply the result of a callback to one item. Returns the error message if it failed.
fn outcome_of(mut item: Item, outcome: Outcome, mut emit: impl FnMut(Item)) -> Option<String> {
    match outcome {
        Outcome::Value(value) => emit(item.with(value)),
        Outcome::Values(values) => {
            let item = item.made();
            for value in values {
                emit(item.clone().with(value));
            }
        }
        Outcome::Key(key, how) => match item.regroup(&key, how) {
            Ok(()) => emit(item),
            Err(fault) => return Some(fault.into()),
        },
        Outcome::Time(time) => {
            item.time = time;
            emit(item);
        }
        Outcome::Discard => {}
        Outcome::Failed(why) => return Some(why),
    }
    None
}

impl Load {
    fn len(&self) -> usize {
        match self {
            Self::Chunk(chunk, _) => chunk.len(),
            Self::Events(events) => events.len(),
            Self::Mark(_) => 0,
        }
    }

    fn has_keys(&self) -> bool {
        match self {
            Self::Chunk(chunk, _) => chunk.keys.is_some(),
            Self::Events(events) => events.iter().any(|(_, event)| event.key.is_some()),
            Self::Mark(_) => false,
        }
    }

    /// Pass those of the first `rows` events that may be the newest of their key to `with`, in order.
    fn keyed(&self, rows: usize, mut with: impl FnMut(&Arc<Event>)) {
        match self {
            Self::Chunk(chunk, on) => {
                let keys = chunk.keys.iter();
                for row in keys.flat_map(|keys| last_of_keys(keys, rows)) {
                    with(&Arc::new(chunk.event(row, on)));
                }
            }
            Self::Events(events) => {
                for (_, event) in &events[..rows] {
                    with(event);
                }
            }
            Self::Mark(_) => {}
        }
    }

    /// Append the events after the first `skip` to `into`.
    fn events(&self, skip: usize, into: &mut Elements) {
        match self {
            Self::Chunk(chunk, on) => {
                let made = |row| (chunk.row(row), Arc::new(chunk.event(row, on)));
                into.extend((skip..chunk.len()).map(made));
            }
            Self::Events(events) => into.extend_from_slice(&events[skip..]),
            Self::Mark(_) => {}
        }
    }
}

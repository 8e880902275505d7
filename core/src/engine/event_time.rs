//! How the progress of origins moves through the graph, and what the caller can tell the stages on event time besides
//! events. The caller does so between turns, and then calls `step` until it returns `Idle`.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::turn::{Arriving, Load, Work};
use super::{Engine, Kind};
use crate::chunk::{Batch, Mark};
use crate::event::{Event, EventId};
use crate::gap::{AT_NEXT_EVENT, AT_WATERMARK, Cause, Gap, Scope};
use crate::item::{Item, Position};
use crate::node::{Hop, Sink};
use crate::operator::traits::Keeps;
use crate::operator::watermark::{Beat, Waiting};
use crate::operator::{Announcer, Operator, Out, ProducerFaults};
use crate::origin::{Origin, WriterId};
use crate::progress::{News, Progress};
use crate::value::Value;

/// The node, the writer and the id of each gap, and whether it is filled.
pub(super) type CycledGaps = BTreeSet<(u32, WriterId, u64, bool)>;
/// Ends a cycle whose stages give a gap another id in each round.
const CYCLED_GAPS_MAX: usize = 1 << 16;

impl Engine {
    /// Tell each stage what the later ones need of it, if the graph has changed.
    #[inline]
    pub(super) fn settle_leads(&mut self) {
        if self.leads_topology != self.topology {
            self.leads_topology = self.topology;
            if self.has_watermarks {
                self.connect_stages();
            }
        }
    }

    #[cold]
    fn connect_stages(&mut self) {
        self.settle_ranks();
        self.assign_repairs();
        self.assign_own_keys();
        let boundaries = self.nodes.iter().filter(|(_, node)| node.boundary);
        let cyclic = self.cyclic_nodes(boundaries.map(|(id, _)| *id).collect());
        for (id, node) in &mut self.nodes {
            node.blocks_progress = cyclic.contains(id);
        }
        // Readers come before writers, and a route before the nodes that write it.
        let routes = self.routes.iter().enumerate();
        let mut order: Vec<_> = routes.map(|(at, r)| (r.rank, true, at)).collect();
        order.extend((self.nodes.iter()).map(|(id, node)| (node.rank, false, *id as usize)));
        order.sort_unstable();
        self.routes.iter_mut().for_each(|route| route.beat = None);
        // Behind a boundary, the ranks begin again.
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for &(_, is_route, at) in order.iter().rev() {
                if is_route {
                    let known = self.routes[at].beat;
                    let beat = known.into_iter().chain(self.beat_of(at)).reduce(Beat::with);
                    has_changed |= beat != known;
                    self.routes[at].beat = beat;
                } else if let Some(node) = self.nodes.get_mut(&(at as u32)) {
                    node.connect(at as u32, self.out.batch.is_some(), |route| {
                        self.routes[route].beat
                    });
                }
            }
        }
    }

    /// Return those of the nodes whose results can return to them.
    fn cyclic_nodes(&self, mut nodes: HashSet<u32>) -> HashSet<u32> {
        let mut before = HashMap::new();
        nodes.retain(|id| {
            let (mut open, mut seen) = (vec![*id], HashSet::new());
            while let Some(node) = open.pop() {
                let writers = before
                    .entry(node)
                    .or_insert_with(|| self.nodes_before(node));
                open.extend(writers.iter().filter(|writer| seen.insert(**writer)));
            }
            seen.contains(id)
        });
        nodes
    }

    /// Return how often the readers of a route want to hear of progress.
    fn beat_of(&self, route: usize) -> Option<Beat> {
        let edges = self.routes[route].edges.iter();
        let beats = edges.filter_map(|id| match self.edges[id].kind {
            Kind::Forward(sink, _) => self.routes[sink].beat,
            Kind::Port(node, stage, port, _) => self.nodes[&node].beat_at(stage, port),
            _ => None,
        });
        beats.reduce(Beat::with)
    }

    /// Queue progress for the readers of a route, behind the events that wait for them.
    pub(super) fn line_up_progress(&mut self, route: usize, progress: &Progress) {
        if self.routes[route].beat.is_some() {
            for place in 0..self.routes[route].edges.len() {
                let id = self.routes[route].edges[place];
                if let Kind::Forward(..) | Kind::Port(..) = self.edges[&id].kind {
                    self.line_up(id, Arriving::Progress(Box::new(progress.clone())));
                }
            }
        }
    }

    /// Pass progress to a node or a connection.
    pub(super) fn enter_progress(&mut self, edge: u32, progress: &Progress) {
        let Some(edge) = self.edges.get(&edge) else {
            return;
        };
        match edge.kind {
            Kind::Port(node, stage, port, _) => self.stack.push(Work {
                node,
                stage,
                port,
                load: Load::Progress(Box::new(progress.clone())),
            }),
            Kind::Forward(sink, _) => {
                let mut progress = progress.clone();
                if let Some(device) = &edge.device {
                    super::placeholders::progress_of_device(&mut progress, device);
                }
                self.line_up_progress(sink, &progress);
            }
            _ => {}
        }
    }

    /// Let the gap of an item enter the stage that has failed for it.
    #[cold]
    pub(super) fn pass_failure(
        &mut self,
        node: u32,
        (stage, port): (usize, usize),
        item: &Position,
    ) {
        if self.has_watermarks {
            let load = Load::Progress(Box::new(self.out.gap_of(Cause::DeadLetter, item)));
            self.stack.push(Work {
                node,
                stage,
                port,
                load,
            });
        }
    }

    /// Like `pass_failure`, for a row of a run. Returns the gap as it has entered the stage, unless nothing needs it.
    #[cold]
    pub(super) fn failure_mark(
        &mut self,
        at: (u32, usize, usize),
        row: u32,
        item: &Position,
    ) -> Option<Batch> {
        let node = self.nodes.get_mut(&at.0).filter(|_| self.has_watermarks)?;
        let mut progress = self.out.gap_of(Cause::DeadLetter, item);
        let hop =
            (node.stages.get_mut(at.1)).map(|stage| stage.hop(at.2, &mut progress, &mut self.out));
        (hop != Some(Hop::Stop)).then_some(Batch::Mark(Mark { row, progress }))
    }

    /// Pass progress through the stages of a node.
    pub(super) fn pass_progress(&mut self, id: u32, at: (usize, usize), mut progress: Progress) {
        let (mut stage, mut port) = at;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if let (News::Gap(gap), 1) = (&progress.news, port)
            && let Some(operator) = node.operator(stage).filter(|_| self.repaired.is_some())
        {
            operator.on_table_gap(progress.origin.writer(), gap, &mut self.out);
        }
        while let Some(at) = node.stages.get_mut(stage) {
            match at.hop(port, &mut progress, &mut self.out) {
                Hop::Next => (stage, port) = (stage + 1, 0),
                Hop::Stop => return,
                Hop::Sides => return self.pass_to_sides(id, &progress),
                Hop::Take => {
                    if let Some(operator) = node.operator(stage) {
                        operator.on_progress(port, progress, &mut self.out);
                        self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
                    }
                    return self.spill(id, stage);
                }
            }
        }
        if let (Sink::Route(route), blocks) = (node.sink, node.blocks_progress)
            && (!blocks || self.passes_cycle(id, &progress))
        {
            self.line_up_progress(route, &progress);
        }
    }

    fn pass_to_sides(&mut self, id: u32, progress: &Progress) {
        let node = &self.nodes[&id];
        let routes: Vec<_> = node.sides.iter().map(|side| side.2).collect();
        if !node.blocks_progress || self.passes_cycle(id, progress) {
            for route in routes {
                self.line_up_progress(route, progress);
            }
        }
    }

    /// Whether progress is a gap that has not passed this boundary of a cycle yet.
    fn passes_cycle(&mut self, id: u32, progress: &Progress) -> bool {
        let News::Gap(gap) = &progress.news else {
            return false;
        };
        self.out.is_durable()
            && self.cycled_gaps.len() < CYCLED_GAPS_MAX
            && self
                .cycled_gaps
                .insert((id, progress.origin.writer(), gap.id, gap.is_filled))
    }

    /// Taint what a stage has emitted. The gaps of an actor go to all its outputs.
    pub(super) fn apply_input_gaps(&mut self, id: u32, stage: usize) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if let Some((operator, gaps)) = node.operator_with_gaps(stage)
            && !gaps.is_empty()
        {
            gaps.taint(operator, &mut self.out);
            if node.stages[stage].traits.has_side_results {
                for (_, progress) in std::mem::take(&mut self.out.progress) {
                    self.pass_to_sides(id, &progress);
                }
            }
        }
    }

    /// Prepare for the next durable input. A graph without any does not pay for `InputGaps`.
    fn expect_gaps(&mut self) {
        self.cycled_gaps.clear();
        if self.needs_gaps && !std::mem::replace(&mut self.has_watermarks, true) {
            self.connect_stages();
        }
    }

    /// Whether `push_progress` has an effect for a route.
    pub fn wants_progress(&mut self, route: usize) -> bool {
        self.expect_gaps();
        self.settle_leads();
        self.routes[route].beat.is_some()
    }

    /// Deliver the progress of remote origins on a route.
    pub fn push_progress(&mut self, route: usize, all: &[Progress]) {
        self.expect_gaps();
        self.settle_leads();
        self.out.gets_reports = true;
        for progress in all {
            if let News::Gap(gap) = &progress.news {
                self.out.found(progress.origin.writer(), gap);
            }
            self.line_up_progress(route, progress);
        }
    }

    /// Deliver a gap of a rebuilt state to the readers of a route, or only to one node. `take_gaps` does not return it.
    pub fn push_rebuild_gap(&mut self, route: usize, reader: Option<u32>, gap: &Progress) {
        self.expect_gaps();
        self.settle_leads();
        let Some(reader) = reader else {
            return self.line_up_progress(route, gap);
        };
        for place in 0..self.routes[route].edges.len() {
            let id = self.routes[route].edges[place];
            if matches!(self.edges[&id].kind, Kind::Port(node, ..) if node == reader) {
                self.line_up(id, Arriving::Progress(Box::new(gap.clone())));
            }
        }
    }

    /// Tell the readers of a live route that events of a producer are lost, from its last event up to its next one.
    ///
    /// * `id`: tells the gap from the others of that producer
    pub fn push_live_loss(&mut self, route: usize, all: WriterId, id: u64) {
        let gap = Gap {
            id,
            root: all.producer,
            ..Gap::new(Cause::Lost, Scope::Writer, AT_WATERMARK, AT_NEXT_EVENT)
        };
        if self.out.is_durable() {
            self.out.found(all, &gap);
        }
        let progress = Progress {
            origin: all.origin(0),
            epoch: 0,
            news: News::Gap(gap),
        };
        self.settle_leads();
        self.line_up_progress(route, &progress);
    }

    /// Return the gaps that have entered the graph or were found in it since the last call.
    pub fn take_gaps(&mut self) -> Vec<(WriterId, Gap)> {
        std::mem::take(&mut self.out.gaps)
    }

    /// Give the lookups in a route stored versions of their table, ahead of a replay. Returns whether there are any lookups.
    pub fn preload_table(&mut self, route: usize, events: &[&Event]) -> bool {
        let lookups = self.lookups_in(route);
        for &(id, stage) in &lookups {
            for event in (events.iter()).filter(|it| !it.is_provisional && !it.is_withdrawal()) {
                let item = self.version_of(route, event);
                if let Some(lookup) = self.nodes.get_mut(&id).and_then(|it| it.operator(stage)) {
                    lookup.preload(item);
                }
            }
        }
        !lookups.is_empty()
    }

    /// Return an event of a table as an item. It has the id of its first version, by which a revision finds it.
    pub(super) fn version_of(&self, route: usize, event: &Event) -> Item {
        let mut item = Item::enter(event, Value::of(event, self.routes[route].codec, route), 0);
        item.origin = Origin::of_remote(event);
        if event.version().is_some() {
            (item.id, item.lineage.parents) = (event.first_id(), vec![event.id().range()]);
        }
        item
    }

    /// Return the stages whose table is a route.
    pub(super) fn lookups_in(&self, route: usize) -> Vec<(u32, usize)> {
        // The port of an actor has a route of its own, to which the table is forwarded.
        let mut routes = vec![route];
        let mut edges = Vec::new();
        let mut visited = 0;
        while let Some(&reached) = routes.get(visited) {
            visited += 1;
            for edge in &self.routes[reached].edges {
                match self.edges[edge].kind {
                    Kind::Forward(sink, _) if !routes.contains(&sink) => routes.push(sink),
                    _ => edges.push(*edge),
                }
            }
        }
        let ports = edges.iter().filter_map(|edge| match self.edges[edge].kind {
            Kind::Port(id, stage, 1, _) => Some((id, stage)),
            _ => None,
        });
        let is_lookup = |at: &_| {
            self.traits_of(*at)
                .is_some_and(|it| it.keeps == Keeps::Table)
        };
        ports.filter(is_lookup).collect()
    }

    /// Let the gaps that end up to a time taint no further state.
    pub fn accept_gaps(&mut self, until: i64) {
        for (id, stage) in self.stages_in_order() {
            let operator = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.operator_with_gaps(stage));
            if let Some((operator, gaps)) = operator {
                operator.accept_gaps(until);
                gaps.accept(until);
            }
        }
    }

    /// Say when the next remote events were stored, in ns since 1970. None: they are live. Call `read_clocks` before.
    pub fn set_storage_time(&mut self, time: Option<i64>) {
        if time.is_some() {
            self.expect_gaps();
        }
        self.out.is_live = time.is_none();
        if let Some(time) =
            time.filter(|time| self.out.stored.is_none_or(|(last, _)| last != *time))
        {
            self.out.stored = Some((time, self.out.now));
            self.out.gets_reports = true;
        }
    }

    /// Like `set_storage_time`, for events that come without their progress reports, as those of a history do.
    pub fn set_replay_time(&mut self, time: Option<i64>) {
        self.set_storage_time(time);
        self.out.gets_reports = false;
    }

    /// Return whether the graph has published events with times of their own on a route since the last call.
    pub fn take_given_times(&mut self, route: usize) -> bool {
        std::mem::take(&mut self.routes[route].has_given_times)
    }

    /// Note that events with times of their own are published on a route.
    pub fn note_given_times(&mut self, route: usize) {
        self.routes[route].has_given_times = true;
    }

    /// Note that progress reports follow the events of a route; see `Origin::epoch`.
    pub fn set_epoch(&mut self, route: usize, epoch: u16) {
        self.routes[route].epoch = epoch;
    }

    /// Return the announcer that is the first stage of a node, and the epoch of its route.
    pub fn announcer(&mut self, id: u32) -> Option<(&mut Announcer, u16)> {
        let node = self.nodes.get_mut(&id)?;
        let route = self.edges.get(&node.inputs.first()?.0)?.route;
        Some((node.operator(0)?.announcer()?, self.routes[route].epoch))
    }

    /// Return the producers that operators have found at fault.
    pub fn producer_faults(&self) -> &ProducerFaults {
        &self.out.producer_faults
    }

    /// Return the origins that results have waited for since more than `idle` before a time of the wall clock.
    pub fn waiting_for(&mut self, now: i64) -> Vec<Waiting> {
        let mut all: Vec<Waiting> = Vec::new();
        for (id, stage) in self.stages_in_order() {
            let operator = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.operator(stage));
            // A later stage waits for the same origins under other names.
            let source = |one: &Waiting| (one.id.route, one.id.producer);
            let earlier: HashSet<_> = all.iter().map(source).collect();
            let found = operator.into_iter().flat_map(|it| it.waiting_for(now));
            all.extend(found.filter(|one| !earlier.contains(&source(one))));
        }
        all
    }

    /// Return all native stages as (node, stage). Each is behind those whose results it gets.
    pub fn stages_in_order(&mut self) -> Vec<(u32, usize)> {
        self.settle_ranks();
        let mut stages = Vec::new();
        for (id, node) in &self.nodes {
            stages.extend(node.native().map(|(stage, _)| (node.rank, *id, stage)));
        }
        stages.sort_unstable();
        let places = stages.into_iter().map(|(_, id, stage)| (id, stage));
        places.collect()
    }

    /// Like `stages_in_order`, but a stage also follows those whose results reach it in a later turn, through the queue
    /// of an actor or a connection. A cycle is entered at its lowest rank.
    pub fn stages_from_upstream(&mut self) -> Vec<(u32, usize)> {
        let mut stages = self.stages_in_order();
        let mut open: Vec<_> = self
            .nodes
            .keys()
            .map(|id| (*id, self.nodes_before(*id)))
            .collect();
        open.sort_unstable_by_key(|(id, _)| (self.nodes[id].rank, *id));
        let mut places = HashMap::new();
        while !open.is_empty() {
            let count = places.len();
            open.retain(|(id, before)| {
                let is_next = before
                    .iter()
                    .all(|node| node == id || places.contains_key(node));
                if is_next {
                    places.insert(*id, places.len());
                }
                !is_next
            });
            if places.len() == count {
                places.insert(open.remove(0).0, count);
            }
        }
        stages.sort_by_key(|(id, _)| places[id]);
        stages
    }

    /// Return the nodes that write the inputs of a node, directly or through connections.
    fn nodes_before(&self, id: u32) -> Vec<u32> {
        let mut edges: Vec<_> = self.nodes[&id].inputs.iter().map(|input| input.0).collect();
        let mut seen = HashSet::new();
        let mut nodes = Vec::new();
        while let Some(edge) = edges.pop() {
            let Some(edge) = self.edges.get(&edge) else {
                continue;
            };
            let writers = self.routes[edge.route].writers.iter();
            for writer in writers.filter(|writer| seen.insert(**writer)) {
                if self.nodes.contains_key(writer) {
                    nodes.push(*writer);
                } else {
                    edges.push(*writer);
                }
            }
        }
        nodes
    }

    /// Tell a stage that its input has ended.
    pub fn end_input(&mut self, id: u32, stage: usize) {
        let now = self.clock;
        self.act_on(id, stage, |operator, out| operator.on_end(now, out));
    }

    /// If events may be waiting for room in a template, so that its input has not ended yet: the number of its results.
    pub fn results_before_room(&mut self, id: u32, stage: usize) -> Option<u64> {
        let node = self.nodes.get_mut(&id)?;
        let operator = node.operator(stage)?;
        let has_window = operator.inbox().is_none() && operator.window(0).is_some();
        (has_window && self.held.has_any_results()).then_some(node.emitted)
    }

    /// Have the stage on event time with the largest state give up a part of it. Returns false if none can.
    pub fn shed(&mut self) -> bool {
        let mut stages = self.stages_in_order();
        let rows = |(id, stage): &(u32, usize)| {
            let operator = self.nodes[id].native().find(|(at, _)| at == stage);
            std::cmp::Reverse(operator.map_or(0, |(_, operator)| operator.rows()))
        };
        stages.sort_by_cached_key(rows);
        let mut has_shed = false;
        for (id, stage) in stages {
            if !has_shed {
                self.act_on(id, stage, |operator, out| has_shed = operator.shed(out));
            }
        }
        has_shed
    }

    pub(super) fn act_on(
        &mut self,
        id: u32,
        stage: usize,
        act: impl FnOnce(&mut dyn Operator, &mut Out),
    ) {
        self.settle_leads();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.entered = EventId::default();
            if let Some(operator) = node.operator(stage) {
                act(operator.as_mut(), &mut self.out);
                self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
            }
            self.spill(id, stage);
            self.resume_held();
        }
    }
}

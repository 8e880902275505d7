//! What the caller needs to repair the results of outputs: the invalidations of their stages, and what is final.
//!
//! An output is a route that the caller repairs, or that has a tap.

use std::collections::{BTreeMap, BTreeSet};

use super::{Engine, Kind};
use crate::encoding::BuildError;
use crate::event::{Event, EventId, Tag};
use crate::gap::{Gap, Scope, TIMES};
use crate::node::Sink;
use crate::operator::batch_run::{BatchRun, Observed};
use crate::operator::invalid::{FinalTimes, Repaired, StagePlace};
use crate::operator::key_writers::KeyWriters;
use crate::operator::traits::{Keeps, Keying, Traits};
use crate::operator::{Announcer, Cuts};

/// The time of storage in a batch run. No event is ahead of it, and no origin ends by it.
const BATCH_STORED: i64 = 1 << 62;

/// What has changed at a place in the graph: the keys, and whether the times are still known.
type Change = (Scope, bool);

/// Where a walk through the graph continues.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    Route(usize),
    /// A port of a stage.
    Into(StagePlace, usize),
    Behind(StagePlace),
}

impl Engine {
    /// Repair these outputs from now on. Their late items are invalidations instead of gaps.
    pub fn set_repaired_outputs(&mut self, routes: BTreeSet<usize>) {
        self.repaired = Some(routes);
        self.leads_topology = self.topology.wrapping_sub(1);
        self.settle_leads();
    }

    fn is_output(&self, route: usize) -> bool {
        let is_tap = |id: &u32| &*self.edges[id].label == "tap";
        self.is_repaired(route) || self.routes[route].edges.iter().any(is_tap)
    }

    fn is_repaired(&self, route: usize) -> bool {
        self.repaired.as_ref().is_some_and(|it| it.contains(&route))
    }

    /// Tell each stage which of the outputs behind it are repaired.
    pub(super) fn assign_repairs(&mut self) {
        if self.repaired.is_none() {
            return;
        }
        let nodes = self.nodes.iter();
        let places = nodes.flat_map(|(id, node)| (0..node.stages.len()).map(|at| (*id, at)));
        for place in places.collect::<Vec<_>>() {
            let mut outputs: Vec<_> = self.outputs_behind(place, Scope::All).into_keys().collect();
            if self.announcer(place.0).is_some() {
                let inputs = self.nodes[&place.0].inputs.iter();
                outputs.extend(inputs.map(|input| self.edges[&input.0].route));
            }
            let repaired = match outputs.iter().filter(|it| self.is_repaired(**it)).count() {
                0 => Repaired::None,
                count if count < outputs.len() => Repaired::Some,
                _ => Repaired::All,
            };
            if let Some(node) = self.nodes.get_mut(&place.0) {
                node.stages[place.1].repaired = repaired;
            }
        }
    }

    /// Tell each stage whether its keys are from a `key_by` that waits only for their writers.
    pub(super) fn assign_own_keys(&mut self) {
        let (mut open, mut seen) = (Vec::new(), BTreeSet::new());
        for (id, node) in &mut self.nodes {
            for (at, stage) in node.stages.iter_mut().enumerate() {
                stage.has_own_keys = false;
                open.extend(
                    stage
                        .traits
                        .tracks_writers
                        .then_some(Next::Behind((*id, at))),
                );
            }
        }
        while let Some(next) = open.pop() {
            match next {
                _ if !seen.insert(next) => {}
                Next::Route(route) => open.extend(self.readers_of(route)),
                Next::Behind(place) => open.extend(self.next_after(place)),
                Next::Into(place, port) => {
                    let node = self.nodes.get_mut(&place.0);
                    match node.and_then(|node| node.stages.get_mut(place.1)) {
                        Some(stage) if stage.traits.keying_of(port) == Keying::Any => continue,
                        Some(stage) => stage.has_own_keys = true,
                        None => {}
                    }
                    open.push(Next::Behind(place));
                }
            }
        }
    }

    /// Return a stage if it is such a `key_by`.
    pub fn key_writers(&mut self, (id, stage): StagePlace) -> Option<&mut KeyWriters> {
        self.nodes.get_mut(&id)?.operator(stage)?.key_writers()
    }

    /// See `Operator::findings`.
    pub fn findings(&mut self, (id, stage): StagePlace) -> Result<Vec<u8>, BuildError> {
        let operator = self.nodes.get_mut(&id).and_then(|it| it.operator(stage));
        operator.map_or(Ok(Vec::new()), |it| it.findings())
    }

    /// See `Operator::expect_findings`.
    pub fn expect_findings(&mut self, (id, stage): StagePlace) {
        if let Some(operator) = self.nodes.get_mut(&id).and_then(|it| it.operator(stage)) {
            operator.expect_findings();
        }
    }

    /// See `Operator::take_findings`.
    pub fn take_findings(&mut self, at: StagePlace, findings: &[u8]) -> Result<bool, BuildError> {
        let mut result = Ok(false);
        self.act_on(at.0, at.1, |operator, out| {
            result = operator.take_findings(findings, out);
        });
        result
    }

    /// Return the announcer of an output.
    pub fn announcer_of(&mut self, route: usize) -> Option<&mut Announcer> {
        let mut readers = self.readers_of(route).into_iter();
        let id = readers.find_map(|next| match next {
            Next::Into((id, _), _) => self.announcer(id).map(|_| id),
            _ => None,
        })?;
        Some(self.announcer(id)?.0)
    }

    /// Return the outputs that the results of a stage with some keys can affect.
    fn outputs_behind(&mut self, place: StagePlace, scope: Scope) -> BTreeMap<usize, Change> {
        let mut open = vec![(Next::Behind(place), (scope, true))];
        let (mut seen, mut outputs) = (BTreeSet::new(), BTreeMap::<usize, Change>::new());
        while let Some(step) = open.pop() {
            if !seen.insert(step.clone()) {
                continue;
            }
            let (next, change) = step;
            let following = match next {
                Next::Into(place, port) => {
                    open.extend(self.through(place, port, &change));
                    continue;
                }
                Next::Behind(place) => self.next_after(place),
                Next::Route(route) => {
                    if self.is_output(route) {
                        let known = outputs.entry(route).or_insert_with(|| change.clone());
                        *known = (known.0.with(&change.0), known.1 && change.1);
                    }
                    self.readers_of(route)
                }
            };
            open.extend(following.into_iter().map(|next| (next, change.clone())));
        }
        outputs
    }

    /// Return what a change of the items of a port is behind its stage.
    fn through(&mut self, at: StagePlace, port: usize, change: &Change) -> Option<(Next, Change)> {
        let node = self.nodes.get_mut(&at.0)?;
        let inbox = node.operator(at.1).and_then(|operator| operator.inbox());
        let remembers = inbox.is_some_and(|inbox| inbox.remembers);
        let change = match node.stages.get(at.1).map(|stage| &stage.traits) {
            Some(_) if remembers => (Scope::All, change.1),
            Some(traits) => (
                traits.keys_behind(port, &change.0),
                change.1 && !traits.retimes(),
            ),
            None => change.clone(),
        };
        Some((Next::Behind(at), change))
    }

    /// Return where the results of a stage go.
    fn next_after(&self, (id, stage): StagePlace) -> Vec<Next> {
        let Some(node) = self.nodes.get(&id) else {
            return Vec::new();
        };
        match (node.stages.get(stage), node.sink) {
            (Some(at), _) if at.traits.has_side_results => {
                let sides = node.sides.iter().filter(|side| side.0 == stage);
                sides.map(|side| Next::Route(side.2)).collect()
            }
            (Some(_), _) => vec![Next::Into((id, stage + 1), 0)],
            (None, Sink::Route(route)) => vec![Next::Route(route)],
            (None, Sink::Host) => Vec::new(),
        }
    }

    fn readers_of(&self, route: usize) -> Vec<Next> {
        let mut readers = Vec::new();
        for id in &self.routes[route].edges {
            match &self.edges[id].kind {
                Kind::Port(node, stage, port, _) => {
                    readers.push(Next::Into((*node, *stage), *port));
                }
                Kind::Forward(sink, _) => readers.push(Next::Route(*sink)),
                Kind::Mail(mail) => readers.extend(mail.sinks.iter().map(|it| Next::Route(it.2))),
                Kind::Direct | Kind::Queue(_) => {}
            }
        }
        readers
    }

    /// Return the invalidations since the last call, each with the tag of an output. They have its keys, and the times of
    /// items at the stage that has reported them.
    pub fn take_invalid(&mut self) -> Vec<(Tag, Gap)> {
        let mut all = Vec::new();
        for (place, gap) in self.out.invalid.take() {
            let regroups = (self.traits_of(place)).is_some_and(|it| !it.keeps_device());
            let scope = match &gap.scope {
                // A cross join keeps all items under one key.
                Scope::Key(None) if regroups => Scope::All,
                scope => scope.clone(),
            };
            for (route, (scope, has_times)) in self.outputs_behind(place, scope) {
                let scope = scope.without_writer();
                let since = if has_times { gap.since } else { TIMES.0 };
                let mut own = Gap::new(gap.cause, scope, since, gap.until);
                own.root = gap.root;
                all.push((self.routes[route].tag, own));
            }
        }
        all
    }

    /// Cut the last windows of the operator that writes a route. See `Operator::cut_windows`.
    pub fn cut_windows(&mut self, route: usize, cuts: &Cuts) -> Cuts {
        let writer = self.routes[route].writers.first();
        let node = writer.and_then(|writer| self.nodes.get_mut(writer));
        node.and_then(|node| {
            let mut stages = (0..node.stages.len()).rev();
            stages.find_map(|stage| node.operator(stage)?.cut_windows(cuts))
        })
        .unwrap_or_default()
    }

    /// Return up to which times the results of some keys on a route are final. See `Operator::seal`.
    pub fn final_times(&mut self, route: usize, scope: &Scope) -> FinalTimes {
        self.settle_leads();
        self.final_on(route, scope, &mut Vec::new())
    }

    /// * `path`: the routes behind it, so that a cycle ends
    fn final_on(&mut self, route: usize, scope: &Scope, path: &mut Vec<usize>) -> FinalTimes {
        let mut times = FinalTimes::all(i64::MAX);
        if path.contains(&route) {
            return times;
        }
        path.push(route);
        for writer in self.routes[route].writers.clone() {
            let Some(node) = self.nodes.get(&writer) else {
                if let Some(source) = self.edges.get(&writer).map(|edge| edge.route) {
                    times.lower(&self.final_on(source, scope, path));
                }
                continue;
            };
            let main = (node.sink == Sink::Route(route)).then_some(node.stages.len());
            let sides = node.sides.iter().filter(|side| side.2 == route);
            for stage in sides.map(|it| it.0 + 1).chain(main).collect::<Vec<_>>() {
                times.lower(&self.final_at((writer, stage), 0, scope, path));
            }
        }
        path.pop();
        times
    }

    /// Like `final_on`, for the items that enter a port.
    pub(super) fn final_at(
        &mut self,
        (id, stage): StagePlace,
        port: usize,
        scope: &Scope,
        path: &mut Vec<usize>,
    ) -> FinalTimes {
        let mut times = FinalTimes::all(i64::MAX);
        let inputs = self.nodes[&id].inputs.iter();
        let inputs = inputs.filter(|input| (input.1, input.2) == (stage, port));
        let routes = inputs.map(|input| self.edges[&input.0].route);
        for route in routes.collect::<Vec<_>>() {
            times.lower(&self.final_on(route, scope, path));
        }
        if port == 0 && stage > 0 {
            times.lower(&self.final_behind((id, stage - 1), scope, path));
        }
        times
    }

    /// Like `final_on`, for the results of a stage.
    fn final_behind(&mut self, at: StagePlace, scope: &Scope, path: &mut Vec<usize>) -> FinalTimes {
        let mut times = FinalTimes::all(i64::MAX);
        let Some(traits) = self.traits_of(at).cloned() else {
            return times;
        };
        // A stage still takes what an earlier one holds for a new origin, unless it has sealed that key.
        let is_marked = self.nodes[&at.0].stages[at.1].repaired == Repaired::None;
        let mut sealed_keys = BTreeMap::new();
        if let Some(operator) = (self.nodes.get_mut(&at.0)).and_then(|node| node.operator(at.1)) {
            match operator.seal(scope, &self.out) {
                Some(sealed) if is_marked => times = sealed,
                Some(sealed) if matches!(scope, Scope::Key(_)) => return sealed,
                Some(sealed) => (times.others, sealed_keys) = (sealed.others, sealed.keys),
                None => times.others = operator.holds_after(),
            }
        }
        let ports = if traits.keeps == Keeps::Table {
            1
        } else {
            traits.ports.len()
        };
        for port in 0..ports {
            let before = traits.keys_before(port, scope);
            let mut own = self.final_at(at, port, &before, path);
            if traits.regrouping(port) != Keying::Same {
                own = FinalTimes::all(own.least());
            }
            times.lower(&own);
        }
        times.keys.extend(sealed_keys);
        times
    }

    /// Return the traits of a stage.
    pub fn traits_of(&self, (id, stage): StagePlace) -> Option<&Traits> {
        Some(&self.nodes.get(&id)?.stages.get(stage)?.traits)
    }

    /// Apply revisions of a route to the lookups whose table it is.
    pub fn correct_table(&mut self, route: usize, events: &[&Event]) {
        let is_live = std::mem::take(&mut self.out.is_live);
        for (id, stage) in self.lookups_in(route) {
            for event in events.iter().filter(|event| !event.is_provisional) {
                let item = self.version_of(route, event);
                self.act_on(id, stage, |operator, out| {
                    operator.correct(item, event.is_withdrawal(), out);
                });
            }
        }
        self.out.is_live = is_live;
    }

    /// Make this a graph that recomputes the results up to a time. See `batch_run.rs`.
    pub fn begin_batch_run(&mut self, until: i64) {
        let mut batch = Box::<BatchRun>::default();
        batch.until = until;
        let mut stages = self.nodes.values().flat_map(|node| &node.stages);
        batch.origins = (stages.any(|it| it.traits.tracks_writers)).then(BTreeMap::new);
        self.out.batch = Some(batch);
        self.leads_topology = self.topology.wrapping_sub(1);
        self.set_storage_time(Some(BATCH_STORED));
    }

    /// Return what a stage has seen in a batch run.
    pub fn observed(&mut self, place: StagePlace) -> Vec<Observed> {
        (self.out.batch.as_mut()).map_or_default(|batch| batch.observed(place))
    }

    /// Return the input events of a batch run for which a stage has failed since the last call, with the reasons.
    pub fn take_batch_failures(&mut self) -> Vec<(EventId, String)> {
        (self.out.batch.as_mut()).map_or_default(|batch| std::mem::take(&mut batch.failures))
    }

    /// Record a failure of a stage in a batch run, if the present input is to blame.
    #[cold]
    pub(super) fn record_batch_failure(&mut self, (id, stage): StagePlace, why: &str) {
        let blamed = self.origin.and_then(|it| self.blame(it, id, stage));
        if let Some((batch, event)) = self.out.batch.as_mut().zip(blamed) {
            batch.failures.push((event, why.into()));
        }
    }
}

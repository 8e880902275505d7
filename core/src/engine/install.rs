//! Attaches edges and nodes to routes, and detaches them.

use std::sync::Arc;

use super::turn::Arriving;
use super::{Edge, Engine, Kind, Spent};
use crate::counters::Ledger;
use crate::encoding::BuildError;
use crate::event::Tag;
use crate::format_level::FormatLevel;
use crate::node::{Description, Node, Sink, Spec, Stage, StageDescription};
use crate::operator::saved::{load_layers, save_layer};
use crate::operator::{Extent, Rewrite, Table};
use crate::registry::DropReason;
use crate::value::translation::Translation;

/// Why a node was not installed. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Uninstallable {
    /// The description of the node is invalid.
    Build(BuildError),
    /// The node would close a cycle through this route, without an operator that cuts it.
    Cycle(usize),
}

impl Engine {
    /// Attach an edge to a route. `replay` first offers the newest event of every key, which counts as a replay.
    pub fn attach(
        &mut self,
        route: usize,
        name: String,
        label: &str,
        kind: Kind,
        replay: bool,
    ) -> u32 {
        self.attach_reader(route, name, label, kind, (replay, false))
    }

    /// Like `attach`. With `provisional`, an observer or a queue also gets provisional results, as a tap always does.
    pub fn attach_reader(
        &mut self,
        route: usize,
        name: String,
        label: &str,
        kind: Kind,
        (replay, provisional): (bool, bool),
    ) -> u32 {
        let id = self.attach_edge(route, name, label.into(), kind, None);
        if let Some(edge) = self.edges.get_mut(&id) {
            edge.takes_provisional |= provisional || label == "tap";
            edge.takes_corrections = label == "tap";
        }
        if let Kind::Forward(sink, _) = self.edges[&id].kind {
            let rank = self.routes[route].rank + 1;
            self.written(id, sink, rank);
        }
        let mut newest = if replay {
            self.newest(route)
        } else {
            Vec::new()
        };
        newest.retain(|event| !event.is_provisional || self.edges[&id].takes_provisional);
        if let Some(Kind::Queue(ring)) = self.edges.get_mut(&id).map(|edge| &mut edge.kind) {
            ring.replay(newest);
        } else {
            let calls = newest.into_iter().map(|event| (id, event, true));
            self.observers.extend(calls);
        }
        id
    }

    fn attach_edge(
        &mut self,
        route: usize,
        name: String,
        label: Arc<str>,
        kind: Kind,
        window: Option<usize>,
    ) -> u32 {
        let id = self.next_id;
        self.next_id += 1;
        let ledger = Ledger::default();
        let edge = Edge {
            name,
            label,
            route,
            takes_provisional: !kind.needs_events(),
            takes_corrections: false,
            kind,
            spent: Spent::default(),
            window,
            largest: 0,
            device: None,
            ledger,
        };
        self.gates += usize::from(edge.is_gate());
        self.topology += 1;
        self.edges.insert(id, edge);
        let r = &mut self.routes[route];
        r.edges.push(id);
        r.readers += usize::from(self.edges[&id].kind.needs_events());
        r.others += usize::from(!matches!(self.edges[&id].kind, Kind::Direct));
        id
    }

    /// Install a node and return its id. The description refers to `routes` by index.
    pub fn install(&mut self, spec: &Spec, routes: &[usize]) -> Result<u32, Uninstallable> {
        let mut node = Node::build(spec, routes).map_err(Uninstallable::Build)?;
        if !node.boundary {
            for input in &spec.inputs {
                let source = routes[input.route];
                if node.outputs().any(|sink| self.would_cycle(source, sink)) {
                    return Err(Uninstallable::Cycle(source));
                }
            }
        }
        self.check_exclusive(&node).map_err(Uninstallable::Build)?;
        let id = self.next_id;
        self.next_id += 1;
        for (place, input) in spec.inputs.iter().enumerate() {
            let stage = node.stages.get(input.stage);
            let port = stage.map_or("in", |stage| stage.port(input.port));
            let window = stage.and_then(|stage| stage.window(input.port));
            let name = if place == 0 {
                spec.name.clone()
            } else {
                format!("{} ({port})", spec.name)
            };
            let kind = Kind::Port(id, input.stage, input.port, place);
            let edge =
                self.attach_edge(routes[input.route], name, node.label.clone(), kind, window);
            node.inputs.push((edge, input.stage, input.port));
            node.rank = node.rank.max(self.routes[routes[input.route]].rank + 1);
        }
        let (rank, outputs): (_, Vec<_>) = (node.rank, node.outputs().collect());
        for (_, operator) in node.timed() {
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
        }
        let rank = if node.boundary { 0 } else { rank };
        if let (true, Sink::Route(sink)) = (node.exclusive, node.sink) {
            self.own(sink, true);
        }
        self.has_watermarks |= node.stages.iter().any(Stage::needs_progress);
        self.needs_gaps |= node.stages.iter().any(Stage::needs_gaps);
        self.topology += 1;
        self.nodes.insert(id, node);
        self.wire_template(id);
        for route in outputs {
            self.written(id, route, rank);
        }
        for (place, input) in spec.inputs.iter().enumerate() {
            if input.replay {
                let edge = self.nodes[&id].inputs[place].0;
                for event in self.newest(routes[input.route]) {
                    self.line_up(edge, Arriving::Replayed(event));
                }
            }
        }
        Ok(id)
    }

    /// Check that a route has at most one exclusive writer.
    fn check_exclusive(&self, node: &Node) -> Result<(), BuildError> {
        if !node.exclusive {
            return Ok(());
        }
        let mut others = self.nodes.values().filter(|other| other.exclusive);
        match others.find(|other| other.sink == node.sink) {
            Some(other) => Err(BuildError(format!(
                "{} already writes that route",
                other.name
            ))),
            None => Ok(()),
        }
    }

    /// Detach an edge or a node. Events that wait in it are counted as dropped because it was closed. Idempotent.
    pub fn detach(&mut self, id: u32) -> Vec<Edge> {
        if let Some(node) = self.nodes.remove(&id) {
            for route in node.outputs() {
                self.routes[route].writers.retain(|writer| *writer != id);
            }
            if let (true, Sink::Route(sink)) = (node.exclusive, node.sink) {
                self.own(sink, false);
            }
            return node
                .inputs
                .iter()
                .filter_map(|input| self.detach_edge(input.0))
                .collect();
        }
        self.detach_edge(id).into_iter().collect()
    }

    fn detach_edge(&mut self, id: u32) -> Option<Edge> {
        let mut edge = self.edges.remove(&id)?;
        if let Kind::Forward(sink, _) = edge.kind {
            self.routes[sink].writers.retain(|writer| *writer != id);
        }
        let r = &mut self.routes[edge.route];
        r.edges.retain(|&other| other != id);
        r.readers -= usize::from(edge.kind.needs_events());
        r.others -= usize::from(!matches!(edge.kind, Kind::Direct));
        self.gates -= usize::from(edge.is_gate());
        self.topology += 1;
        match &mut edge.kind {
            Kind::Queue(ring) => ring.close(),
            Kind::Mail(mail) => mail.mailbox.close(),
            _ => edge.ledger.close(DropReason::Closed),
        }
        Some(edge)
    }

    /// Whether an edge or a node has this id.
    pub fn has(&self, id: u32) -> bool {
        self.edges.contains_key(&id) || self.nodes.contains_key(&id)
    }

    /// Return a node.
    pub fn node(&self, id: u32) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Return descriptions of all nodes, in the order they were installed.
    pub fn describe(&self) -> Vec<Description> {
        let mut all: Vec<_> = self
            .nodes
            .iter()
            .map(|(id, node)| self.describe_node(*id, node))
            .collect();
        all.sort_by_key(|node| node.id);
        all
    }

    fn describe_node(&self, id: u32, node: &Node) -> Description {
        let stage = |stage: &Stage| StageDescription {
            kind: stage.kind.clone(),
            with: stage.with.to_string(),
            received: stage.received,
            gauges: stage.gauges(),
            traits: stage.traits.clone(),
        };
        let inputs = node.inputs.iter().map(|(edge, stage, port)| {
            let name = node
                .stages
                .get(*stage)
                .map_or("in", |stage| stage.port(*port));
            (self.edges[edge].route, *stage, name)
        });
        let sides = node
            .sides
            .iter()
            .map(|(stage, side, route)| (*stage, node.stages[*stage].traits.sides[*side], *route));
        Description {
            id,
            name: node.name.clone(),
            label: node.label.clone(),
            stages: node.stages.iter().map(stage).collect(),
            edges: node.inputs.iter().map(|input| input.0).collect(),
            inputs: inputs.collect(),
            sink: match node.sink {
                Sink::Route(route) => Some(route),
                Sink::Host => None,
            },
            sides: sides.collect(),
            emitted: node.emitted,
            failed: node.failed,
            dropped: node.dropped,
        }
    }

    /// Return a layer of the state of a node, with one entry for each stage; see `operator/saved.rs`.
    pub fn save(&mut self, id: u32, extent: Extent) -> Result<Vec<Vec<u8>>, BuildError> {
        self.save_at(id, extent, self.format_level)
    }

    fn save_at(
        &mut self,
        id: u32,
        extent: Extent,
        level: FormatLevel,
    ) -> Result<Vec<Vec<u8>>, BuildError> {
        let node = self
            .nodes
            .get_mut(&id)
            .ok_or_else(|| BuildError("no such operator".into()))?;
        let (mut states, mut own_bytes) = (vec![Vec::new(); node.stages.len()], 0);
        for (place, state) in states.iter_mut().enumerate() {
            if let Some((operator, gaps)) = node.operator_with_gaps(place) {
                let (layer, bytes) = save_layer(operator, gaps, self.producer, extent, level)?;
                (*state, own_bytes) = (layer, own_bytes + bytes);
            }
        }
        node.own_bytes = own_bytes;
        Ok(states)
    }

    /// Add the next rows of a round to the next layer of changes of a node.
    pub fn rewrite_state(&mut self, id: u32, rewrite: &mut Rewrite) {
        self.each_table(id, |table| table.rewrite(rewrite));
    }

    /// Note that the state of a node is saved, so that its next layer of changes begins here. Returns the size that the
    /// whole state would have.
    pub fn settle_state(&mut self, id: u32) -> usize {
        let mut bytes = self.nodes.get(&id).map_or(0, |node| node.own_bytes);
        self.each_table(id, |table| bytes += table.settle());
        if let Some(node) = self.nodes.get_mut(&id) {
            node.saved_bytes = bytes;
        }
        bytes
    }

    fn each_table(&mut self, id: u32, mut act: impl FnMut(&mut dyn Table)) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        for place in 0..node.stages.len() {
            if let Some(operator) = node.operator(place) {
                operator.tables().into_iter().for_each(&mut act);
            }
        }
    }

    /// Restore a state that another graph has saved. The layers of each stage may be in several pieces. If the
    /// translation has `missing` payloads afterwards, nothing has changed.
    pub fn load_translated(
        &mut self,
        id: u32,
        states: &[Vec<&[u8]>],
        translation: &mut Translation,
    ) -> Result<(), BuildError> {
        let before = self.save_at(id, Extent::Whole, FormatLevel::UNRESTRICTED);
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(BuildError("no such operator".into()));
        };
        if states.len() != node.stages.len() {
            let (given, have) = (states.len(), node.stages.len());
            return Err(BuildError(format!(
                "the saved state has {given} stages, not {have}"
            )));
        }
        let result = translation.during(|| load_stages(node, states, self.producer));
        let failed = result.is_err() || !translation.missing.is_empty();
        if let (true, Ok(before)) = (failed, before) {
            load_stages(node, &as_pieces(&before), self.producer)?;
        }
        for place in 0..states.len() {
            if let Some(operator) = node.operator(place) {
                operator.resume(self.clock);
            }
        }
        for (_, operator) in node.timed() {
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
        }
        if self.begins() {
            self.due = self.deadline().unwrap_or(i64::MAX);
        }
        self.rejoin(id);
        self.wire_template(id);
        self.attend(id);
        result
    }
}

fn as_pieces(states: &[impl AsRef<[u8]>]) -> Vec<Vec<&[u8]>> {
    states.iter().map(|state| vec![state.as_ref()]).collect()
}

fn load_stages(node: &mut Node, states: &[Vec<&[u8]>], own: Tag) -> Result<(), BuildError> {
    for (place, state) in states.iter().enumerate() {
        if let Some((operator, gaps)) = node.operator_with_gaps(place) {
            load_layers(operator, gaps, own, state)?;
        }
    }
    Ok(())
}

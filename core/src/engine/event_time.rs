//! What the caller can tell the stages on event time besides events: that a source has come further, and that the input
//! has ended. Both happen between turns.

use super::turn::Work;
use super::{Engine, Kind};
use crate::event::EventId;
use crate::node::Sink;
use crate::operator::progress_tracker::progress;
use crate::operator::{PROGRESS, ProducerFaults};

/// A stage that waits for the sources of a route.
struct Listener {
    node: u32,
    stage: usize,
    port: usize,
    /// The route on which it gets their events.
    route: usize,
}

impl Engine {
    /// Return the stages that get the events of a route, or what is made of them at once.
    fn listeners(&self, route: usize) -> Vec<Listener> {
        let (mut listeners, mut routes, mut next) = (Vec::new(), vec![route], 0);
        while let Some(route) = routes.get(next).copied() {
            next += 1;
            for edge in self.routes[route].edges.iter().map(|id| &self.edges[id]) {
                let onto = match edge.kind {
                    Kind::Forward(sink, _) => Some(sink),
                    Kind::Port(id, stage, port, _) => {
                        let node = &self.nodes[&id];
                        listeners.extend(node.listener(stage, port).map(|stage| Listener {
                            node: id,
                            stage,
                            port,
                            route,
                        }));
                        let passes = port == 0 && node.stages.iter().all(|stage| stage.is_prompt);
                        match node.sink {
                            Sink::Route(sink) if passes => Some(sink),
                            _ => None,
                        }
                    }
                    _ => None,
                };
                if let Some(sink) = onto.filter(|sink| !routes.contains(sink)) {
                    routes.push(sink);
                }
            }
        }
        listeners
    }

    /// Whether `tell_progress` has an effect for a route.
    pub fn wants_progress(&self, route: usize) -> bool {
        !self.listeners(route).is_empty()
    }

    /// Note that the producer in `source` has reached `time` on a route, with events that went elsewhere. Then call
    /// `step` until it returns `Idle`.
    pub fn tell_progress(&mut self, route: usize, source: EventId, time: i64) {
        for listener in self.listeners(route).into_iter().rev() {
            let id = if listener.route == route {
                source
            } else {
                self.next_id(listener.route)
            };
            let mut item = progress(listener.port, id, time, self.clock);
            if listener.route != route {
                item.lineage.causality = source;
            }
            self.stack.push(Work {
                node: listener.node,
                stage: listener.stage,
                port: PROGRESS,
                item,
            });
        }
    }

    /// Return the producers that operators have found at fault.
    pub fn producer_faults(&self) -> &ProducerFaults {
        &self.out.producer_faults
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

    /// Tell a stage that its input has ended. Then call `step` until it returns `Idle`.
    pub fn end_input(&mut self, id: u32, stage: usize) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.entered = EventId::default();
            if let Some(operator) = node.operator(stage) {
                operator.on_end(self.clock, &mut self.out);
            }
            self.spill(id, stage);
            self.resume_held();
        }
    }
}

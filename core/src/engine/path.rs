//! Chooses the path that an event takes through the engine. All paths give the same results, at different costs.
//!
//! - `Deferred` saves the turn: up to 1,024 events are processed together, in columns. It is used for an event with
//!   only a value that follows another one like it, if nobody can see when it is processed. So it must not reach a
//!   queue, mailbox, credit, trace or timer. It may reach either direct observers or a single callback, which are
//!   called at once. So are the callbacks of a chain of actors that are plain functions.
//! - `Direct` saves the turn, too. It is used for an event with only a value, if only direct observers read the route.
//! - `Turn` saves the input queue. It is used for an event with only a value, if the engine is idle, and the route has
//!   credit, and no declared bound, owner or time to live.
//! - `Columns` saves a separate event for each value. It is used for many values at once, if only one path leads to
//!   every route and node, at most one place calls the caller's code, and no side output leads to a route of records.
//! - `Queue` saves nothing and is always possible.
//!
//! Within a turn, routes that nobody reads pass on briefs instead of events; see `unread.rs`.

use super::run::RUN_MAX;
use super::{Engine, Kind};
use crate::event::{EventId, root_trace};
use crate::node::{Node, Sink};
use crate::value::Codec;

/// Maximum number of actors in a chain whose results are deferred.
const CHAIN_MAX: usize = 64;

/// What is published on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intake {
    /// An event with only a value.
    Value,
    /// More events with only a value, which may be deferred.
    Following,
    /// This many values at once.
    Values(usize),
    /// This many events that already have numbers.
    Events(usize),
}

/// The path that an event takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// Number the event and process it later. Call the direct observers, or this callback (node, function), at once.
    Deferred(Option<(u32, usize)>),
    /// Number the event and pass it to the direct observers.
    Direct,
    /// Number the event and start its turn.
    Turn,
    /// Send the first values, as many as given, through the graph as columns. 0: publish the first value alone, because
    /// its trace is recorded.
    Columns(usize),
    /// Queue each event for a turn of its own.
    Queue,
}

/// What can be reached from a route, cached for one value of `topology`.
pub(super) struct Reach {
    topology: u64,
    /// Whether events can continue in columns.
    columns: bool,
    /// Whether processing an event calls no callback, wakes no reader and needs no timer.
    quiet: bool,
    /// The callback (node, function), if nothing else is reached except a join before it and a route that nobody reads.
    function: Option<(u32, usize)>,
    /// The actors, if nothing else is reached than a chain of plain functions.
    pub(super) chain: Vec<Link>,
    routes: Vec<usize>,
}

/// An actor that is one function, as (node, route of its results).
pub(super) type Link = (u32, usize);

impl Engine {
    /// Return the cheapest path that gives the same results as a turn for each event.
    #[inline]
    pub fn path_of(&mut self, route: usize, intake: Intake, now: i64) -> Path {
        match intake {
            Intake::Value => self.path_of_value(route, now),
            Intake::Following => self.path_of_following(route),
            Intake::Values(count) => self.path_of_values(route, count, now),
            Intake::Events(count) => {
                let free = self.gates == 0 || self.gates_of(route).is_empty();
                let fits = count <= RUN_MAX && free && self.idle() && self.transcript.is_none();
                if fits && self.reaches(route) {
                    Path::Columns(count)
                } else {
                    Path::Queue
                }
            }
        }
    }

    fn path_of_value(&self, route: usize, now: i64) -> Path {
        let r = &self.routes[route];
        let plain = !self.closed
            && r.owners == 0
            && !r.bound.is_declared()
            && r.expires == i64::MAX
            && self.due > now
            && self.idle();
        match plain {
            true if r.others == 0 => Path::Direct,
            true => Path::Turn,
            false => Path::Queue,
        }
    }

    fn path_of_following(&mut self, route: usize) -> Path {
        let plain = self.gates == 0
            && self.routes[route].owners == 0
            && self.transcript.is_none()
            && !self.tracer.is_on();
        if plain
            && self.is_plain_from(route)
            && let Some(reach) = &self.routes[route].reach
        {
            if let Some((first, _)) = reach.chain.first() {
                return Path::Deferred(Some((*first, 0)));
            }
            let node = |id: &u32| self.nodes.get(id);
            let known = |node: &Node| node.stages.len() == 1 || node.beside().is_some();
            let function = reach.function.filter(|(id, _)| node(id).is_some_and(known));
            if reach.columns && (reach.quiet || function.is_some() || self.only_observed(route)) {
                return Path::Deferred(function);
            }
        }
        Path::Queue
    }

    fn path_of_values(&mut self, route: usize, count: usize, now: i64) -> Path {
        let quiet = !self.is_due(now) && self.idle() && self.transcript.is_none() && !self.closed;
        if !quiet || self.routes[route].owners > 0 || !self.reaches(route) {
            return Path::Queue;
        }
        let first = self.next_id(route);
        let trace = |event: usize| {
            let seq = first.seq + event as u64;
            root_trace(&EventId { seq, ..first })
        };
        Path::Columns(self.tracer.unsampled(count, now, trace))
    }

    /// Whether events of a route can continue in columns.
    fn reaches(&mut self, route: usize) -> bool {
        self.is_plain_from(route)
            && self.routes[route]
                .reach
                .as_ref()
                .is_some_and(|reach| reach.columns)
    }

    /// Bring the reach of a route up to date. Returns whether it has a faster path, and no bound or time to live.
    fn is_plain_from(&mut self, route: usize) -> bool {
        let known = self.routes[route].reach.as_ref();
        if known.is_none_or(|reach| reach.topology != self.topology) {
            let reach = self.look_around(route);
            self.routes[route].reach = Some(Box::new(reach));
        }
        let plain = |at: &usize| {
            let r = &self.routes[*at];
            r.expires == i64::MAX && !r.bound.is_declared()
        };
        let reach = self.routes[route].reach.as_ref();
        reach.is_some_and(|reach| {
            (reach.columns || !reach.chain.is_empty()) && reach.routes.iter().all(plain)
        })
    }

    /// Find out what can be reached from a route.
    fn look_around(&self, route: usize) -> Reach {
        let (mut routes, mut nodes, mut open) = (vec![route], Vec::new(), vec![route]);
        let (mut ok, mut direct, mut calls, mut quiet) = (true, false, 0, true);
        let lies_here =
            |at: &usize| !matches!(self.routes[*at].codec, Codec::Json | Codec::Foreign);
        while let Some(at) = open.pop() {
            for id in &self.routes[at].edges {
                let edge = &self.edges[id];
                let mut onto = Vec::new();
                match &edge.kind {
                    Kind::Direct => direct = true,
                    Kind::Queue(_) => quiet = false,
                    Kind::Mail(_) => ok = false,
                    Kind::Forward(sink, propagate) => {
                        ok &= self.routes[at].codec == self.routes[*sink].codec;
                        // Without backpressure, the connection must check for room with each event.
                        ok &= *propagate || self.gates == 0;
                        ok &= edge.key.is_none();
                        onto.push(*sink);
                    }
                    Kind::Port(id, ..) => {
                        let Some(node) = self.nodes.get(id) else {
                            continue;
                        };
                        ok &= !node.boundary && !node.takes_events() && !nodes.contains(id);
                        // An item of a side output that the caller encodes has its place between single items.
                        ok &= node.sides.iter().all(|side| lies_here(&side.2));
                        nodes.push(*id);
                        calls += node.foreign() + usize::from(node.sink == Sink::Host);
                        quiet &= node.timed().next().is_none();
                        onto.extend(node.outputs());
                    }
                }
                for sink in onto {
                    ok &= !routes.contains(&sink);
                    routes.push(sink);
                    open.push(sink);
                }
                if !ok {
                    break;
                }
            }
            if !ok {
                break;
            }
        }
        let here = routes.iter().all(lies_here);
        let function = self.only_function(route).filter(|_| ok && here);
        // A failure of an actor names its event, which a column does not keep.
        let acts = nodes.iter().any(|id| self.nodes[id].is_function_actor());
        Reach {
            topology: self.topology,
            chain: self
                .chain_from(route)
                .filter(|_| ok && here)
                .unwrap_or_default(),
            function,
            // Callbacks are called in the order of the values, whichever route they are on.
            columns: ok && !acts && (calls == 0 || (calls == 1 && !direct)),
            quiet: quiet && calls == 0 && !direct && here,
            routes,
        }
    }

    /// Follow connections and actors that are plain functions, up to a route that nobody reads.
    fn chain_from(&self, mut route: usize) -> Option<Vec<Link>> {
        let mut chain = Vec::new();
        while let [edge] = self.routes[route].edges[..] {
            route = match self.edges.get(&edge)?.kind {
                Kind::Forward(sink, _) => sink,
                Kind::Port(id, ..) if chain.len() < CHAIN_MAX => {
                    let node = self
                        .nodes
                        .get(&id)
                        .filter(|node| node.is_function_actor())?;
                    let sink = node.outputs().next()?;
                    chain.push((id, sink));
                    sink
                }
                _ => return None,
            };
        }
        self.routes[route].edges.is_empty().then_some(chain)
    }

    /// Return the callback (node, function) of a route, if nothing else is reached except a join before it and a route
    /// that nobody reads.
    fn only_function(&self, route: usize) -> Option<(u32, usize)> {
        let [edge] = self.routes[route].edges[..] else {
            return None;
        };
        let Kind::Port(id, 0, 0, _) = self.edges.get(&edge)?.kind else {
            return None;
        };
        let node = self.nodes.get(&id)?;
        let Sink::Route(sink) = node.sink else {
            return None;
        };
        let alone = self.routes[sink].edges.is_empty();
        Some((id, node.only_function().filter(|_| alone)?))
    }
}

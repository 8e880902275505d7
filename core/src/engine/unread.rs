//! Routes that only operators and connections read. They number and count their events, but pass on only
//! lightweight events.
//!
//! Invariant: numbers, envelopes, counters and the order of all calls are the same as with events.

use super::turn::{Arriving, Load, Work};
use super::{Engine, HISTORY_DEFAULT, Kind, TurnAction};
use crate::lightweight_event::{LightweightEvent, related};
use crate::operator::inputs::Inputs;
use crate::taint;
use crate::value::Value;

impl Engine {
    /// Whether nobody reads, keeps or shares the events of a route.
    #[inline]
    pub(super) fn is_unread(&self, route: usize) -> bool {
        let r = &self.routes[route];
        let kept = r.history_max > HISTORY_DEFAULT || r.newest.is_some();
        r.readers == 0
            && r.epoch == 0
            && !kept
            && self.transcript.is_none()
            && self.intermediate.is_empty()
    }

    /// Use up the next number of a route, which a new lightweight event has, and give it the taints of the route.
    #[inline]
    pub(super) fn number(&mut self, route: usize, lightweight: &mut LightweightEvent) {
        let r = &mut self.routes[route];
        r.next_seq += 1;
        r.has_given_times = true;
        lightweight.taints = taint::join(lightweight.taints, r.marks);
    }

    /// Like `arrive`, for a lightweight event. `last`: the caller has no further results. If nothing else is to be
    /// done either, a single reader gets the event at once.
    pub(super) fn arrive_lightweight(
        &mut self,
        mut route: usize,
        mut lightweight: LightweightEvent,
        last: bool,
    ) {
        self.now = self.now.max(lightweight.ingest);
        let alone = last
            && self.stack.is_empty()
            && self.unencoded.is_empty()
            && self.arrivals.is_empty()
            && self.failures.is_empty()
            && self.next.is_none();
        while self.is_unread(route) {
            let mut sink = None;
            if let (true, &[edge]) = (alone, &self.routes[route].edges[..]) {
                sink = self.enter_lightweight(edge, &lightweight);
            } else {
                for place in 0..self.routes[route].edges.len() {
                    let edge = self.routes[route].edges[place];
                    self.line_up(edge, Arriving::Lightweight(Box::new(lightweight.clone())));
                }
            }
            let Some(sink) = sink else {
                return self.routes[route].keep_lightweight(lightweight);
            };
            let next = self.forwarded(sink, &lightweight);
            self.routes[route].keep_lightweight(lightweight);
            (route, lightweight) = (sink, next);
        }
        self.arrive(route, &lightweight.event());
    }

    /// Return the next lightweight event of a route, which a connection makes of this one.
    #[inline]
    pub(super) fn forwarded(
        &mut self,
        sink: usize,
        lightweight: &LightweightEvent,
    ) -> LightweightEvent {
        let mut next = lightweight.child(self.next_id(sink), lightweight.payload.clone(), None);
        self.number(sink, &mut next);
        next
    }

    /// Like `enter`, for a lightweight event. For a connection, returns the route that the caller has to forward it to.
    pub(super) fn enter_lightweight(
        &mut self,
        id: u32,
        lightweight: &LightweightEvent,
    ) -> Option<usize> {
        let edge = self.edges.get_mut(&id)?;
        edge.note_size(lightweight.payload.len());
        let row = edge
            .ledger
            .row(lightweight.id.producer, lightweight.id.incarnation);
        row.offered += 1;
        row.delivered += 1;
        let (node, stage, port) = match edge.kind {
            Kind::Port(node, stage, port, _) => (node, stage, port),
            Kind::Forward(sink, propagate) => {
                // After a fork, the parent is of another incarnation.
                if edge.device.is_none() && related(&lightweight.id, &self.next_id(sink)) {
                    return self
                        .may_forward(id, (sink, propagate), lightweight.id, lightweight.taints)
                        .then_some(sink);
                }
                self.forward(id, (sink, propagate), &lightweight.event());
                return None;
            }
            Kind::Direct | Kind::Queue(_) | Kind::Mail(_) => return None,
        };
        let (reader, codec) = (self.nodes.get_mut(&node)?, self.routes[edge.route].codec);
        reader.entered = lightweight.id;
        let value = if !reader
            .stages
            .get(stage)
            .is_some_and(|at| at.traits.takes_events)
        {
            Value::decode(codec, Some(&lightweight.payload), edge.route)
        } else if reader.stages[stage].gaps.is_empty()
            && lightweight.taints & crate::registry::STATE_PARTIAL == 0
            && let Some(inbox) = reader
                .actor_inbox()
                .filter(|inbox| inbox.takes_lightweight())
        {
            if inbox.is_direct() {
                self.next = Some(TurnAction::Tick(
                    node,
                    Inputs::One(port, lightweight.clone()),
                ));
                return None;
            }
            row.delivered -= 1;
            row.pending += 1;
            inbox.accept(port, lightweight);
            if inbox.wakes() {
                self.wakes.push_back(node);
            }
            return None;
        } else {
            Value::Event(lightweight.event(), codec, edge.route as u32)
        };
        let item = lightweight.item(value, id);
        self.stack.push(Work {
            node,
            stage,
            port,
            load: Load::Item(item),
        });
        None
    }
}

//! Actors that the caller runs: their counters, their wakeups, and the turns that their results start.
//!
//! The state of such an actor is in its first stage, an `Inbox`. Its outputs are the side outputs of the node, in order.

use std::collections::{BTreeSet, VecDeque};

use super::Engine;
use super::turn::Timing;
use crate::event::EventId;
use crate::lightweight_event::related;
use crate::node::Node;
use crate::operator::inbox::{Cause, Emit, Inbox, Verdict};
use crate::operator::inputs::Inputs;
use crate::operator::{Fate, Move, Operator};
use crate::registry::{DropReason, STATE_PARTIAL};

/// In a supervised graph, results wait for a step. This many may be sent ahead on one output.
const SUPERVISED_CREDIT: usize = 1024;

/// Actors that have results.
#[derive(Default)]
pub(super) struct Senders {
    /// Those that may have credit. They take turns.
    pub(super) ready: VecDeque<u32>,
    /// Those that found none.
    blocked: BTreeSet<u32>,
}

impl Senders {
    /// Let blocked actors try again.
    #[inline]
    pub(super) fn resume(&mut self) {
        while !self.blocked.is_empty()
            && let Some(id) = self.blocked.pop_first()
        {
            self.ready.push_back(id);
        }
    }
}

impl Node {
    /// Return the inbox, if the node is an actor. In a pipeline, the stage after an inbox is an ordinary one.
    #[inline]
    pub(super) fn actor_inbox(&mut self) -> Option<&mut Inbox> {
        let acts = &*self.label == "actor";
        self.inbox().filter(|_| acts)
    }

    #[inline]
    fn inbox(&mut self) -> Option<&mut Inbox> {
        self.operator(0)?.inbox()
    }

    /// Return the route of the next result of a template that waits for credit.
    fn backlog(&mut self) -> Option<usize> {
        let side = self.operator(0)?.backlog()?;
        self.sides
            .iter()
            .find(|to| (to.0, to.1) == (0, side))
            .map(|to| to.2)
    }

    /// How many events the stages keep although they count as delivered.
    pub fn kept(&self) -> usize {
        self.native().map(|(_, operator)| operator.kept()).sum()
    }
}

impl Engine {
    /// Return the inbox of an actor. Call `attend` after every change but `lease`.
    #[inline]
    pub fn inbox(&mut self, id: u32) -> Option<&mut Inbox> {
        self.nodes.get_mut(&id)?.inbox()
    }

    /// Act on what has changed in the inbox or the backlog of a node, if it has one.
    pub fn attend(&mut self, id: u32) {
        self.announce_change();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(inbox) = node.inbox() else {
            if node.boundary && node.backlog().is_some() && !self.senders.ready.contains(&id) {
                self.senders.blocked.remove(&id);
                self.senders.ready.push_back(id);
            }
            return;
        };
        if inbox.wakes() {
            self.wakes.push_back(id);
        }
        self.due = self.due.min(inbox.deadline().unwrap_or(i64::MAX));
        if inbox.oldest(0).is_some() && !self.senders.ready.contains(&id) {
            self.senders.blocked.remove(&id);
            self.senders.ready.push_back(id);
        }
        if inbox.completed.is_empty() {
            return;
        }
        while let Some((port, event)) = self.inbox(id).and_then(|inbox| inbox.completed.pop()) {
            self.acknowledge(id, port, event);
        }
        self.resume_held();
    }

    /// Count an event that was pending at a port as delivered.
    fn acknowledge(&mut self, node: u32, port: usize, id: EventId) {
        let (edge, what) = (self.nodes[&node].inputs[port].0, Fate::Released);
        self.account(node, Move { edge, id, what });
    }

    /// Complete a leased tick, and take its results. Returns false, and only discards them, if the lease has ended.
    /// `free`: no turn is running, and the caller runs one next.
    pub fn complete(&mut self, id: u32, lease: u64, results: &mut Vec<Emit>, free: bool) -> bool {
        if free && !self.is_supervised() && self.complete_at_once(id, lease, results).is_some() {
            return true;
        }
        let (results, now) = (std::mem::take(results), self.clock);
        let settled = self
            .inbox(id)
            .is_some_and(|inbox| inbox.settle(lease, Verdict::Done, results, now));
        self.attend(id);
        settled
    }

    /// Start the turn of the only result of a tick, if it would be the next to leave the inbox and has credit.
    fn complete_at_once(&mut self, id: u32, lease: u64, results: &mut Vec<Emit>) -> Option<()> {
        let ([result], true) = (&results[..], self.idle()) else {
            return None;
        };
        let node = self.nodes.get_mut(&id)?;
        let route = node.sides.get(result.output)?.2;
        if !node.inbox()?.completes_alone(lease)
            || !self.reserve(route, result.payload.len(), self.clock)
        {
            return None;
        }
        let mut inputs = self.inbox(id)?.pop()?;
        if let Inputs::One(port, lightweight) = &mut inputs {
            lightweight.ingest = self.clock;
            self.acknowledge(id, *port, lightweight.id);
        }
        self.land_emit(id, route, &inputs, results.pop()?, true);
        self.resume_held();
        Some(())
    }

    /// Start the turn of a result that has credit. Returns false if no actor had results.
    pub(super) fn send_result(&mut self) -> bool {
        if self.holds_results() {
            return false;
        }
        let Some(id) = self.senders.ready.pop_front() else {
            return false;
        };
        if let Some(route) = self.nodes.get_mut(&id).and_then(Node::backlog) {
            self.send_backlog(id, route);
            return true;
        }
        let mut full = 0;
        while let Some(output) = self.inbox(id).and_then(|inbox| inbox.oldest(full)) {
            let route = self.nodes[&id].sides[output].2;
            if !self.has_credit(route) {
                full |= 1 << output;
            } else if let Some(mut result) = self.inbox(id).and_then(|inbox| inbox.take(output)) {
                result.item.ingest = self.clock;
                if self.has_partial_state(id) {
                    result.item.mark(STATE_PARTIAL);
                }
                if let Some(supervision) = &mut self.supervision {
                    supervision.sends(Some((id, output)));
                    self.origin = Some((route, self.next_id(route)));
                }
                self.turn_reserved = self
                    .spend(route, result.payload.len(), self.clock)
                    .ok()
                    .flatten();
                let timing = Timing {
                    now: true,
                    last: true,
                };
                self.land_result(id, route, result.item, result.payload, timing);
                self.senders.ready.push_back(id);
                return true;
            }
        }
        if full != 0 {
            self.senders.blocked.insert(id);
        }
        if let Some(inbox) = self.inbox(id) {
            inbox.blocked = full != 0;
            if inbox.wakes() {
                self.wakes.push_back(id);
            }
        }
        true
    }

    fn send_backlog(&mut self, id: u32, route: usize) {
        if !self.has_credit(route) {
            self.senders.blocked.insert(id);
        } else if let Some(operator) = self.nodes.get_mut(&id).and_then(|node| node.operator(0)) {
            if let Some(supervision) = &mut self.supervision {
                supervision.sends(None);
            }
            operator.on_credit(self.now.max(self.clock), &mut self.out);
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
            self.spill(id, 0);
            // The last result of a tick returns the credit of its input.
            self.resume_held();
        }
    }

    /// Start or pause the timers of a node. What is due at the start is done by the next `advance`.
    pub fn run_timers(&mut self, id: u32, run: bool) {
        if let Some(operator) = self.nodes.get_mut(&id).and_then(|node| node.operator(0)) {
            operator.run_timers(run, self.clock);
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
        }
    }

    /// Repeat or discard the dead letters of a template. Return their number. Then call `step` until it returns `Idle`.
    pub fn redrive(&mut self, id: u32, discard: bool) -> usize {
        let Some(node) = self.nodes.get_mut(&id) else {
            return 0;
        };
        node.entered = EventId::default();
        let stage = node.native().last().map_or(0, |last| last.0);
        let count = node.operator(stage).map_or(0, |operator| {
            let count = operator.redrive(discard, self.clock, &mut self.out);
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
            count
        });
        self.spill(id, stage);
        count
    }

    /// Publish the results of a tick that ran in the turn of its events.
    pub fn resume_tick(&mut self, id: u32, inputs: &Inputs, results: &mut Vec<Emit>) {
        results.reverse();
        while let Some(result) = results.pop() {
            let node = self.nodes.get(&id);
            if let Some(&(_, _, route)) = node.and_then(|node| node.sides.get(result.output)) {
                self.land_emit(id, route, inputs, result, results.is_empty());
            }
        }
    }

    /// Note that a tick has used the state of its actor, which may be a pool that it has created.
    pub fn note_actor_state(&mut self, id: u32) {
        if let Some(inbox) = self.inbox(id) {
            inbox.remembers = true;
        }
    }

    /// Whether an actor has a state that lacks events.
    #[inline]
    fn has_partial_state(&mut self, id: u32) -> bool {
        self.out.is_durable()
            && self.nodes.get_mut(&id).is_some_and(|node| {
                node.inbox().is_some_and(|inbox| inbox.remembers) && !node.stages[0].gaps.is_empty()
            })
    }

    /// Publish a result of a tick in the current turn.
    fn land_emit(&mut self, id: u32, route: usize, inputs: &Inputs, result: Emit, last: bool) {
        let own = self.next_id(route);
        let is_partial = self.has_partial_state(id);
        let plain = !is_partial && result.key.is_none() && result.further.is_none();
        match inputs {
            Inputs::One(_, input) if plain && related(&input.id, &own) => {
                if let Some(node) = self.count_result(id, route, input.taints) {
                    let mut lightweight = input.child(own, result.payload, Some(node.name.clone()));
                    self.number(route, &mut lightweight);
                    self.arrive_lightweight(route, lightweight, last);
                }
            }
            _ => {
                let mut item = inputs.origin();
                if is_partial {
                    item.mark(STATE_PARTIAL);
                }
                let payload = result.apply(&mut item);
                self.land_result(id, route, item, payload, Timing { now: true, last });
            }
        }
    }

    /// Return one bit for each output of an actor whose declared bound these taints exceed.
    pub fn refused_outputs(&self, id: u32, taints: u64) -> u128 {
        let sides = self
            .nodes
            .get(&id)
            .map_or(&[][..], |node| &node.sides)
            .iter();
        let bounded = sides.filter(|side| self.routes[side.2].bound.is_declared());
        let refused = bounded.filter(|side| self.above(side.2, taints) != 0);
        refused.fold(0, |bits, side| bits | 1 << side.1)
    }

    /// Return how many values a tick may send on an output now; see `Inbox::credit`.
    pub fn send_credit(&mut self, id: u32, lease: u64, output: usize) -> Option<usize> {
        let room = self.available(self.nodes.get(&id)?.sides.get(output)?.2);
        let most = if self.is_supervised() {
            SUPERVISED_CREDIT
        } else {
            usize::MAX
        };
        self.inbox(id)?.credit(lease, output, room.min(most))
    }

    /// Send a value of a running tick. With the lease 0, the value has no parents.
    pub fn send(&mut self, id: u32, lease: u64, result: Emit) {
        match self.nodes.get_mut(&id).and_then(Node::inbox) {
            Some(inbox) if lease == 0 => inbox.post(inbox.uncaused(self.clock, &self.out), result),
            Some(inbox) => inbox.send(lease, result),
            None => {}
        }
    }

    /// Count a failed tick of an actor.
    pub fn count_failure(&mut self, id: u32) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.failed += 1;
        }
    }

    /// Tell the stages of a node that its network drains. Then call `step` until it returns `Idle`.
    pub fn drain(&mut self, id: u32) {
        for stage in 0..self.nodes.get(&id).map_or(0, |node| node.stages.len()) {
            if let Some(operator) = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.operator(stage))
            {
                match operator.inbox() {
                    Some(inbox) => inbox.signal(Cause::Drain, self.clock, &self.out),
                    None => operator.on_drain(&mut self.out),
                }
                self.spill(id, stage);
            }
        }
    }

    /// Whether a node has work that it will do without further events.
    pub fn is_busy(&self, id: u32) -> bool {
        self.nodes.get(&id).is_some_and(|node| {
            node.native().any(|(_, operator)| operator.busy())
                || node.outputs().any(|route| self.held.has_results(route))
        })
    }

    /// Count the events in the state that a node has loaded as pending, so that they use credit.
    pub(super) fn rejoin(&mut self, id: u32) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let mut ports: Vec<_> = node.inputs.iter().filter(|input| input.1 == 0).collect();
        ports.sort_by_key(|input| input.2);
        let inputs: Vec<_> = ports
            .iter()
            .map(|input| (input.0, self.edges[&input.0].route))
            .collect();
        let Some(pending) = node.operator(0).and_then(|first| first.rejoin(&inputs)) else {
            return;
        };
        for (port, (edge, _)) in inputs.iter().enumerate() {
            let Some(edge) = self.edges.get_mut(edge) else {
                continue;
            };
            edge.ledger.close(DropReason::Closed);
            for (_, event) in pending.iter().filter(|entry| entry.0 == port) {
                let row = edge.ledger.row(event.producer, event.incarnation);
                row.offered += 1;
                row.pending += 1;
            }
        }
    }
}

//! Failures, and the input event that each is charged to. A durable reader makes a dead letter of that event.
//!
//! A stage that collects, such as a window, has taken its input into its state. What it emits belongs to earlier events,
//! or to other keys. So a failure behind it is charged to no event: a redrive would count that event twice, and would
//! not bring the result back. All this is worked out only after a failure.

use std::collections::HashSet;

use super::{Engine, Kind};
use crate::event::EventId;
use crate::node::{Node, Sink};

/// Number of failures kept until the caller takes them. All are counted.
const FAILURES_MAX: usize = 256;

/// As the stage of a failure: behind all stages.
pub(super) const AT_END: usize = usize::MAX;

/// Whether a stage from `first` on, and before `end`, collects.
fn collects(node: &Node, first: usize, end: usize) -> bool {
    (node.stages.iter().take(end).skip(first)).any(|stage| stage.traits.collects)
}

/// Add to the message of a failure which result it is about.
pub(super) fn about_result(why: &str, key: Option<&str>, time: i64) -> String {
    match key {
        Some(key) => {
            let key = crate::key::describe(key);
            format!("{why} (the result for {key} at time {time} is lost)")
        }
        None => format!("{why} (the result at time {time} is lost)"),
    }
}

impl Engine {
    /// Count a failure behind the last stage.
    pub(super) fn fail(&mut self, id: u32, why: String) {
        self.fail_at(id, AT_END, why);
    }

    /// Count a failure of a stage and keep its message for the caller.
    pub(super) fn fail_at(&mut self, id: u32, stage: usize, why: String) {
        self.record_failure(id, Some(stage), &why, None);
        self.count_failure_of(id, why);
    }

    /// Like `fail_at`, for a failure that is recorded already.
    pub(super) fn count_failure_of(&mut self, id: u32, why: String) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.failed += 1;
        }
        if self.failures.len() >= FAILURES_MAX {
            self.failures.pop_front();
        }
        self.failures.push_back((id, why));
    }

    /// Whether a stage of a node gets what an earlier one has collected.
    pub(super) fn gets_collected(&self, id: u32, stage: usize) -> bool {
        let node = self.nodes.get(&id);
        node.is_some_and(|node| collects(node, 0, stage))
    }

    /// Return the input event, given with its route, unless it reaches a stage of the node or edge `id` only through
    /// stages that collect.
    #[cold]
    pub(super) fn blame(
        &self,
        (route, event): (usize, EventId),
        id: u32,
        stage: usize,
    ) -> Option<EventId> {
        let mut open = vec![(route, false)];
        let mut seen = HashSet::new();
        let mut is_behind = false;
        while let Some((route, is_collected)) = open.pop() {
            if !seen.insert((route, is_collected)) {
                continue;
            }
            for edge in &self.routes[route].edges {
                let arrives_collected = match self.edges.get(edge).map(|edge| &edge.kind) {
                    Some(&Kind::Port(owner, first, ..)) => {
                        let Some(node) = self.nodes.get(&owner) else {
                            continue;
                        };
                        let before = |end| is_collected || collects(node, first, end);
                        if let Sink::Route(sink) = node.sink {
                            open.push((sink, before(AT_END)));
                        }
                        open.extend(node.sides.iter().map(|side| (side.2, before(side.0))));
                        (owner == id && first <= stage).then(|| before(stage))
                    }
                    Some(&Kind::Forward(sink, _)) => {
                        open.push((sink, is_collected));
                        (*edge == id).then_some(is_collected)
                    }
                    Some(Kind::Direct) => (*edge == id).then_some(is_collected),
                    _ => None,
                };
                match arrives_collected {
                    Some(false) => return Some(event),
                    Some(true) => is_behind = true,
                    None => {}
                }
            }
        }
        (!is_behind).then_some(event)
    }
}

//! The deadlines of operators on the steady clock, and running those that are due.

use std::cmp::Reverse;

use super::{Engine, Moment};
use crate::event::EventId;

impl Engine {
    /// Return when to call `advance` next, on the clock of `ingest`. None if no operator waits for time.
    pub fn deadline(&self) -> Option<i64> {
        let deadlines = self
            .nodes
            .values()
            .flat_map(|node| node.timed().filter_map(|(_, op)| op.deadline()));
        deadlines
            .chain(self.mail_deadlines())
            .chain(self.ends())
            .min()
    }

    /// Return a lower bound for `deadline`, which is cheap. `i64::MAX` if no operator waits for time.
    pub fn due(&self) -> i64 {
        self.due
    }

    /// Whether an operator has initial values to publish. They wait until the first event, because the operator's state
    /// may be restored before that, and the values of an earlier run must not be published again.
    pub fn begins(&self) -> bool {
        self.due == i64::MIN
    }

    /// Whether a deadline must be handled before an event that arrives at `now`.
    pub(super) fn is_due(&self, now: i64) -> bool {
        self.due <= now && (self.now < now || self.begins()) && !self.is_supervised()
    }

    /// Report the time that the caller has read from its clocks.
    pub fn read_clocks(&mut self, now: Moment) {
        self.out.ahead = now.wall.saturating_sub(now.steady);
        (self.clock, self.out.now) = (now.steady, now.steady);
        self.tracer.tick(now.wall);
    }

    /// Make sure that `advance` is called no later than `deadline`.
    pub fn due_by(&mut self, deadline: i64) {
        self.due = self.due.min(deadline);
    }

    /// Run the operators whose deadline is not after `now` on the steady clock. Then call `step` until it returns
    /// `Idle`.
    pub fn advance(&mut self, now: i64) {
        self.now = self.now.max(now);
        if self.holds_timers() {
            return;
        }
        self.settle_leads();
        self.out.now = now;
        self.tick_mail(now);
        self.end_routes(now);
        let mut due: Vec<(u32, usize)> = Vec::new();
        for (id, node) in &self.nodes {
            for (stage, operator) in node.timed() {
                if operator.deadline().is_some_and(|deadline| deadline <= now) {
                    due.push((*id, stage));
                }
            }
        }
        // What a stage emits now must leave its node before an earlier stage gives it further items.
        due.sort_unstable_by_key(|(id, stage)| (*id, Reverse(*stage)));
        // The item pushed last is processed first. So push in reverse, to process nodes in the order they were
        // installed.
        for (id, stage) in due.into_iter().rev() {
            if let Some(node) = self.nodes.get_mut(&id) {
                // A failure of a timer is not that of the last event.
                node.entered = EventId::default();
                if let Some(operator) = node.operator(stage) {
                    operator.on_time(now, &mut self.out);
                }
            }
            self.spill(id, stage);
        }
        // An operator may have released events, and with them their credit.
        self.resume_held();
        self.due = self.deadline().unwrap_or(i64::MAX);
    }
}

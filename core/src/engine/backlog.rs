//! Operators that keep their results until there is credit.
//!
//! Such an operator says which output its next result is for. Between turns, the engine takes one result from an
//! operator whose output has credit. So a list of a million items never puts more into a queue than its capacity.

use super::Engine;
use crate::node::Run;
use crate::operator::Out;

impl Engine {
    /// Start or pause the timers of a node. What is due at the start is done by the next `advance`.
    pub fn run_timers(&mut self, id: u32, run: bool) {
        for stage in self
            .nodes
            .get_mut(&id)
            .into_iter()
            .flat_map(|node| &mut node.stages)
        {
            if let Run::Native(operator) = &mut stage.run {
                operator.run_timers(run, self.clock);
                self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
            }
        }
    }

    /// Remember a stage that has just said that it has results.
    pub(super) fn note_backlog(&mut self, id: u32, stage: usize, out: &mut Out) {
        if std::mem::take(&mut out.backlog) && !self.backlogs.contains(&(id, stage)) {
            self.backlogs.push_back((id, stage));
        }
    }

    /// Whether a result can be sent now. Its stage is then the first of `backlogs`.
    fn backlog_has_credit(&mut self) -> bool {
        for _ in 0..self.backlogs.len() {
            let (id, stage) = self.backlogs[0];
            let route = self.nodes.get_mut(&id).and_then(|node| {
                let side = node.operator(stage)?.backlog()?;
                let to = node.sides.iter().find(|to| (to.0, to.1) == (stage, side));
                Some(to.map(|to| to.2))
            });
            match route {
                Some(Some(route)) if !self.has_credit(route) => self.backlogs.rotate_left(1),
                Some(_) => return true,
                None => drop(self.backlogs.pop_front()),
            }
        }
        false
    }

    /// Send one result that has credit. Returns whether there was one. Operators take turns.
    pub(super) fn send_backlog(&mut self) -> bool {
        if self.backlogs.is_empty() || !self.input.is_empty() || !self.backlog_has_credit() {
            return false;
        }
        let (id, stage) = self.backlogs[0];
        self.backlogs.rotate_left(1);
        if let Some(operator) = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.operator(stage))
        {
            operator.on_credit(self.now, &mut self.out);
            self.due = self.due.min(operator.deadline().unwrap_or(i64::MAX));
        }
        self.spill(id, stage);
        true
    }
}

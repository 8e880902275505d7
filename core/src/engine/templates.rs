//! Failed ticks of native templates. The caller applies the policy of the actor, and passes the verdict back.

use super::Engine;
use crate::node::Node;
use crate::operator::Operator;
use crate::operator::inbox::Verdict;
use crate::operator::template::Runner;

impl Node {
    /// Return the template of the node, with its stage.
    fn template(&mut self) -> Option<(usize, &mut Runner)> {
        let stage = self.native().last()?.0;
        Some((stage, self.operator(stage)?.template()?))
    }
}

impl Engine {
    /// Tell a template that is new or has loaded a state its inputs, and count the ticks that wait in it as pending.
    pub(super) fn wire_template(&mut self, id: u32) -> Option<()> {
        let node = self.nodes.get_mut(&id)?;
        node.template()?;
        let edges = node.inputs.iter().map(|input| input.0);
        let wires = edges.map(|edge| (edge, self.edges[&edge].route)).collect();
        for (edge, event) in node.template()?.1.wire(wires) {
            let ledger = &mut self.edges.get_mut(&edge)?.ledger;
            let row = ledger.row(event.producer, event.incarnation);
            row.offered += 1;
            row.pending += 1;
        }
        Some(())
    }

    /// Say what becomes of the failed tick of a template; see `Runner::settle`. Then call `step` until it returns `Idle`.
    pub fn settle_template(&mut self, id: u32, verdict: Verdict) {
        if let Some((stage, runner)) = self.nodes.get_mut(&id).and_then(Node::template) {
            runner.settle(verdict, self.clock, &mut self.out);
            self.due = self.due.min(runner.deadline().unwrap_or(i64::MAX));
            self.spill(id, stage);
            self.resume_held();
        }
    }
}

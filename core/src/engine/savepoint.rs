//! Savepoints: the caller lets the graph work in steps, and undoes a step that has failed.
//!
//! In a *supervised* graph, nothing that can fail begins by itself. Timers fire, and the results of actors leave them,
//! only between a savepoint and its end. So the workers of actors change nothing but their own inboxes meanwhile.
//!
//! Invariants
//! - A rollback restores the operators, the numbers and the retained events of routes, the counters, and the taps.
//! - Its cost follows the number of operators and what the step has changed, not the number of keys or routes.
//! - After the turn in which something has failed, no further pushed event or result begins a turn.
//!
//! Restarting from the last checkpoint would cost as much as the state is large, and live inputs cannot be read
//! again. A replay would call functions again, whose results might differ from those that were sent.

use std::sync::Arc;

use super::blame::AT_END;
use super::held::Held;
use super::{Engine, Kind};
use crate::counters::Ledger;
use crate::encoding::BuildError;
use crate::event::Event;
use crate::operator::ResultOf;
use crate::operator::progress_tracker::ProgressTracker;
use crate::origin::WriterId;
use crate::registry::DROP_REASONS;

/// The id by which `TurnAction::Ready` says that something has changed outside of a step. No edge or node has it.
pub const SUPERVISOR: u32 = 0;

/// A failure in a supervised graph.
#[derive(Debug)]
pub struct Failure {
    /// The node or the edge.
    pub id: u32,
    /// The message.
    pub why: String,
    /// Whether it is charged to the pushed event or the result of an actor that began its turn.
    pub is_blamed: bool,
    /// The key and the time of the item that has failed, if they are known.
    pub result: Option<ResultOf>,
}

/// What has happened since the savepoint.
#[derive(Debug, Default)]
pub struct Progress {
    /// The failures, in order.
    pub failures: Vec<Failure>,
    /// Pushed events that were left out after a failure.
    pub skipped: usize,
    /// Results that have left their actors.
    pub sent: usize,
    /// The actor and the output of the last of them.
    pub last_sender: (u32, usize),
}

#[derive(Default)]
pub(super) struct Supervision {
    /// Nodes whose failures are only counted.
    exempt: Vec<u32>,
    progress: Progress,
    /// How many more results may leave their actors.
    permits: usize,
    /// Whether a pushed event or the result of an actor has begun the present turn.
    has_cause: bool,
    /// Whether the caller was told of a change, and has not looked since.
    is_announced: bool,
    savepoint: Option<Savepoint>,
}

struct Savepoint {
    /// The length of `Out::gaps`.
    gaps: usize,
    nodes: Vec<SavedNode>,
    ledgers: Vec<(u32, Ledger)>,
    taps: Vec<(u32, u64)>,
    senders: Vec<u32>,
    held: Held,
}

struct SavedNode {
    id: u32,
    emitted: u64,
    dropped: [u64; DROP_REASONS.len()],
    /// For each stage: the items that it has received, and its state.
    stages: Vec<(u64, Vec<u8>)>,
}

impl Supervision {
    /// Note that an event is next. Returns true if it must not begin a turn.
    #[inline]
    pub(super) fn skips(&mut self, event: &Event) -> bool {
        self.has_cause = event.seq_link != 0;
        let skips = self.has_cause && !self.progress.failures.is_empty();
        self.progress.skipped += usize::from(skips);
        skips
    }

    /// Note that a result leaves an output of an actor. None: it leaves an operator, and can be charged with nothing.
    pub(super) fn sends(&mut self, sender: Option<(u32, usize)>) {
        self.permits -= 1;
        self.has_cause = sender.is_some();
        self.progress.sent += 1;
        self.progress.last_sender = sender.unwrap_or_default();
    }
}

impl Engine {
    /// Work only in steps from now on. The failures of the `exempt` nodes end no step. A window stage that has emitted
    /// `step_results` in one step pauses, and continues when the timers of the next one fire.
    pub fn supervise(&mut self, exempt: Vec<u32>, step_results: usize) {
        self.out.step_results = Some(step_results.max(1));
        self.supervision = Some(Box::new(Supervision {
            exempt,
            ..Supervision::default()
        }));
    }

    /// Whether the graph works only in steps.
    #[inline]
    pub fn is_supervised(&self) -> bool {
        self.supervision.is_some()
    }

    /// Whether timers have to wait for a step.
    pub(super) fn holds_timers(&self) -> bool {
        let supervision = self.supervision.as_ref();
        supervision.is_some_and(|supervision| supervision.savepoint.is_none())
    }

    /// Whether results have to stay in their actors.
    #[inline]
    pub(super) fn holds_results(&self) -> bool {
        let supervision = self.supervision.as_ref();
        supervision.is_some_and(|supervision| supervision.permits == 0)
    }

    /// Tell the caller that an actor has done something outside of a step, unless it was told already.
    #[inline]
    pub(super) fn announce_change(&mut self) {
        if let Some(supervision) = &mut self.supervision
            && supervision.savepoint.is_none()
            && !std::mem::replace(&mut supervision.is_announced, true)
        {
            self.wakes.push_back(SUPERVISOR);
        }
    }

    /// Return whether results wait for a step. The next change is announced again.
    pub fn has_results(&mut self) -> bool {
        if let Some(supervision) = &mut self.supervision {
            supervision.is_announced = false;
        }
        !self.senders.ready.is_empty()
    }

    /// Whether an operator has work that it will do without further events.
    pub fn has_busy_operator(&self) -> bool {
        self.nodes.keys().any(|id| self.is_busy(*id))
    }

    /// Whether a stage has results that are due, and wait for the next step.
    pub fn is_paused(&self) -> bool {
        (self.nodes.values()).any(|node| node.timed().any(|(_, operator)| operator.is_paused()))
    }

    /// Record a failure of a stage for the supervisor, if there is one. `stage` None: no input is to blame.
    pub(super) fn record_failure(
        &mut self,
        id: u32,
        stage: Option<usize>,
        why: &str,
        result: Option<ResultOf>,
    ) {
        if let Some(stage) = stage.filter(|_| self.out.batch.is_some()) {
            self.record_batch_failure((id, stage), why);
        }
        let supervision = self.supervision.as_ref();
        let Some(supervision) = supervision.filter(|it| !it.exempt.contains(&id)) else {
            return;
        };
        let cause = self.origin.filter(|_| supervision.has_cause).zip(stage);
        let blamed = cause.and_then(|(origin, stage)| self.blame(origin, id, stage));
        if let Some(event) = blamed {
            self.tracer.fail_attempt(event);
        }
        if let Some(supervision) = &mut self.supervision {
            supervision.permits = 0;
            supervision.progress.failures.push(Failure {
                id,
                why: why.into(),
                is_blamed: blamed.is_some(),
                result,
            });
        }
    }

    /// Record a failure that the caller has seen in this turn: that of an observer, or of a tick.
    pub fn fail_step(&mut self, id: u32, why: &str, result: Option<ResultOf>) {
        if let Some((key, time)) = result.clone().filter(|_| self.out.batch.is_some()) {
            // No step is undone, after which the event would be a gap.
            self.pass_failure(id, (0, 0), &(WriterId::default(), key, time));
        }
        self.record_failure(id, Some(AT_END), why, result);
    }

    /// Return what has happened since the savepoint, or since the last call.
    pub fn take_progress(&mut self) -> Progress {
        let supervision = self.supervision.as_mut();
        supervision.map_or_else(Progress::default, |supervision| {
            supervision.permits = 0;
            std::mem::take(&mut supervision.progress)
        })
    }

    /// Begin a step, while the graph is idle. So many `results` may leave their actors in it. Then call `step`.
    pub fn savepoint(&mut self, results: usize) -> Result<(), BuildError> {
        let mut nodes = Vec::with_capacity(self.nodes.len());
        for (id, node) in &mut self.nodes {
            let counted = node.stages.iter().map(|stage| (stage.received, Vec::new()));
            let mut stages: Vec<_> = counted.collect();
            for (place, (_, own)) in stages.iter_mut().enumerate() {
                if let Some((operator, gaps)) = node.operator_with_gaps(place) {
                    gaps.savepoint();
                    *own = operator.savepoint()?;
                }
            }
            nodes.push(SavedNode {
                id: *id,
                emitted: node.emitted,
                dropped: node.dropped,
                stages,
            });
        }
        self.routes.savepoint();
        self.out.invalid.savepoint();
        self.tracer.savepoint();
        let mut savepoint = Savepoint {
            gaps: self.out.gaps.len(),
            nodes,
            ledgers: Vec::new(),
            taps: Vec::new(),
            senders: self.senders.ready.iter().copied().collect(),
            held: self.held.clone(),
        };
        for (id, edge) in &self.edges {
            match &edge.kind {
                Kind::Queue(ring) if &*edge.label == "tap" => {
                    savepoint.taps.push((*id, ring.added()));
                }
                Kind::Port(..) => savepoint.ledgers.push((*id, edge.ledger.clone())),
                _ => {}
            }
        }
        if let Some(supervision) = &mut self.supervision {
            supervision.savepoint = Some(savepoint);
            supervision.permits = results;
        }
        Ok(())
    }

    /// End a step, and keep what it has done. Then call `step`, which wakes the workers of its ticks.
    pub fn release(&mut self) {
        if let Some(supervision) = &mut self.supervision {
            supervision.savepoint = None;
            supervision.permits = 0;
        }
        self.routes.release();
        self.tracer.release();
        for (id, node) in &mut self.nodes {
            for place in 0..node.stages.len() {
                if let Some(operator) = node.operator(place) {
                    operator.release();
                    if operator
                        .inbox()
                        .is_some_and(crate::operator::inbox::Inbox::wakes)
                    {
                        self.wakes.push_back(*id);
                    }
                }
            }
        }
    }

    /// End a step while the graph is idle, and undo it. Then call `step`.
    pub fn roll_back(&mut self) -> Result<(), BuildError> {
        let Some(savepoint) = self.supervision.as_mut().and_then(|it| it.savepoint.take()) else {
            return Ok(());
        };
        self.cycled_gaps.clear();
        self.routes.roll_back();
        self.out.gaps.truncate(savepoint.gaps);
        self.out.invalid.roll_back();
        self.tracer.savepoint();
        for (id, added) in savepoint.taps {
            if let Some(ring) = self.ring(id) {
                ring.take_back(added);
            }
        }
        for (id, ledger) in savepoint.ledgers {
            if let Some(edge) = self.edges.get_mut(&id) {
                edge.ledger = ledger;
            }
        }
        self.held = savepoint.held;
        self.senders.ready = savepoint.senders.into();
        for saved in savepoint.nodes {
            self.roll_back_node(&saved)?;
        }
        self.due = self.deadline().unwrap_or(i64::MAX);
        self.release();
        Ok(())
    }

    fn roll_back_node(&mut self, saved: &SavedNode) -> Result<(), BuildError> {
        let Some(node) = self.nodes.get_mut(&saved.id) else {
            return Ok(());
        };
        (node.emitted, node.dropped) = (saved.emitted, saved.dropped);
        let stages = node.stages.iter_mut();
        (stages.filter_map(|stage| stage.progress_tracker.as_mut()))
            .for_each(ProgressTracker::forget);
        for (place, (received, own)) in saved.stages.iter().enumerate() {
            node.stages[place].received = *received;
            if let Some((operator, gaps)) = node.operator_with_gaps(place) {
                gaps.roll_back();
                operator.roll_back(own)?;
            }
        }
        // A worker may have completed ticks since the savepoint, so the pending events are counted again.
        self.rejoin(saved.id);
        self.wire_template(saved.id);
        self.attend(saved.id);
        Ok(())
    }

    /// Remove the oldest result of an output of an actor, and return it as an event that no reader has got.
    pub fn take_result(&mut self, id: u32, output: usize) -> Option<Arc<Event>> {
        let node = self.nodes.get(&id)?;
        let (route, name) = (node.sides.get(output)?.2, node.name.clone());
        let result = self.inbox(id)?.take(output)?;
        let event = self.derive(route, result.item, Some(result.payload), name);
        self.record(&event);
        self.tracer.finish();
        Some(event)
    }

    /// See `Operator::isolate`.
    pub fn isolate(&mut self, id: u32, on: bool) {
        if let Some(first) = self.nodes.get_mut(&id).and_then(|node| node.operator(0)) {
            first.isolate(on);
        }
    }
}

//! Nodes: a list of stages that run as a unit, with inputs, a sink and counters.
//!
//! A pipeline is a single node, not a route for each stage. So an event is created only at its end.

use std::sync::Arc;

use serde::Deserialize;

use crate::encoding::BuildError;
use crate::event::EventId;
use crate::gap::Cause;
use crate::hash::digest;
use crate::item::{Position, Record};
use crate::operator::input_gaps::InputGaps;
use crate::operator::invalid::{LateSignal, Repaired};
use crate::operator::progress_tracker::ProgressTracker;
use crate::operator::traits::{Drops, Expiry, Flow, Keeps, Keying, Traits, Updates, Values};
use crate::operator::watermark::Beat;
use crate::operator::{self, Lead, Operator, Out, StageSpec};
use crate::progress::{News, Progress};
use crate::registry::DROP_REASONS;
use crate::registry::STATE_PARTIAL;

/// Maximum number of stages of a node.
pub const STAGES_MAX: usize = 64;
/// Maximum number of inputs of a node.
pub const INPUTS_MAX: usize = 256;

/// The description of a node. It refers to routes by their index in the list that is passed with it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    /// The name in listings, and the `operator` of its events.
    pub name: String,
    /// The label of its edges in listings: pipe, join or capacitor.
    #[serde(default = "pipe")]
    pub label: String,
    /// The stages, in order.
    #[serde(default)]
    pub stages: Vec<StageSpec>,
    /// The inputs.
    pub inputs: Vec<InputSpec>,
    /// The route for results. None: they go to the caller.
    #[serde(default)]
    pub sink: Option<usize>,
    /// Routes of side outputs.
    #[serde(default)]
    pub sides: Vec<SideSpec>,
    /// Whether nothing else may publish on the sink while the node is installed.
    #[serde(default)]
    pub exclusive: bool,
}

fn pipe() -> String {
    "pipe".into()
}

/// One input.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputSpec {
    /// The route.
    pub route: usize,
    /// The stage that the input enters.
    #[serde(default)]
    pub stage: usize,
    /// The port of that stage.
    #[serde(default)]
    pub port: usize,
    /// Whether the node gets the latest event of the route when it is installed.
    #[serde(default)]
    pub replay: bool,
}

/// One side output.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SideSpec {
    /// The stage that has the output.
    pub stage: usize,
    /// The name of the output.
    pub side: String,
    /// The route for its items.
    pub route: usize,
}

/// How a stage runs.
pub(crate) enum Run {
    Native(Box<dyn Operator>),
    Foreign(usize),
}

pub(crate) struct Stage {
    pub(crate) kind: String,
    /// The configuration as JSON.
    pub(crate) with: Box<str>,
    pub(crate) run: Run,
    pub(crate) traits: Traits,
    /// The port whose gaps taint its state.
    gap_port: Option<usize>,
    pub(crate) gaps: InputGaps,
    /// Whether it or a later stage has to know of the items for which it fails.
    pub(crate) wants_gaps: bool,
    pub(crate) repaired: Repaired,
    /// See `Lead::has_own_keys`.
    pub(crate) has_own_keys: bool,
    /// How often the later stages want to hear of progress.
    later: Option<Beat>,
    /// Watches the items that enter it, if it may drop those of which a later stage would learn the time.
    pub(crate) progress_tracker: Option<ProgressTracker>,
    /// Number of items from routes and from the stage before it.
    pub(crate) received: u64,
}

/// Where progress goes at a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hop {
    /// To the next stage.
    Next,
    /// Nowhere.
    Stop,
    /// To the routes of its side outputs.
    Sides,
    /// To its operator.
    Take,
}

/// Where results go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sink {
    /// Results are published on this route.
    Route(usize),
    /// Results go to the caller.
    Host,
}

/// An installed node.
pub struct Node {
    /// The name.
    pub name: Arc<str>,
    /// The label of its edges in listings.
    pub label: Arc<str>,
    pub(crate) stages: Vec<Stage>,
    /// The input edges, each with stage and port.
    pub inputs: Vec<(u32, usize, usize)>,
    /// Where results go.
    pub sink: Sink,
    /// Side outputs as (stage, output, route).
    pub sides: Vec<(usize, usize, usize)>,
    /// Whether results start a turn of their own.
    pub boundary: bool,
    /// Whether it is the boundary of a cycle, in which progress would never stop. Only gaps pass it, each once.
    pub(crate) blocks_progress: bool,
    /// How often the readers of its results want to hear of progress.
    sink_beat: Option<Beat>,
    /// Whether nothing else may publish on the sink.
    pub exclusive: bool,
    /// Number of items that failed.
    pub failed: u64,
    /// Number of results.
    pub emitted: u64,
    /// The bytes of its last saved layers that are outside of tables.
    pub(crate) own_bytes: usize,
    /// The size of its whole state when that was last settled.
    pub saved_bytes: usize,
    /// Items lost inside the node, by reason.
    pub dropped: [u64; DROP_REASONS.len()],
    /// The event that entered the node last. Reports of failures name it.
    pub entered: EventId,
    pub(crate) rank: u32,
    /// Number of events that wait to enter the node in this turn, by input.
    pub(crate) waiting: Vec<u32>,
}

/// A node as listings and diagrams show it.
#[derive(Clone, Debug)]
pub struct Description {
    /// The id, which `detach` needs.
    pub id: u32,
    /// The name.
    pub name: Arc<str>,
    /// The label of its edges.
    pub label: Arc<str>,
    /// The stages.
    pub stages: Vec<StageDescription>,
    /// The input edges.
    pub edges: Vec<u32>,
    /// Inputs as (route, stage, name of the port).
    pub inputs: Vec<(usize, usize, &'static str)>,
    /// The route for results. None: they go to the caller.
    pub sink: Option<usize>,
    /// Side outputs as (stage, name of the output, route).
    pub sides: Vec<(usize, &'static str, usize)>,
    /// Number of results.
    pub emitted: u64,
    /// Number of items that failed.
    pub failed: u64,
    /// Items lost inside the node, by reason.
    pub dropped: [u64; DROP_REASONS.len()],
}

/// One stage as listings show it.
#[derive(Clone, Debug)]
pub struct StageDescription {
    /// The kind of the operator, or `foreign`.
    pub kind: String,
    /// The configuration as JSON.
    pub with: String,
    /// Number of items from routes and from the stage before it.
    pub received: u64,
    /// Current metrics.
    pub gauges: Vec<(&'static str, u64)>,
    /// What it says about itself.
    pub traits: Traits,
}

impl Node {
    /// Create the stages, and check that all inputs and side outputs exist.
    pub(crate) fn build(spec: &Spec, routes: &[usize]) -> Result<Self, BuildError> {
        let wrong = |what: String| Err(BuildError(what));
        if spec.stages.len() > STAGES_MAX || spec.inputs.len() > INPUTS_MAX {
            return wrong(format!(
                "{} has more than {STAGES_MAX} stages or {INPUTS_MAX} inputs",
                spec.name
            ));
        }
        let stages = (0..spec.stages.len()).map(|at| Stage::build(&spec.stages[at..]));
        let mut stages = stages.collect::<Result<Vec<_>, _>>()?;
        let known = |place: usize| {
            let unknown = || {
                BuildError(format!(
                    "{} refers to a route that was not passed",
                    spec.name
                ))
            };
            routes.get(place).copied().ok_or_else(unknown)
        };
        for input in &spec.inputs {
            known(input.route)?;
            let ports = stages.get(input.stage).map_or(1, Stage::ports);
            if input.port >= ports || input.stage > stages.len() {
                return wrong(format!(
                    "{} has no port {} of stage {}",
                    spec.name, input.port, input.stage
                ));
            }
        }
        let mut sides = Vec::with_capacity(spec.sides.len());
        for side in &spec.sides {
            let names = stages
                .get(side.stage)
                .map_or(&[][..], |stage| stage.traits.sides);
            let Some(place) = names.iter().position(|name| *name == side.side) else {
                return wrong(format!("{} has no output {}", spec.name, side.side));
            };
            sides.push((side.stage, place, known(side.route)?));
            if let Run::Native(operator) = &mut stages[side.stage].run {
                operator.connect_side();
            }
        }
        let boundary = stages.iter().any(|stage| stage.traits.boundary);
        Ok(Self {
            name: spec.name.as_str().into(),
            label: spec.label.as_str().into(),
            stages,
            inputs: Vec::new(),
            sink: spec
                .sink
                .map_or(Ok(Sink::Host), |place| known(place).map(Sink::Route))?,
            sides,
            boundary,
            blocks_progress: false,
            sink_beat: None,
            exclusive: spec.exclusive,
            failed: 0,
            emitted: 0,
            own_bytes: 0,
            saved_bytes: 0,
            dropped: [0; DROP_REASONS.len()],
            entered: EventId::default(),
            rank: 0,
            waiting: vec![0; spec.inputs.len()],
        })
    }

    /// Return the routes that the node writes.
    pub(crate) fn outputs(&self) -> impl Iterator<Item = usize> + '_ {
        let main = match self.sink {
            Sink::Route(route) => Some(route),
            Sink::Host => None,
        };
        main.into_iter().chain(self.sides.iter().map(|side| side.2))
    }

    /// Return the operators, each with the index of its stage.
    pub(crate) fn native(&self) -> impl Iterator<Item = (usize, &dyn Operator)> + '_ {
        self.stages
            .iter()
            .enumerate()
            .filter_map(|(place, stage)| match &stage.run {
                Run::Native(operator) => Some((place, &**operator)),
                Run::Foreign(_) => None,
            })
    }

    /// Return the operators that may wait for time.
    pub(crate) fn timed(&self) -> impl Iterator<Item = (usize, &dyn Operator)> + '_ {
        self.native()
            .filter(|(place, _)| self.stages[*place].traits.timed)
    }

    /// Whether a stage gets events instead of their values.
    pub(crate) fn takes_events(&self) -> bool {
        self.stages.iter().any(|stage| stage.traits.takes_events)
    }

    /// Whether a stage sends items back to an earlier one, so that they must pass one by one.
    pub(crate) fn has_feedback(&self) -> bool {
        self.stages.iter().any(|stage| stage.traits.has_feedback)
    }

    /// Tell each stage what the later ones need. `beat_of` returns that for the readers of a route.
    pub(crate) fn connect(
        &mut self,
        id: u32,
        is_batch: bool,
        beat_of: impl Fn(usize) -> Option<Beat>,
    ) {
        let blocks = self.blocks_progress;
        let beat_of = |route| beat_of(route).map(|beat| if blocks { Beat::NEVER } else { beat });
        let (mut beat, mut takes_provisional) = match self.sink {
            Sink::Route(route) => (beat_of(route), true),
            Sink::Host => (None, false),
        };
        self.sink_beat = beat;
        // Other stages may be added and removed without a loss of state.
        let mut number = 0_u8;
        for (place, stage) in self.stages.iter_mut().enumerate().rev() {
            number += u8::from(stage.traits.flow == Flow::Take);
            if stage.traits.has_side_results {
                let sides = self.sides.iter().filter_map(|side| beat_of(side.2));
                beat = sides.reduce(Beat::with);
            }
            if let Run::Native(operator) = &mut stage.run {
                operator.lead(Lead {
                    stage: digest(&[self.name.as_bytes(), &[number]]),
                    beat,
                    takes_provisional,
                    has_own_keys: stage.has_own_keys,
                    signal: LateSignal {
                        place: (id, place),
                        repaired: stage.repaired,
                    },
                });
                if let Some(gaps) = operator.state_gaps(0) {
                    gaps.is_by_time = is_batch || stage.repaired == Repaired::All;
                }
            }
            stage.later = beat;
            beat = stage.beat_at(0);
            stage.wants_gaps = beat.is_some();
            takes_provisional = match stage.traits.updates {
                Updates::Pass | Updates::Replace => takes_provisional,
                other => other == Updates::Choose,
            };
        }
        // Behind a tracker and a stage with watermarks, the progress travels besides the items already.
        let mut is_tracked = false;
        for stage in &mut self.stages {
            is_tracked &= stage.traits.values != Values::Merged;
            let passes = matches!(stage.traits.flow, Flow::Pass | Flow::Fork);
            let may_drop = stage.traits.drops != Drops::Never;
            let is_needed = passes && may_drop && !is_tracked;
            let beat = stage.later.filter(|beat| is_needed && *beat != Beat::NEVER);
            stage.progress_tracker = beat.map(ProgressTracker::new);
            is_tracked = stage.traits.flow == Flow::Take || (passes && (is_tracked || may_drop));
        }
    }

    /// Return how often an input wants to hear of progress.
    pub(crate) fn beat_at(&self, stage: usize, port: usize) -> Option<Beat> {
        (self.stages.get(stage)).map_or(self.sink_beat, |stage| stage.beat_at(port))
    }

    /// Whether the node is an actor that consists of one callback.
    pub(crate) fn is_function_actor(&self) -> bool {
        self.stages.len() == 1 && self.foreign() == 1 && &*self.label == "actor"
    }

    /// Return the number of callbacks.
    pub(crate) fn foreign(&self) -> usize {
        let foreign = |stage: &&Stage| matches!(stage.run, Run::Foreign(_));
        self.stages.iter().filter(foreign).count()
    }

    /// Return the operator of a stage, and the gaps of its inputs.
    pub(crate) fn operator_with_gaps(
        &mut self,
        stage: usize,
    ) -> Option<(&mut dyn Operator, &mut InputGaps)> {
        let stage = self.stages.get_mut(stage)?;
        match &mut stage.run {
            Run::Native(operator) => Some((operator.as_mut(), &mut stage.gaps)),
            Run::Foreign(_) => None,
        }
    }

    pub(crate) fn operator(&mut self, stage: usize) -> Option<&mut Box<dyn Operator>> {
        match &mut self.stages.get_mut(stage)?.run {
            Run::Native(operator) => Some(operator),
            Run::Foreign(_) => None,
        }
    }
}

impl StageSpec {
    /// Create the operator of the first of some consecutive stages, if it is no callback.
    fn run(stages: &[Self]) -> Result<(Run, Traits), BuildError> {
        let own = &stages[0];
        if own.kind == "foreign" {
            return Ok((Run::Foreign(own.function), Traits::of_functions(&own.with)));
        }
        let operator = operator::running::wrap(operator::build(&own.kind, &own.with)?, stages);
        let traits = operator.traits();
        Ok((Run::Native(operator), traits))
    }

    /// Return the traits that the stage will have.
    pub fn traits(&self) -> Result<Traits, BuildError> {
        Ok(Self::run(std::slice::from_ref(self))?.1)
    }
}

impl Stage {
    /// Create the first of some consecutive stages.
    fn build(stages: &[StageSpec]) -> Result<Self, BuildError> {
        let (stage, (mut run, traits)) = (&stages[0], StageSpec::run(stages)?);
        let (gap_port, is_inbox) = match &mut run {
            Run::Native(operator) => (
                (0..traits.ports.len()).find(|port| operator.state_gaps(*port).is_some()),
                operator.inbox().is_some(),
            ),
            Run::Foreign(_) => (None, false),
        };
        Ok(Self {
            kind: stage.kind.clone(),
            with: stage.with.to_string().into(),
            run,
            gap_port,
            gaps: InputGaps::new(&traits, is_inbox),
            traits,
            wants_gaps: false,
            has_own_keys: false,
            repaired: Repaired::Off,
            later: None,
            progress_tracker: None,
            received: 0,
        })
    }

    /// Whether its operator gets the progress of origins.
    pub(crate) fn takes_progress(&self) -> bool {
        self.traits.flow == Flow::Take
            || self.traits.expiry == Expiry::Active
            || self.traits.tracks_writers
    }

    fn beat_at(&self, port: usize) -> Option<Beat> {
        let own = match &self.run {
            Run::Native(operator) if self.takes_progress() => operator.beat_of(port),
            _ => None,
        };
        let passed = match self.traits.flow {
            Flow::Take => None,
            Flow::Pass => self.later.filter(|_| port == 0),
            Flow::Combine | Flow::Fork => self.later,
            _ => self.later.map(|_| Beat::NEVER),
        };
        let gaps = (self.gap_port == Some(port) || self.gaps.takes(port)).then_some(Beat::NEVER);
        own.into_iter().chain(passed).chain(gaps).reduce(Beat::with)
    }

    /// Adjust the progress of a port, and return where it goes.
    pub(crate) fn hop(&mut self, port: usize, progress: &mut Progress, out: &mut Out) -> Hop {
        if self.beat_at(port).is_none() {
            return Hop::Stop;
        }
        if let News::Gap(gap) = &mut progress.news {
            if gap.is_repaired && self.repaired == Repaired::All {
                return Hop::Stop;
            }
            // A rebuilt filter, such as `deadband`, takes a key without retained events for a new one.
            let is_recorded = if gap.cause == Cause::Rebuild && progress.origin.is_local() {
                self.traits.keeps != Keeps::Previous
            } else {
                out.is_durable()
            };
            if is_recorded {
                self.gaps.set(port, progress.origin.writer(), gap);
            }
        }
        self.traits.flow.adjust(&mut progress.news, out);
        let changes_keys =
            self.traits.keying_of(port) != Keying::Same && !self.traits.tracks_writers;
        if changes_keys && matches!(progress.news, News::Writes(_, News::LEFT)) {
            return Hop::Stop;
        }
        if let News::Gap(gap) = &mut progress.news {
            if changes_keys {
                self.traits.keying_of(port).adjust(gap);
            }
            if let Run::Native(operator) = &mut self.run {
                operator.on_gap(progress.origin.writer(), gap, out);
            }
            if let Run::Native(operator) = &mut self.run
                && let Some(gaps) = operator.state_gaps(port)
                // Only a consumer can accept a loss. Elsewhere, one lost frame would taint a state for ever.
                && (gap.cause != Cause::Lost || out.is_durable())
            {
                gaps.add(progress.origin.writer(), gap);
            }
        }
        if let News::Outage(outage) = &mut progress.news {
            (self.traits.keying_of(port)).adjust_outage(progress.origin.writer(), outage);
            if let Run::Native(operator) = &mut self.run {
                operator.on_outage(progress.origin.writer(), outage);
            }
        }
        let is_reset = progress.news == News::Reset;
        let reset_at =
            is_reset.then(|| out.storage_time().saturating_add(crate::progress::SKEW_MAX));
        if let Some(last) = progress.news.gaps_end().or(reset_at) {
            self.gaps.end_at(progress.origin.writer(), last);
            if let Run::Native(operator) = &mut self.run
                && let Some(gaps) = operator.state_gaps(port)
            {
                gaps.end_at(progress.origin.writer(), last);
            }
        }
        let is_promise = progress.news.is_promise();
        let holds = |test: fn(&dyn Operator) -> bool| matches!(&self.run, Run::Native(it) if test(it.as_ref()));
        let is_queued = self.traits.has_side_results || self.traits.boundary;
        match (self.traits.flow, &progress.news) {
            _ if self.takes_progress() => Hop::Take,
            (Flow::Pass, _) if port > 0 => Hop::Stop,
            (Flow::Fork, _) if is_promise && holds(|it| it.backlog().is_some()) => Hop::Stop,
            (Flow::Fork, _) => Hop::Sides,
            _ if is_promise && !self.traits.flow.keeps_promises(out) => Hop::Stop,
            // These would overtake the items in its queue.
            (
                _,
                News::Ended
                | News::Complete
                | News::Expects(_)
                | News::Unread { .. }
                | News::Missing(_),
            ) if is_queued => Hop::Stop,
            (_, News::Clock { .. }) if holds(Operator::busy) => Hop::Stop,
            _ if self.traits.has_side_results => Hop::Sides,
            _ => Hop::Next,
        }
    }

    /// Return the position of an item, if its failure would be a gap.
    #[inline]
    pub(crate) fn position_of(&self, item: &Record) -> Option<Position> {
        (self.wants_gaps && !item.is_provisional).then(|| item.position())
    }

    /// Return the gap that follows an incomplete result if the stage may drop it, so that its taint is not lost.
    #[inline]
    pub(crate) fn gap_behind(&self, item: &Record) -> Option<Progress> {
        let is_needed = item.taints & STATE_PARTIAL != 0
            && (self.traits.drops == Drops::ByValue || self.traits.keying_of(0) != Keying::Same)
            && self.wants_gaps
            && !item.is_provisional;
        is_needed.then(|| item.missing_result())
    }

    /// Whether it needs the gaps of durable inputs.
    pub(crate) fn needs_gaps(&self) -> bool {
        (0..self.ports()).any(|port| self.gaps.takes(port))
    }

    /// Whether it needs any progress of origins.
    pub(crate) fn needs_progress(&self) -> bool {
        self.takes_progress() || self.gap_port.is_some()
    }

    /// Prepare an item that enters the stage. Returns false if it is a provisional result that the stage does not take.
    #[inline]
    pub(crate) fn admits(&self, item: &mut Record, out: &Out) -> bool {
        if item.result != 0 && !self.traits.updates.takes_provisional() {
            if item.is_provisional {
                return false;
            }
            item.result = 0;
        }
        if item.lineage.context.is_some() && self.traits.updates == Updates::Combine {
            item.lineage.leave_window();
        }
        self.traits.flow.enter(item, out);
        true
    }

    fn ports(&self) -> usize {
        self.traits.ports.len()
    }

    /// How many events of a port may wait in the stage. None: no limit.
    pub(crate) fn window(&self, port: usize) -> Option<usize> {
        match &self.run {
            Run::Native(operator) => operator.window(port),
            Run::Foreign(_) => None,
        }
    }

    pub(crate) fn port(&self, port: usize) -> &'static str {
        self.traits.ports.get(port).copied().unwrap_or("in")
    }

    pub(crate) fn gauges(&self) -> Vec<(&'static str, u64)> {
        match &self.run {
            Run::Native(operator) => operator.gauges(),
            Run::Foreign(_) => Vec::new(),
        }
    }
}

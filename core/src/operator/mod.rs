//! Operators: what a node of the graph does with its items.
//!
//! An operator is a state machine that takes items on its ports and emits items. It must not read a clock: the time is
//! in the items, and in `on_time` if the operator asked for it. It calls no foreign code, and its state is bounded. To
//! add an operator, create a file in this folder with a `build` function, and add its kind to `build` below.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value as Config;

use crate::chunk::{Chunk, Column};
use crate::encoding::{BuildError, config, load, load_extended, save, save_extended, saved_size};
use crate::event::{EventId, Tag};
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Gap, Scope};
use crate::item::{Item, Position, Record};
use crate::origin::WriterId;
use crate::progress::{News, Progress};
use crate::registry::DropReason;

mod ahead;
mod announcer;
mod await_ack;
pub mod batch_run;
mod capacitor;
mod compute;
mod connection;
mod distinct;
mod event_pace;
mod expiry;
mod fan_in;
mod filter_input;
mod first_result;
mod flow;
mod fold;
mod foreign_key;
mod gaps;
mod hysteresis;
pub mod inbox;
pub(crate) mod input_gaps;
pub mod inputs;
mod interval;
pub mod invalid;
mod join;
pub mod key_writers;
mod keyed;
mod literal;
mod lookup;
mod lookup_wait;
mod mark;
mod next_epoch;
mod order;
mod outages;
mod pace;
mod partition;
mod probe;
mod producers;
pub(crate) mod progress_tracker;
mod quorum;
pub mod reach;
mod resistor;
pub mod running;
pub(crate) mod saved;
mod scatter;
mod shadow;
mod silence;
mod sort;
mod sorted;
mod state_gaps;
mod stored_versions;
mod switch;
mod take;
pub(crate) mod template;
pub mod tick;
mod trail;
pub mod traits;
mod union;
mod user_state;
mod versions;
mod wall_clock_monitor;
mod watchdog;
pub mod watermark;
mod window;

pub use announcer::Announcer;
pub use fold::{Aggregate, Fold};
pub use gaps::ROUTE_WRITERS;
use invalid::{FinalTimes, Invalidations, LateSignal};
pub use partition::partition_of;
pub use probe::Probe;
pub use producers::{ProducerFault, ProducerFaults};
pub use saved::{Extent, Rewrite, Table};
pub(crate) use scatter::NUMBERED;
pub use state_gaps::StateGaps;
pub use trail::Trail;
use traits::Traits;
pub(crate) use user_state::due_at;

/// For each key, the last ns of the last window for which an earlier version has published a result.
pub type Cuts = BTreeMap<crate::key::FullKey, i64>;

/// What the later stages need of an operator.
#[derive(Clone, Copy, Debug)]
pub struct Lead {
    /// A number that tells this stage from all others, and is the same after a restart.
    pub stage: u64,
    /// How often they want to hear of progress. None: never.
    pub beat: Option<watermark::Beat>,
    /// Whether they take provisional results.
    pub takes_provisional: bool,
    /// Whether its keys are from a `key_by` that waits only for their writers.
    pub has_own_keys: bool,
    /// How it reports its late items.
    pub signal: LateSignal,
}

/// Something that an operator has emitted.
#[derive(Debug)]
pub enum Emitted {
    /// An item, with its output.
    Item(usize, Item),
    /// Progress for the later stages.
    Progress(Progress),
}

/// What an operator did with a chunk.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few for each run")]
pub enum Ran {
    /// It processed the whole chunk.
    Done(Chunk),
    /// It processed a part. These are the results, each with the index of the value that caused it, and the
    /// rest of the chunk.
    Items(Vec<(u32, Emitted)>, Option<Chunk>),
    /// It processed nothing. Pass this many rows as single items, then the rest of the chunk again.
    Alone(usize, Chunk),
}

/// A stage that runs in the engine.
pub trait Operator: Send + std::any::Any {
    /// Describe the operator with its settings.
    fn traits(&self) -> Traits;

    /// Called before the first item if one of its additional outputs has a route.
    fn connect_side(&mut self) {}

    /// How many events of a port may wait in the operator. Publishing waits while there are as many. None: no limit.
    fn window(&self, _port: usize) -> Option<usize> {
        None
    }

    /// Learn what the later stages need. Called before any item, and whenever the graph has changed.
    fn lead(&mut self, _lead: Lead) {}

    /// Return how often the operator wants to hear how far the origins of a port have come. None: never.
    fn beat_of(&self, _port: usize) -> Option<watermark::Beat> {
        None
    }

    /// Process the progress of an origin, for a port that has a beat.
    fn on_progress(&mut self, _port: usize, _progress: Progress, _out: &mut Out) {}

    /// Learn of an outage that passes an operator without watermarks.
    fn on_outage(&mut self, _writer: WriterId, _outage: &crate::outage::Outage) {}

    /// Return where the gaps of a port are recorded, if they taint the state of its keys.
    fn state_gaps(&mut self, _port: usize) -> Option<&mut StateGaps> {
        None
    }

    /// For `GapEffect::UntilReplaced`: return the item of a port that the next result of a key depends on.
    fn newest(&self, _port: usize, _key: &crate::key::FullKey) -> Option<&Item> {
        None
    }

    /// Let the windows that span the cuts of their keys begin after them. Returns those cuts, or None if it has no
    /// windows on event time.
    fn cut_windows(&mut self, _cuts: &Cuts) -> Option<Cuts> {
        None
    }

    /// Let the gaps that end at or before a time affect no further results after their end.
    fn accept_gaps(&mut self, until: i64) {
        if let Some(gaps) = self.state_gaps(0) {
            gaps.accept(until);
        }
    }

    /// Take a stored version of the table on its second port, ahead of a replay.
    fn preload(&mut self, _item: Item) {}

    /// Take a revision of that table. The item has the id of its first version.
    fn correct(&mut self, _item: Item, _is_withdrawn: bool, _out: &mut Out) {}

    /// Learn of a gap of that table, before it is recorded.
    fn on_table_gap(&mut self, _writer: WriterId, _gap: &Gap, _out: &mut Out) {}

    /// Learn of a gap of any input.
    fn on_gap(&mut self, _writer: WriterId, _gap: &Gap, _out: &mut Out) {}

    /// Return up to which times it will emit no further final result for some keys. If its results are repaired, it treats
    /// an item that could change one of those as late from now on. None if it has no watermarks that decide this.
    fn seal(&mut self, _scope: &Scope, _out: &Out) -> Option<FinalTimes> {
        None
    }

    /// Without `seal`: return a time that is before those of all items which wait in the operator.
    fn holds_after(&self) -> i64 {
        if self.busy() { i64::MIN } else { i64::MAX }
    }

    /// Process one item.
    fn on_item(&mut self, port: usize, item: Item, out: &mut Out);

    /// Process many items of one port, while no other port has items. The results must be the same as with `on_item`.
    /// Rows that cannot be processed in columns are returned, and then passed to `on_item`.
    fn on_chunk(&mut self, _port: usize, chunk: Chunk, _out: &mut Out) -> Ran {
        Ran::Alone(chunk.len(), chunk)
    }

    /// Delete the state of a key, because it has expired. See `expiry.rs`.
    fn forget(&mut self, _key: &crate::key::FullKey, _out: &mut Out) {}

    /// For `running.rs`: replace the state of a key by that in the same operator of a batch run.
    fn copy_key(&mut self, _from: &dyn Operator, _copying: &running::Copying<'_>) {}

    /// For `running.rs`: return whether the state after an item is the same whatever it was before.
    fn decides(&self, _item: &Item) -> bool {
        true
    }

    /// For `running.rs`: return up to which times the watermarks have fired the timers of some keys. None without timers.
    fn timers_due(&mut self, _scope: &Scope, _out: &Out) -> Option<FinalTimes> {
        None
    }

    /// The operator as one with running state, if it is one.
    fn running(&mut self) -> Option<&mut running::Running> {
        None
    }

    /// For `expiry.rs`: return the keys whose state an item uses.
    fn keys_of(&self, _port: usize, item: &Item) -> Vec<crate::key::FullKey> {
        vec![item.key.clone()]
    }

    /// When to call `on_time` next, in ns of the steady clock, which items have in `ingest`.
    fn deadline(&self) -> Option<i64> {
        None
    }

    /// Act on deadlines up to `now` on the steady clock.
    fn on_time(&mut self, _now: i64, _out: &mut Out) {}

    /// Start or pause the timers of an operator that emits without an input. They are paused at first.
    fn run_timers(&mut self, _run: bool, _now: i64) {}

    /// The side output of the next result that waits for credit. Asked of the first stage of a node.
    fn backlog(&self) -> Option<usize> {
        None
    }

    /// Emit the result that `backlog` has announced.
    fn on_credit(&mut self, _now: i64, _out: &mut Out) {}

    /// Emit what waits for further items, because the network drains.
    fn on_drain(&mut self, _out: &mut Out) {}

    /// Emit what waits for time or for further items, because the input has ended. Event time then starts again.
    fn on_end(&mut self, _now: i64, _out: &mut Out) {}

    /// Whether results will still come without another item. A network that drains waits for them.
    fn busy(&self) -> bool {
        false
    }

    /// Whether it has emitted the most results that one step may have, and continues with `on_time` in the next.
    fn is_paused(&self) -> bool {
        false
    }

    /// Correct the times in a loaded state. It may come from a machine whose steady clock was ahead, and no wait may
    /// become longer than configured. Implement this if the state contains times of the steady clock.
    fn resume(&mut self, _now: i64) {}

    /// The operator as the inbox of an actor, if it is one.
    fn inbox(&mut self) -> Option<&mut inbox::Inbox> {
        None
    }

    /// Connect the items of a loaded state to the (edge, route) of each port, and return those that are pending, as
    /// (port, id). Called for the first stage of a node. None: loaded items are not counted.
    fn rejoin(&mut self, _inputs: &[(u32, usize)]) -> Option<Vec<(usize, EventId)>> {
        None
    }

    /// The operator as a native template, if it is one.
    fn template(&mut self) -> Option<&mut template::Runner> {
        None
    }

    /// The operator as a `key_by` that waits only for the writers of each key, if it is one.
    fn key_writers(&mut self) -> Option<&mut key_writers::KeyWriters> {
        None
    }

    /// After a batch run: what the same stage of the live graph must know of items that it may not have had.
    fn findings(&self) -> Result<Vec<u8>, BuildError> {
        Ok(Vec::new())
    }

    /// A repair begins, whose batch run gets the input so far.
    fn expect_findings(&mut self) {}

    /// Take the `findings` of that run. Returns whether they change which results are final or tainted.
    fn take_findings(&mut self, _findings: &[u8], _out: &mut Out) -> Result<bool, BuildError> {
        Ok(false)
    }

    /// The operator as the announcer of an output, if it is one.
    fn announcer(&mut self) -> Option<&mut Announcer> {
        None
    }

    /// Give up a part of a state that only waits for origins. Returns false if there is none.
    fn shed(&mut self, _out: &mut Out) -> bool {
        false
    }

    /// The number of rows that `shed` chooses from.
    fn rows(&self) -> usize {
        0
    }

    /// Return the origins that results have waited for since more than `idle` before this time of storage.
    fn waiting_for(&self, _now: i64) -> Vec<watermark::Waiting> {
        Vec::new()
    }

    /// How many events the operator keeps although they count as delivered. They are lost if it is removed.
    fn kept(&self) -> usize {
        0
    }

    /// Process the dead letters of the operator again, or discard them. Return their number.
    fn redrive(&mut self, _discard: bool, _now: i64, _out: &mut Out) -> usize {
        0
    }

    /// Metrics for listings, such as depth, credit or open windows.
    fn gauges(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// The parts of the state that can be large. Always the same ones, in the same order.
    fn tables(&mut self) -> Vec<&mut dyn Table> {
        Vec::new()
    }

    /// Return the state without its tables as bytes. Empty if there is none.
    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        Ok(Vec::new())
    }

    /// Restore what `save` of an operator with the same configuration has returned. Its tables are loaded before.
    fn load(&mut self, _state: &[u8]) -> Result<(), BuildError> {
        Ok(())
    }

    /// Begin to record changes, and return what `roll_back` needs besides that record.
    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.save(FormatLevel::UNRESTRICTED)
    }

    /// Keep the changes since `savepoint`.
    fn release(&mut self) {
        self.tables().into_iter().for_each(Table::release);
    }

    /// Undo the changes since `savepoint`. Implement this if `load` visits every key, or `save` leaves something out.
    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        self.tables().into_iter().for_each(Table::roll_back);
        if own.is_empty() {
            Ok(())
        } else {
            self.load(own)
        }
    }

    /// Put aside (true) or bring back (false) the events that wait for partners, so that the next ones form a tick.
    fn isolate(&mut self, _on: bool) {}

    /// Adjust a loaded state that comes from another graph. Events of the producer `from` now belong to `to`. Implement
    /// this if the state contains producers.
    fn adopt(&mut self, _from: Tag, _to: Tag) {}
}

/// Collects what an operator does.
#[derive(Debug, Default)]
pub struct Out {
    /// Emitted items, each with the index of its side output, or `MAIN`.
    pub(crate) items: Vec<(usize, Item)>,
    /// Emitted progress, each with the number of items before it.
    pub(crate) progress: Vec<(usize, Progress)>,
    pub(crate) moves: Vec<Move>,
    pub(crate) failures: Vec<String>,
    /// Failures of results, which are not those of the present item.
    pub(crate) failed_results: Vec<(String, ResultOf)>,
    /// Failures of rows of a chunk.
    pub(crate) faults: Vec<(u32, &'static str)>,
    pub(crate) more: bool,
    /// The difference between the wall clock and the steady clock, ns.
    pub(crate) ahead: i64,
    /// The present steady time, ns.
    pub(crate) now: i64,
    /// In a graph with durable inputs: when the latest events were stored, and the steady time at which they came.
    pub(crate) stored: Option<(i64, i64)>,
    /// Whether the present events of such a graph are from a live input.
    pub(crate) is_live: bool,
    /// Whether the caller delivers the progress reports of remote producers.
    pub(crate) gets_reports: bool,
    /// In a supervised graph: the results after which a stage pauses until the next step.
    pub(crate) step_results: Option<usize>,
    /// The producer of this graph's own events.
    pub(crate) producer: Tag,
    pub(crate) producer_faults: ProducerFaults,
    /// The gaps that have entered the graph or were found in it, until the caller takes them.
    pub(crate) gaps: Vec<(WriterId, Gap)>,
    pub(crate) invalid: Invalidations,
    pub(crate) batch: Option<Box<batch_run::BatchRun>>,
    /// No repair can read the input that was stored up to this time.
    pub(crate) repair_edge: Option<i64>,
    /// The same time, if the reason is an edit of a function, and not that the input has expired.
    pub(crate) edit_edge: Option<i64>,
    /// The keys whose state has expired, or whose delay has ended, in the last call of a stage. Each has its last ns.
    pub(crate) expired: Vec<(crate::key::FullKey, i64)>,
}

/// The key and the time of a result.
pub type ResultOf = (Option<Arc<str>>, i64);

/// Further gaps are merged into the last one of `Out::gaps`.
const GAPS_MAX: usize = 4096;
/// The main output.
pub(crate) const MAIN: usize = usize::MAX;
/// The output and the port by which an item returns to its stage, when everything emitted before it has left the node.
pub(crate) const RESUME: usize = usize::MAX - 1;
/// The output and the port by which an item goes back to the stage before the previous one.
pub(crate) const FEEDBACK: usize = usize::MAX - 2;

/// What happened to an item that entered by an edge.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Move {
    pub(crate) edge: u32,
    pub(crate) id: EventId,
    pub(crate) what: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Held,
    Released,
    Dropped(DropReason),
    DroppedHeld(DropReason),
}

impl Out {
    /// Pass an item to the next stage.
    pub fn emit(&mut self, item: Item) {
        self.items.push((MAIN, item));
    }

    /// Pass an item to a side output, given by its index in `Traits::sides`.
    pub fn side(&mut self, side: usize, item: Item) {
        self.items.push((side, item));
    }

    /// Pass progress to the later stages, behind the items emitted so far.
    pub fn progress(&mut self, progress: Progress) {
        self.progress.push((self.items.len(), progress));
    }

    /// Remove the emitted items and progress, and return them in order.
    pub(crate) fn emitted(&mut self) -> impl Iterator<Item = Emitted> {
        let mut items = self.items.drain(..).enumerate().peekable();
        let mut progress = self.progress.drain(..).peekable();
        std::iter::from_fn(move || {
            let next = items.peek().map_or(usize::MAX, |(place, _)| *place);
            match progress.next_if(|(after, _)| *after <= next) {
                Some((_, progress)) => Some(Emitted::Progress(progress)),
                None => (items.next()).map(|(_, (side, item))| Emitted::Item(side, item)),
            }
        })
    }

    /// Whether the graph has durable inputs.
    #[inline]
    pub fn is_durable(&self) -> bool {
        self.stored.is_some()
    }

    /// Return when the latest durable events were stored, or else the wall-clock time.
    #[inline]
    pub fn storage_time(&self) -> i64 {
        self.stored.map_or(self.wall(self.now), |(time, _)| time)
    }

    /// Return when the present item was stored, or when it has arrived if it was not.
    #[inline]
    pub fn arrival(&self) -> i64 {
        if self.is_live {
            return self.wall(self.now);
        }
        self.storage_time()
    }

    /// Return the difference between the time of storage and the steady time, ns.
    #[inline]
    pub fn storage_offset(&self) -> i64 {
        (self.stored).map_or(self.ahead, |(time, steady)| time.saturating_sub(steady))
    }

    /// Drop an item that has just arrived. Its edge counts the reason.
    pub fn drop(&mut self, reason: DropReason, item: &Item) {
        self.note(Fate::Dropped(reason), item);
    }

    /// Record a gap for the caller.
    pub(crate) fn found(&mut self, writer: WriterId, gap: &Gap) {
        match self.gaps.get_mut(GAPS_MAX - 1) {
            Some((_, last)) => {
                last.include(gap);
                (last.scope, last.is_filled) = (crate::gap::Scope::All, false);
            }
            None => self.gaps.push((writer, gap.clone())),
        }
    }

    /// Record that an item is lost without anyone having asked for that, and return the gap for the later stages.
    #[cold]
    pub(crate) fn gap_of(&mut self, cause: Cause, (writer, key, time): &Position) -> Progress {
        let writer = *writer;
        let gap = Gap {
            root: writer.producer,
            ..Gap::at(cause, key, *time)
        };
        self.found(writer, &gap);
        Progress {
            origin: writer.origin(0),
            epoch: 0,
            news: News::Gap(gap),
        }
    }

    /// Pass the gap of a lost item to the later stages. A stage with watermarks calls `Watermarks::lose` instead.
    pub(crate) fn lose(&mut self, cause: Cause, item: &Record) {
        let gap = self.gap_of(cause, &item.position());
        self.progress(gap);
    }

    /// Keep an item that has just arrived. Its edge counts it as pending.
    pub fn hold(&mut self, item: &Item) {
        self.note(Fate::Held, item);
    }

    /// Stop keeping an item, because it is emitted.
    pub fn release(&mut self, item: &Item) {
        self.note(Fate::Released, item);
    }

    /// Drop an item that was kept.
    pub fn drop_held(&mut self, reason: DropReason, item: &Item) {
        self.note(Fate::DroppedHeld(reason), item);
    }

    /// Report that an item could not be processed. It counts as a failure of the node and is published on the debug
    /// plane.
    pub fn fail(&mut self, why: impl Into<String>) {
        self.failures.push(why.into());
    }

    /// Like `fail`, for a timer or a window. The present item has only moved the time, and is not to blame.
    pub fn fail_result(&mut self, why: impl Into<String>, result: ResultOf) {
        self.failed_results.push((why.into(), result));
    }

    /// Like `fail`, for the row of a chunk that the value `row` of the run caused.
    pub fn fail_row(&mut self, row: u32, why: &'static str) {
        self.faults.push((row, why));
    }

    /// Report a fault of an item's producer.
    pub fn blame(&mut self, item: &Item, fault: ProducerFault) {
        let culprit = self.culprit(item);
        self.producer_faults.record(culprit, fault, item.ingest);
    }

    /// Return the event whose producer is responsible for an item: its own, or its first cause if this graph derived it.
    #[inline]
    fn culprit<'a>(&self, item: &'a Item) -> &'a EventId {
        let origin = &item.lineage.causality;
        if item.id.producer == self.producer && origin.producer != Tag::default() {
            origin
        } else {
            &item.id
        }
    }

    /// Whether another port of this node has items in the same turn. A join that waits for them never combines old and
    /// new values.
    pub fn more_on_other_ports(&self) -> bool {
        self.more
    }

    /// Return the emitted item, if it is the only one and went to the main output.
    pub(crate) fn take_one(&mut self) -> Option<Item> {
        let alone = self.items.len() == 1
            && self.items[0].0 == MAIN
            && self.progress.is_empty()
            && self.moves.is_empty()
            && self.failures.is_empty()
            && self.failed_results.is_empty();
        if alone {
            return self.items.pop().map(|(_, item)| item);
        }
        None
    }

    /// Convert a time of the steady clock to wall-clock time. Use it to date items that no event caused.
    pub fn wall(&self, now: i64) -> i64 {
        now.saturating_add(self.ahead)
    }

    fn note(&mut self, what: Fate, item: &Item) {
        let (edge, id) = (item.edge, item.id);
        self.moves.push(Move { edge, id, what });
    }
}

/// One stage: an operator with its configuration, or a callback.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StageSpec {
    /// The kind of the operator, or `foreign` for a callback.
    pub kind: String,
    /// The configuration of the operator.
    #[serde(default)]
    pub with: Config,
    /// For `foreign`: the index of the callback.
    #[serde(default)]
    pub function: usize,
}

/// Create the operator of a kind. `null` stands for an empty configuration.
pub fn build(kind: &str, with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    if let Some(expiring) = expiry::build(kind, with)? {
        return Ok(expiring);
    }
    match kind {
        "announcer" => announcer::build(),
        "await_ack" => await_ack::build(with),
        "capacitor" => capacitor::build(with),
        "coalesce" => pace::coalesce(with),
        "connection" => connection::build(with),
        "distinct" => distinct::build(with),
        "fan_in" => fan_in::build(with),
        "inbox" => inbox::build(with),
        "next_epoch" => next_epoch::build(with),
        "quorum" => quorum::build(with),
        "resistor" => resistor::build(with),
        "scatter" => scatter::build(with),
        "shadow" => shadow::build(with),
        "switch" => switch::build(with),
        "take" => take::take(with),
        "template" => template::build(with),
        "tick" => tick::build(with),
        "watchdog" => watchdog::build(with),
        "carry" => Ok(user_state::carry()),
        "debounce" => pace::debounce(with),
        "dedupe" => order::dedupe(with),
        "filter" => compute::filter(with),
        "final_result" => Ok(first_result::last()),
        "first_result" => first_result::first(),
        "hysteresis" => hysteresis::build(with),
        "hysteresis_delay" => event_pace::delay::build(with),
        "interval_join" => interval::build(with, false),
        "join_latest" => join::latest(with),
        "key" => compute::key(with),
        "key_results" => user_state::key_results(with),
        "left_join" => interval::build(with, true),
        "lookup_join" => lookup::build(with),
        "map" => compute::map(with),
        "mark" => mark::build(with),
        "partition" => partition::build(with),
        "repair" => order::repair(with),
        "resequence" => order::resequence(with),
        "rolling" => compute::rolling(with),
        "sample" => pace::sample(with),
        "silence" => silence::build(with),
        "silent_for" => pace::silent_for(with),
        "sort" => sort::build(with),
        "start_with" => take::start_with(with),
        "throttle" => pace::throttle(with),
        "window_count" => window::count(with),
        "window_session" => window::session(with),
        "window_time" => window::time(with),
        "union" => Ok(Box::new(union::Union)),
        "with_key" if with["filters"] == true => Ok(filter_input::build()),
        "with_key" => Ok(user_state::with_key()),
        "with_time" => user_state::with_time(with),
        _ => Err(BuildError(format!("unknown operator {kind}"))),
    }
}

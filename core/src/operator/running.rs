//! Lets **running state**, such as that of `scan`, converge to the order of event time.
//!
//! An item is late if its key has had a later one. The stage then invalidates its results, and emits none for it. A repair
//! recomputes the state of the key in a batch run, feeds that the **tail** of items which have come meanwhile, and copies
//! the state back. Where no repair can do that, the item is processed as it arrives, and is tainted as out of order.
//!
//! Invariant: a state that depends on all its items also gets the late ones at once, so it lacks none if the repair fails.

mod heads;

use std::any::Any;

use self::heads::{Heads, Place};
use super::invalid::{FinalTimes, LateSignal, Repaired};
use super::keyed::Key;
use super::reach::{Bounds, Memory, Reach};
use super::traits::{Dating, Traits};
use super::watermark::{Beat, Waiting};
use super::{
    BuildError, Chunk, FEEDBACK, Item, Lead, Operator, Out, Ran, StageSpec, StateGaps, Table,
};
use crate::format_level::FormatLevel;
use crate::gap::{AT_WATERMARK, Cause, Gap, Scope};
use crate::origin::WriterId;
use crate::progress::Progress;
use crate::registry::ORDER_POSSIBLY_OUT_OF_ORDER;
use crate::value::Value;
pub use heads::Head;

/// The most items of a tail.
const TAIL_MAX: usize = 100_000;

/// How the state of a key is copied from a batch run.
#[derive(Debug)]
pub struct Copying<'a> {
    pub(crate) key: &'a Key,
    /// The time of its last item.
    pub(crate) last: i64,
    /// The index of each route of that graph in this one.
    pub(crate) routes: &'a [Option<usize>],
}

/// Return the operator of a batch run that corresponds to one of the live graph.
pub(super) fn same_kind<T: Operator>(other: &dyn Operator) -> Option<&T> {
    (other as &dyn Any).downcast_ref()
}

/// See the module.
#[allow(missing_debug_implementations, reason = "its tables may be large")]
pub struct Running {
    stage: Box<dyn Operator>,
    bounds: Bounds,
    /// False if it evicts keys, which no batch run can repeat.
    has_reach: bool,
    signal: LateSignal,
    heads: Heads,
    /// During a repair: its keys, and their items since it began.
    tail: Option<(Scope, Vec<Item>)>,
    tail_at_savepoint: usize,
    /// In a batch run: the times after which the live stage has yet to get the items.
    cuts: Option<FinalTimes>,
}

/// Let the operator of the first of these stages follow event time, if it has running state.
pub(crate) fn wrap(stage: Box<dyn Operator>, specs: &[StageSpec]) -> Box<dyn Operator> {
    let (own, traits) = (&specs[0], stage.traits());
    let has_timers = own.with["clock"]["early"] == true;
    let is_plain = traits.dating == Dating::Items && traits.ports.len() == 1;
    let (stages, has_values) = match (own.kind.as_str(), specs.get(2)) {
        ("distinct" | "hysteresis", _) => (1, true),
        ("rolling", _) if own.with["size"].is_null() => (1, false),
        ("with_key", Some(last)) if last.kind == "carry" => (3, false),
        ("with_time", Some(_)) if is_plain && !has_timers => (3, false),
        _ => return stage,
    };
    let expire = own.with["expire"].as_i64();
    let mut bounds = Bounds::near(0, 0);
    (bounds.needs_order, bounds.running) = (true, stages);
    bounds.memory = match expire {
        _ if has_values => Memory::Neighbours {
            has_values,
            silence: 0,
        },
        Some(ns) => Memory::UntilPause {
            ns: ns.saturating_add(1),
        },
        None => Memory::All,
    };
    Box::new(Running {
        stage,
        bounds,
        has_reach: specs[stages - 1].with["keys_max"].is_null(),
        signal: LateSignal::default(),
        heads: Heads::new(
            expire,
            !has_values,
            specs[stages - 1].with["keys_max"].as_u64(),
        ),
        tail: None,
        tail_at_savepoint: 0,
        cuts: None,
    })
}

impl Running {
    /// See `Heads::list`.
    pub(crate) fn heads(&self, scope: &Scope, out: &Out) -> (Vec<Head>, i64) {
        self.heads.list(scope, out)
    }

    /// Whether several writers have sent items of one key at about the same time. None before the first item.
    pub(crate) fn has_mixed_writers(&self) -> Option<bool> {
        self.heads.has_mixed_writers()
    }

    /// Begin the tail of some keys, or with None end it.
    pub(crate) fn record_tail(&mut self, scope: Option<Scope>) {
        self.tail = scope.map(|scope| (scope, Vec::new()));
    }

    /// Return the tail, unless it is too long.
    pub(crate) fn tail(&self) -> Option<&[Item]> {
        let (_, items) = self.tail.as_ref()?;
        (items.len() <= TAIL_MAX).then_some(items)
    }

    /// In a batch run, ignore the items after these times.
    pub(crate) fn cut(&mut self, cuts: Option<FinalTimes>) {
        self.cuts = cuts;
    }

    /// Return the time of the last item of a key.
    pub(crate) fn last_of(&self, key: &Key) -> i64 {
        self.heads.last_of(key)
    }

    fn take(&mut self, mut item: Item, out: &mut Out) {
        match self.heads.add(&item, out) {
            Place::InOrder => {}
            Place::Late if self.signal.has_repairs() => {
                let (scope, root) = (Scope::Key(item.key.clone()), item.origin.id.producer);
                (self.signal).invalidate(Cause::Late, scope, (item.time, item.time), root, out);
                if self.signal.loses_items() {
                    item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
                } else if self.heads.accumulates {
                    item.is_muted = true;
                } else {
                    return;
                }
            }
            _ if self.signal.repaired == Repaired::Off => {}
            _ => item.mark(ORDER_POSSIBLY_OUT_OF_ORDER),
        }
        if let Some((scope, items)) = &mut self.tail
            && items.len() <= TAIL_MAX
            && scope.has(&item.key)
        {
            items.push(item.clone());
        }
        self.pass(item, out);
    }

    #[cold]
    fn take_in_batch(&mut self, item: Item, out: &mut Out) {
        if (self.cuts.as_ref()).is_none_or(|cuts| item.time <= cuts.of(&item.key)) {
            let number = if self.stage.decides(&item) {
                0.0
            } else {
                f64::NAN
            };
            out.observe_number(self.signal.place, &item.key, (0, 1), (item.time, number));
            self.heads.add(&item, out);
            self.pass(item, out);
        }
    }

    fn pass(&mut self, item: Item, out: &mut Out) {
        // Behind a callback, the last stage of the state removes the result.
        let is_muted = item.is_muted && self.bounds.running == 1;
        self.stage.on_item(0, item, out);
        if is_muted {
            out.items.retain(|(_, result)| !result.is_muted);
        }
    }

    fn forget_expired(&mut self, out: &mut Out) {
        for (key, until) in out.expired.drain(..) {
            self.heads.forget(&key, until);
        }
    }
}

impl Operator for Running {
    fn traits(&self) -> Traits {
        let mut traits = self.stage.traits();
        traits.added_tables += Heads::TABLES;
        traits.level_5_tables = Heads::TABLES;
        if self.has_reach {
            traits.reach = Reach::Bounded(self.bounds.clone());
        }
        traits
    }

    fn running(&mut self) -> Option<&mut Running> {
        Some(self)
    }

    fn lead(&mut self, lead: Lead) {
        self.signal = lead.signal;
        self.stage.lead(lead);
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        out.expired.clear();
        match port {
            0 if out.batch.is_some() => self.take_in_batch(item, out),
            0 if out.is_durable() && !out.is_live => self.take(item, out),
            // Only the live stage knows whether the origins of a key have passed its expiry.
            FEEDBACK if out.batch.is_some() => {}
            FEEDBACK if matches!(item.value, Value::Bool(false)) => {
                self.heads.forget(&item.key, item.time);
            }
            _ => self.stage.on_item(port, item, out),
        }
        self.forget_expired(out);
    }

    fn on_chunk(&mut self, port: usize, chunk: Chunk, out: &mut Out) -> Ran {
        if !out.is_durable() || out.is_live {
            return self.stage.on_chunk(port, chunk, out);
        }
        let is_watched = out.batch.is_some() || self.tail.is_some();
        let Some(run) = self.heads.run_of(&chunk).filter(|_| !is_watched) else {
            return Ran::Alone(chunk.len(), chunk);
        };
        let ran = self.stage.on_chunk(port, chunk, out);
        if matches!(ran, Ran::Done(_)) {
            self.heads.add_run(run);
        }
        ran
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        out.expired.clear();
        self.stage.on_progress(port, progress, out);
        self.forget_expired(out);
    }

    fn on_gap(&mut self, writer: WriterId, gap: &Gap, out: &mut Out) {
        let is_known = gap.since != AT_WATERMARK && gap.cause != Cause::Late;
        if gap.cause == Cause::ClockStep && out.is_durable() {
            self.heads.add_clock_step(gap.since, gap.until);
        }
        if gap.cause == Cause::Rebuild {
            self.heads.lack_input(gap.until);
        } else if self.signal.has_repairs()
            && gap.cause != Cause::BeforeStart
            && (gap.is_filled || is_known)
        {
            // The taints of the results that it has emitted since then change.
            for (key, last) in self.heads.after(writer, gap) {
                let times = (gap.since, gap.until.clamp(gap.since, last));
                (self.signal).invalidate(gap.cause, Scope::Key(key), times, gap.root, out);
            }
        }
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.stage.copy_key(from.stage.as_ref(), copying);
            self.heads.copy_key(&from.heads, copying.key);
        }
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.stage.beat_of(port)
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        self.stage.state_gaps(port)
    }

    fn accept_gaps(&mut self, until: i64) {
        self.stage.accept_gaps(until);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        self.stage.on_end(now, out);
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let has_heads = self.heads.len() > 0;
        self.heads.shed();
        has_heads || self.stage.shed(out)
    }

    fn rows(&self) -> usize {
        self.stage.rows() + self.heads.len()
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        self.stage.waiting_for(now)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.stage.gauges()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let mut tables = self.stage.tables();
        tables.extend(self.heads.tables());
        tables
    }

    fn save(&self, level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        self.stage.save(level)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.stage.load(state)
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.heads.tables().into_iter().for_each(Table::savepoint);
        self.tail_at_savepoint = self.tail.as_ref().map_or(0, |(_, items)| items.len());
        self.stage.savepoint()
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        self.heads.tables().into_iter().for_each(Table::roll_back);
        if let Some((_, items)) = &mut self.tail {
            items.truncate(self.tail_at_savepoint);
        }
        self.stage.roll_back(own)
    }
}

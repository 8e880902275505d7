//! Lets **running state**, such as that of `scan`, converge to the order of event time.
//!
//! An item is late if its key has had a later one. The stage then invalidates its results, and emits none for it. A repair
//! recomputes the state of the key in a batch run, feeds that the **tail** of items which have come meanwhile, and copies
//! the state back. Where no repair can do that, the item is processed as it arrives, and is tainted as out of order.
//!
//! **Timers** are a part of such a state. Those of a key fire before its next later item, and an item is also late if a later
//! one has fired. A batch run fires them only as far as the live stage has come, and leaves the others in the state.
//!
//! Invariant: a state that depends on all its items also gets the late ones at once, so it lacks none if the repair fails.
//! One with timers does not, because they would emit the results of a wrong state.

mod heads;

use std::any::Any;

use self::heads::{Heads, Place};
use super::invalid::{FinalTimes, LateSignal, Repaired};
use super::keyed::Key;
use super::reach::{Bounds, Memory, Order, Reach};
use super::traits::{Dating, Keeps, Traits};
use super::watermark::{Beat, Waiting};
use super::{
    BuildError, Chunk, FEEDBACK, Item, Lead, Operator, Out, Ran, StageSpec, StateGaps, Table,
};
use crate::format_level::FormatLevel;
use crate::gap::{AT_WATERMARK, Cause, Gap, Scope};
use crate::origin::WriterId;
use crate::progress::{Progress, SKEW_MAX};
use crate::registry::ORDER_POSSIBLY_OUT_OF_ORDER;
use crate::value::Value;
pub use heads::{Head, Listed};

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
    /// If it is the delay before a state with `expire`: how long it remembers a silent key, ns.
    idle_max: Option<i64>,
    signal: LateSignal,
    heads: Heads,
    /// During a repair: its keys, and their items since it began.
    tail: Option<(Scope, Vec<Item>)>,
    tail_at_savepoint: usize,
    /// In a batch run: the times after which the live stage has yet to get the items.
    cuts: Option<FinalTimes>,
    /// Whether the items of that run are those of the tail, which follow the cuts.
    is_in_tail: bool,
}

/// Let the operator of the first of these stages follow event time, if it has running state.
pub(crate) fn wrap(stage: Box<dyn Operator>, specs: &[StageSpec]) -> Box<dyn Operator> {
    let (own, traits) = (&specs[0], stage.traits());
    let is_plain = traits.dating == Dating::Items && traits.ports.len() == 1;
    let (stages, has_values) = match (own.kind.as_str(), specs.get(2)) {
        ("distinct" | "hysteresis" | "hysteresis_delay", _) => (1, true),
        ("rolling", _) if own.with["size"].is_null() => (1, false),
        ("with_key", Some(last)) if last.kind == "carry" => (3, false),
        ("with_time", Some(_)) if is_plain => (3, false),
        _ => return stage,
    };
    let is_delay = own.kind == "hysteresis_delay";
    let has_timers = is_delay || own.with["clock"]["early"] == true;
    // A key with a timer does not expire, so no pause proves that its state has ended.
    let expire = own.with["expire"].as_i64().filter(|_| !has_timers);
    // The result of a delay follows its last ns, and a tainted item leaves a gap of twice its length.
    let later = match traits.keeps {
        Keeps::Delay { ns } => ns.saturating_mul(2),
        _ => 0,
    };
    let mut bounds = Bounds::near(0, later);
    (bounds.needs_order, bounds.running) = (true, stages);
    if has_timers {
        bounds.order = Order::ByKey;
    }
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
    let limits = &specs
        .get(stages - usize::from(!is_delay))
        .unwrap_or(own)
        .with;
    Box::new(Running {
        stage,
        bounds,
        has_reach: limits["keys_max"].is_null(),
        idle_max: limits["expire"].as_i64().filter(|_| is_delay),
        signal: LateSignal::default(),
        heads: Heads::new(expire, !has_values, limits["keys_max"].as_u64()),
        tail: None,
        tail_at_savepoint: 0,
        cuts: None,
        is_in_tail: false,
    })
}

impl Running {
    pub(crate) fn has_timers(&self) -> bool {
        self.bounds.order == Order::ByKey
    }

    /// Return how far some keys have come.
    pub(crate) fn heads(&mut self, scope: &Scope, out: &Out) -> Listed {
        let mut listed = self.heads.list(scope, out);
        let Some(due) = self.stage.timers_due(scope, out) else {
            return listed;
        };
        for head in &mut listed.heads {
            // A batch run would fire its timers up to that date.
            let is_credible = head.times.1 <= out.storage_time().saturating_add(SKEW_MAX);
            head.is_repairable &= is_credible;
            head.fired = head.fired.max(due.of(&head.key));
            head.times.1 = head.times.1.max(head.fired);
        }
        let is_listed = matches!(scope, Scope::Key(_)) && !listed.heads.is_empty();
        if !is_listed {
            listed.others_fired = due.others.max(listed.others.saturating_sub(1));
        }
        listed
    }

    /// Return up to which time the timers of a key have fired, or would have.
    pub(crate) fn fired_of(&mut self, key: &Key, out: &Out) -> i64 {
        let due = self.stage.timers_due(&Scope::Key(key.clone()), out);
        (self.heads.closed_of(key)).max(due.map_or(i64::MIN, |due| due.of(key)))
    }

    /// Return whether an item would precede an item or a timer that its key has had.
    pub(crate) fn has_passed(&self, item: &Item) -> bool {
        item.time <= self.heads.closed_of(&item.key)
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
    pub(crate) fn cut(&mut self, cuts: FinalTimes) {
        self.cuts = Some(cuts);
    }

    /// Take them from now on, because they are the tail.
    pub(crate) fn expect_tail(&mut self) {
        self.is_in_tail = true;
    }

    /// Return the time up to which a batch run has had the stored items of a key.
    pub(crate) fn cut_of(&self, key: &Key) -> i64 {
        self.cuts.as_ref().map_or(i64::MAX, |cuts| cuts.of(key))
    }

    /// Return the time of the last item of a key.
    pub(crate) fn last_of(&self, key: &Key) -> i64 {
        self.heads.last_of(key)
    }

    fn take(&mut self, mut item: Item, out: &mut Out) {
        if let Some(ns) = self.idle_max {
            (self.heads).forget_idle(item.time.min(out.storage_time()).saturating_sub(ns));
        }
        match self.heads.add(&item, out) {
            Place::InOrder => {}
            Place::Late if self.signal.has_repairs() => {
                let (scope, root) = (Scope::Key(item.key.clone()), item.origin.id.producer);
                // The item is added to the current state, even if that state began after a pause.
                let is_taken = self.heads.accumulates
                    && matches!(self.bounds.memory, Memory::UntilPause { .. });
                let until = if is_taken {
                    self.heads.last_of(&item.key)
                } else {
                    item.time
                };
                (self.signal).invalidate(Cause::Late, scope, (item.time, until), root, out);
                if self.signal.loses_items() {
                    item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
                } else if self.has_timers() {
                    // The stage only learns of its origin.
                    item.is_muted = true;
                    return self.stage.on_item(0, item, out);
                } else if self.heads.accumulates {
                    item.is_muted = true;
                } else {
                    return;
                }
            }
            Place::AcrossEdit if self.signal.has_repairs() => {
                let (scope, root) = (Scope::Key(item.key.clone()), item.origin.id.producer);
                (self.signal).invalidate(Cause::Late, scope, (item.time, item.time), root, out);
                item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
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
        if self.is_in_tail || item.time <= self.cut_of(&item.key) {
            #[allow(clippy::cast_precision_loss, reason = "it only tells items apart")]
            let number = if self.stage.decides(&item) {
                item.time as f64
            } else {
                f64::NAN
            };
            // The delay that one item begins is over with the next one that decides.
            let count = 1 + usize::from(self.has_timers());
            out.observe_number(
                self.signal.place,
                &item.key,
                (0, count),
                (item.time, number),
            );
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

    fn take_feedback(&mut self, item: Item, out: &mut Out) {
        let is_batch = out.batch.is_some();
        match item.value {
            Value::Int(_) => self.heads.add_timer(&item.key, item.time),
            Value::Bool(false) if !is_batch => self.heads.forget(&item.key, item.time),
            // Only the live stage knows whether the origins of a key have passed its expiry.
            _ if is_batch && !self.has_timers() => {}
            Value::Bool(false) => self.heads.add_timer(&item.key, item.time),
            _ => self.stage.on_item(FEEDBACK, item, out),
        }
    }

    /// Call the stage, and record the gaps that it has filled, and the states and the delays that it has ended.
    fn call(&mut self, out: &mut Out, action: impl FnOnce(&mut Self, &mut Out)) {
        out.expired.clear();
        let known_gaps = out.gaps.len();
        action(self, out);
        for place in known_gaps..out.gaps.len() {
            // The stage no longer knows the keys whose state has ended.
            let (writer, gap) = out.gaps[place].clone();
            if gap.is_filled {
                self.on_gap(writer, &gap, out);
            }
        }
        let is_durable = out.is_durable();
        for (key, until) in out.expired.drain(..) {
            if !self.has_timers() {
                self.heads.forget(&key, until);
            } else if is_durable {
                self.heads.add_timer(&key, until);
            }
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
        self.call(out, |own, out| match port {
            0 if out.batch.is_some() => own.take_in_batch(item, out),
            0 if out.is_durable() && !out.is_live => own.take(item, out),
            FEEDBACK => own.take_feedback(item, out),
            _ => own.stage.on_item(port, item, out),
        });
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
        self.call(out, |own, out| own.stage.on_progress(port, progress, out));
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
                // While the gap was open, it also tainted the items after its end.
                let was_open = gap.is_filled && matches!(gap.cause, Cause::Offline | Cause::Behind);
                let until = if was_open { last } else { gap.until };
                let times = (gap.since, until.clamp(gap.since, last));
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

    fn deadline(&self) -> Option<i64> {
        self.stage.deadline()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.call(out, |own, out| own.stage.on_time(now, out));
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        self.call(out, |own, out| own.stage.on_end(now, out));
    }

    fn resume(&mut self, now: i64) {
        self.stage.resume(now);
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

//! `debounce`, `sample`, `coalesce` and `throttle` on durable inputs, where they use event time. So a backlog and a replay
//! give the results of the live run. Other items go to the operator of `pace.rs`, which uses the steady clock.
//!
//! A period of `coalesce` and `throttle` begins with the first item after the previous one. So a gap shifts all periods
//! until the key pauses for a whole duration, and their results are tainted.
//!
//! A period that is dated in the future makes nothing final, so that one wrong date does not silence its key. An item
//! that falls among such periods after they have ended invalidates their results instead.
//!
//! The delays of `hysteresis` are such periods, too. See `delay.rs`.

pub(super) mod delay;

use serde::{Deserialize, Serialize};

use self::delay::Delays;
use super::invalid::FinalTimes;
use super::keyed::{Key, Keyed, keys_default};
use super::reach::{Bounds, Memory, Order, Reach};
use super::running::{Copying, same_kind};
use super::traits::{Keeps, Traits, Use, Values};
use super::watermark::{self, Beat, Clock, NOTHING, SECOND, TimeSettings, Waiting, Watermarks};
use super::{BuildError, Item, Lead, Operator, Out, Table, load, save};
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Scope};
use crate::origin::{BOUNDED, DERIVED, EXPLICIT, SHARED};
use crate::progress::{News, Progress, SKEW_MAX};
use crate::registry::{
    DELIVERY_COALESCED, DELIVERY_SAMPLED, DropReason, STATE_EARLY, STATE_PARTIAL,
};

/// For so many silent keys, `throttle` remembers that their next item follows dropped ones.
pub(super) const OWED_MAX: usize = 4096;
/// Beyond so many keys with shifted periods, the one that has been silent the longest counts as paused.
const SHIFTED_MAX: usize = 1 << 20;
/// Periods in the future that are further apart than this, in ns, are not from the same clock.
const AHEAD_APART: i64 = 86_400 * SECOND;

/// Which items of a key share a period.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Those that follow each other within the duration. The last one is emitted.
    Debounce,
    /// Those within the duration after the first. The last one is emitted.
    Coalesce,
    /// Those between two multiples of the duration. The last one is emitted.
    Sample,
    /// Those within the duration after the first, which is emitted.
    Throttle,
    /// Those that have the level of the first, within its delay. That level is emitted.
    Delay,
}

/// What a stage needs besides its kind and its duration.
enum Rules {
    /// The operator for the items that are not from a store.
    Pace(Box<dyn Operator>),
    Delay(Box<Delays>),
}

/// What ends a period: the watermark, the clock of its writer, or a later item or the end of the input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Passed,
    Early,
    Forced,
}

/// The present period of a key.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Period {
    /// Its first and its last ns.
    first: i64,
    last: i64,
    /// The item that is emitted at its end.
    item: Option<Item>,
    /// Taints for the items that were dropped.
    lost: u64,
}

struct EventPace {
    kind: Kind,
    ns: i64,
    rules: Rules,
    watermarks: Watermarks,
    periods: Keyed<Period>,
    /// Keys whose next item follows dropped ones.
    owed: Keyed<()>,
    /// The times of the first and the last item of each key whose periods a gap may have shifted.
    shifted: Keyed<(i64, i64)>,
    /// The first and the last ns at which an item of each key could change a period that has ended in the future.
    ahead: Keyed<(i64, i64)>,
}

/// Create an operator with a duration in ns, which leaves the items that are not from a store to `by_clock`.
pub(super) fn build(
    kind: Kind,
    ns: i64,
    by_clock: Box<dyn Operator>,
) -> Result<Box<dyn Operator>, BuildError> {
    let mut clock = Clock::compile(&TimeSettings::default())?;
    clock.beat = Beat::within(ns).delayed(-1);
    clock.delay = if kind == Kind::Throttle { 0 } else { ns - 1 };
    (clock.fires_early, clock.lookback) = (kind != Kind::Throttle, ns.saturating_mul(2));
    let rules = Rules::Pace(by_clock);
    Ok(Box::new(EventPace::new(kind, ns, rules, clock)))
}

impl EventPace {
    fn new(kind: Kind, ns: i64, rules: Rules, clock: Clock) -> Self {
        Self {
            kind,
            ns,
            rules,
            watermarks: Watermarks::new(clock),
            periods: Keyed::new(keys_default()),
            owed: Keyed::new(OWED_MAX),
            shifted: Keyed::new(SHIFTED_MAX),
            ahead: Keyed::new(SHIFTED_MAX),
        }
    }

    fn take(&mut self, mut item: Item, out: &mut Out) {
        let (key, time) = (item.key.clone(), item.time);
        let Some(arrival) = self.watermarks.arrive(0, &key, &item, time, out) else {
            return;
        };
        self.watermarks.record_publication(&mut item, time, out);
        self.watermarks.advance(&arrival, out);
        self.end_due(item.ingest, out);
        if self.watermarks.signal.has_repairs() && self.is_out_of_order(&key, time, out) {
            return self.leave_to_repair(&key, &item, out);
        }
        if self.watermarks.signal.has_repairs() && time <= self.watermarks.closed_of(&key) {
            // No repair can follow an early result until the watermark has passed it, so the item cannot wait for one.
            self.watermarks.invalidate(&key, &item, time, out);
        }
        if matches!(self.kind, Kind::Coalesce | Kind::Throttle) {
            out.observe(self.watermarks.signal.place, &key, time);
        }
        // An item from long before the period ends it, too, so that one wrong date does not silence a key.
        let is_outside =
            |period: &Period| time > period.last || time < period.first.saturating_sub(self.ns);
        if (self.periods.get(&key)).is_some_and(|known| is_outside(&known.state)) {
            self.end(&key, End::Forced, item.ingest, out);
        }
        if self.is_among_ahead(&key, time) {
            self.watermarks.invalidate(&key, &item, time, out);
        }
        let (is_new, ns) = (self.periods.get(&key).is_none(), self.ns);
        let is_late = is_new && self.watermarks.check_timers(&mut item, &arrival, out);
        let shifted_since = self.shifted_since(&key, time, is_late);
        let period = &mut self.periods.touch(&key).state;
        if is_new || (self.kind == Kind::Debounce && time > period.first) {
            period.first = match self.kind {
                Kind::Sample => time.saturating_sub(time.rem_euclid(ns)),
                _ => time,
            };
            period.last = period.first.saturating_add(ns - 1).min(NOTHING - 1);
        }
        let last = period.last;
        if let Some(since) = shifted_since {
            item.mark(STATE_PARTIAL);
            if is_new || since == time {
                self.watermarks.omit_results(&key, since, last, out);
            }
        }
        if self.kind == Kind::Debounce && last <= arrival.own_watermark && !item.origin.has(DERIVED)
        {
            // Another key of its origin is ahead by more than the delay, so its timer waits for nothing.
            item.mark(STATE_EARLY);
        }
        match (self.kind, period.item.take()) {
            (Kind::Throttle, _) if is_new => {
                if self.owed.take(&key).is_some() {
                    item.mark(DELIVERY_SAMPLED);
                }
                let implies = if item.origin.has(EXPLICIT | SHARED | BOUNDED) {
                    NOTHING
                } else {
                    time.saturating_sub(1)
                };
                item.mark(
                    self.watermarks
                        .gap_taints(&key, time.saturating_sub(ns - 1), time),
                );
                self.set_origin(&key, &mut item, implies, out);
                out.emit(item);
            }
            (Kind::Throttle, _) => {
                period.lost = DELIVERY_SAMPLED;
                out.drop(DropReason::Sampled, &item);
            }
            (kind, old) => {
                if let Some(mut old) = old {
                    if self.watermarks.signal.has_repairs() && time < old.time {
                        std::mem::swap(&mut old, &mut item);
                        out.hold(&old);
                        out.release(&item);
                    }
                    let (reason, taints) = match kind {
                        Kind::Coalesce => (
                            DropReason::Coalesced,
                            DELIVERY_COALESCED | (old.taints & STATE_EARLY),
                        ),
                        // STATE_PARTIAL would propagate from item to item, beyond the repaired range.
                        Kind::Debounce
                            if self.watermarks.signal.has_repairs() || out.batch.is_some() =>
                        {
                            (
                                DropReason::Sampled,
                                DELIVERY_SAMPLED | (old.taints & !STATE_PARTIAL),
                            )
                        }
                        _ => (DropReason::Sampled, DELIVERY_SAMPLED | old.taints),
                    };
                    if item.taints & !old.taints & STATE_PARTIAL != 0 {
                        // The tainted item may not exist, and then this one is a result.
                        self.watermarks.omit_results(&key, old.time, old.time, out);
                    }
                    out.drop_held(reason, &old);
                    period.lost |= taints;
                }
                out.hold(&item);
                period.item = Some(item);
            }
        }
        self.watermarks.schedule(&key, last);
    }

    /// Whether an item could change the result of an earlier period than the present one of its key.
    fn is_out_of_order(&self, key: &Key, time: i64, out: &Out) -> bool {
        let period = self.periods.get(key).map(|known| &known.state);
        let credible = period.filter(|it| it.first <= out.arrival().saturating_add(SKEW_MAX));
        // Any earlier item within the delay of `debounce` is superseded.
        let earlier = if self.kind == Kind::Debounce {
            self.ns - 1
        } else {
            0
        };
        // A period that has ended early can go on, but none before it can.
        let early_first = self.watermarks.closed_of(key).saturating_sub(self.ns - 1);
        time <= self.watermarks.floor_of(key)
            || time < early_first
            || credible.is_some_and(|it| time < it.first.saturating_sub(earlier))
    }

    /// Whether an item could change a period that has ended in the future.
    fn is_among_ahead(&mut self, key: &Key, time: i64) -> bool {
        let Some((first, last)) = self.ahead.get(key).map(|known| known.state) else {
            return false;
        };
        if last <= self.watermarks.floor_of(key) {
            self.ahead.take(key);
        }
        (first..=last).contains(&time)
    }

    /// Record that a period has ended in the future. Of two clocks, the one that is less ahead counts.
    #[cold]
    fn end_ahead(&mut self, key: &Key, period: &Period) {
        let own = (period.first.saturating_sub(self.ns - 1), period.last);
        let known = &mut self.ahead.touch_or(key, || own).state;
        if own.1 < known.0.saturating_sub(AHEAD_APART) {
            *known = own;
        } else if own.0 <= known.1.saturating_add(AHEAD_APART) {
            *known = (known.0.min(own.0), known.1.max(own.1));
        }
    }

    #[cold]
    fn leave_to_repair(&mut self, key: &Key, item: &Item, out: &mut Out) {
        (self.watermarks).lose_item(Cause::Late, key, item, item.time, out);
        if self.watermarks.signal.loses_items() {
            out.drop(DropReason::Late, item);
        }
    }

    fn reach(&self) -> Reach {
        let (ns, is_throttle) = (self.ns, self.kind == Kind::Throttle);
        let mut bounds = Bounds::near(if is_throttle { 0 } else { ns - 1 }, ns - 1);
        bounds.needs_order = true;
        if !is_throttle {
            bounds.order = Order::ByKey;
        }
        if is_throttle || self.kind == Kind::Coalesce {
            bounds.memory = Memory::UntilPause { ns };
        }
        Reach::Bounded(bounds)
    }

    /// Record the time of an item. Returns since when the periods of its key may be shifted, if they still are.
    ///
    /// * `is_late`: whether it belongs to a period that has ended
    fn shifted_since(&mut self, key: &Key, time: i64, is_late: bool) -> Option<i64> {
        if !matches!(self.kind, Kind::Coalesce | Kind::Throttle) {
            return None;
        }
        let first = time.saturating_sub(self.ns - 1);
        let known = self.shifted.take(key).map(|entry| entry.state);
        let (since, last) = known.filter(|(_, last)| *last >= first).or_else(|| {
            (is_late || self.watermarks.lasting_gap(key, first, time).is_some())
                .then_some((time, time))
        })?;
        self.shifted.touch(key).state = (since, last.max(time));
        Some(since)
    }

    /// End the periods that the watermarks of their keys have passed.
    fn end_due(&mut self, now: i64, out: &mut Out) {
        loop {
            let passed = self.watermarks.take_due();
            let end = if passed.is_some() {
                End::Passed
            } else {
                End::Early
            };
            let Some((key, due)) = passed.or_else(|| self.watermarks.take_early(out)) else {
                return;
            };
            match self
                .periods
                .get(&key)
                .map(|known| self.last_of(&known.state))
            {
                Some(last) if !out.may_fire(self.watermarks.signal.place, &key, last) => {}
                Some(last) if last <= due => self.end(&key, end, now, out),
                Some(last) => self.watermarks.schedule(&key, last),
                None => {}
            }
        }
    }

    fn end(&mut self, key: &Key, end: End, now: i64, out: &mut Out) {
        let Some(mut period) = self.periods.take(key).map(|entry| entry.state) else {
            return;
        };
        period.last = self.last_of(&period);
        if period.last == NOTHING {
            return;
        }
        if end == End::Passed {
            self.watermarks.record_timer(key, period.last);
        }
        if self.watermarks.signal.has_repairs() && self.kind != Kind::Delay && end != End::Early {
            if period.first <= out.arrival().saturating_add(SKEW_MAX) {
                self.watermarks.finalize(key, period.last);
            } else {
                self.end_ahead(key, &period);
            }
        }
        let Some(mut item) = period.item else {
            if period.lost != 0 {
                self.owed.touch(key);
            }
            return;
        };
        match &mut self.rules {
            Rules::Pace(_) => out.release(&item),
            Rules::Delay(delays) => {
                delays.cancel(key);
                out.expired.push((key.clone(), period.last));
                item.time = period.last + 1;
            }
        }
        // Only debounced items are in the order of their times across keys.
        let is_sorted = end == End::Passed && self.kind == Kind::Debounce;
        let implies = if is_sorted { period.last } else { NOTHING };
        if end == End::Early {
            item.origin = self.watermarks.fire_early(key, period.last, out);
            item.mark(STATE_EARLY);
        } else {
            self.set_origin(key, &mut item, implies, out);
        }
        // An earlier item would have begun the period of `coalesce`.
        let before = if self.kind == Kind::Coalesce {
            self.ns - 1
        } else {
            0
        };
        item.mark(self.watermarks.gap_taints(
            key,
            period.first.saturating_sub(before),
            period.last,
        ));
        item.ingest = now;
        item.mark(period.lost);
        out.emit(item);
    }

    /// Make an item a result of its key. The results keep the order that the items of the key have.
    fn set_origin(&mut self, key: &Key, item: &mut Item, implies: i64, out: &mut Out) {
        let is_shared = item.origin.has(SHARED);
        let is_ordered = self.watermarks.is_ordered(key, &item.origin);
        item.origin = self.watermarks.result_origin(key, implies, out);
        if is_ordered || (item.origin.others.is_none() && !is_shared) {
            item.origin.set_ordered();
        }
    }
}

impl Operator for EventPace {
    fn traits(&self) -> Traits {
        let ns = self.ns;
        match &self.rules {
            Rules::Pace(by_clock) => Traits {
                reach: self.reach(),
                collects: self.kind != Kind::Throttle,
                timed: by_clock.traits().timed,
                added_tables: 1,
                level_5_tables: 1,
                ..Traits::on_event_time(Keeps::Period { ns }, Values::Input)
            },
            Rules::Delay(_) => Traits {
                reads: Some((Use::Number, Some("of"))),
                collects: true,
                timed: true,
                ..Traits::on_event_time(Keeps::Delay { ns }, Values::Other)
            },
        }
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn lead(&mut self, lead: Lead) {
        self.watermarks.lead(lead);
    }

    fn seal(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        Some(self.watermarks.seal(scope, out))
    }

    fn timers_due(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        Some(self.watermarks.timers_due(scope, out))
    }

    fn decides(&self, item: &Item) -> bool {
        self.begins_delay(item)
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.copy_delay(from, copying.key);
        }
    }

    fn accept_gaps(&mut self, until: i64) {
        self.watermarks.state.accepted_until = until;
        self.shifted.clear();
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let now = item.ingest;
        match &mut self.rules {
            Rules::Delay(_) => self.take_level(item, out),
            Rules::Pace(_) if out.is_durable() && !out.is_live => self.take(item, out),
            Rules::Pace(by_clock) => {
                item.origin.make_implicit();
                item.origin.epoch = 0;
                return by_clock.on_item(port, item, out);
            }
        }
        self.end_due(now, out);
        self.watermarks.pass_on(out);
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        if self.kind == Kind::Delay || (out.is_durable() && !out.is_live) {
            if let News::Outage(outage) = &progress.news {
                self.add_outage(progress.origin.writer(), outage, out);
            }
            self.watermarks.take_progress(port, progress, out);
            self.end_due(out.now, out);
            self.watermarks.pass_on(out);
        } else if matches!(progress.news, News::Gap(_) | News::Outage(_)) {
            out.progress(progress);
        }
    }

    fn deadline(&self) -> Option<i64> {
        match &self.rules {
            Rules::Pace(by_clock) => by_clock.deadline(),
            Rules::Delay(delays) => delays.deadline(),
        }
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        if let Rules::Pace(by_clock) = &mut self.rules {
            by_clock.on_time(now, out);
        }
        while let Rules::Delay(delays) = &mut self.rules
            && let Some(key) = delays.take_due(now)
        {
            self.end(&key, End::Forced, now, out);
        }
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        if let Rules::Pace(by_clock) = &mut self.rules {
            by_clock.on_end(now, out);
        }
        let place = self.watermarks.signal.place;
        let open = self.periods.iter();
        let open = open.filter(|(key, known)| out.may_fire(place, key, self.last_of(&known.state)));
        let mut keys: Vec<_> = (open.map(|(key, known)| (known.state.last, key.clone()))).collect();
        keys.sort_unstable();
        for (_, key) in keys {
            self.end(&key, End::Forced, now, out);
        }
        self.shifted.clear();
        self.ahead.clear();
        self.watermarks.reset();
    }

    fn resume(&mut self, now: i64) {
        match &mut self.rules {
            Rules::Pace(by_clock) => by_clock.resume(now),
            Rules::Delay(delays) => delays.resume(now),
        }
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        match self.kind {
            Kind::Throttle => Vec::new(),
            _ => self.watermarks.waiting_for(now),
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let own = self.periods.len() as u64;
        let Rules::Pace(by_clock) = &self.rules else {
            return vec![("timers", own)];
        };
        let gauges = by_clock.gauges().into_iter();
        gauges.map(|(name, held)| (name, held + own)).collect()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let mut tables = match &mut self.rules {
            Rules::Pace(by_clock) => by_clock.tables(),
            Rules::Delay(delays) => delays.tables(),
        };
        tables.extend(self.watermarks.tables());
        tables.extend([
            &mut self.periods as &mut dyn Table,
            &mut self.owed,
            &mut self.shifted,
        ]);
        if self.kind != Kind::Delay {
            tables.push(&mut self.ahead);
        }
        tables
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.watermarks.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.watermarks.load(load::<watermark::State>(state)?);
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.watermarks.roll_back();
        self.tables().into_iter().for_each(Table::roll_back);
        Ok(())
    }
}

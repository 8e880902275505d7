//! The stages around a callback that keeps a state for each key. The callback has the states, and their timers.
//!
//! - `with_key` gives it `[key, value]`, and `carry` behind it adds the taints of the key's earlier items.
//! - `with_time` gives it `[key, value, time, watermark, until, due]`. The callback fires the key's timers up to `until`,
//!   and then takes the value, if there is a time. `due` is the watermark at which the key will be passed again. At the
//!   end of the input, the watermark is `i64::MAX`.
//! - `key_results` behind that takes rows. Each is `[kind, key, time, value]`; see `Kind`. Beyond `keys_max`, it
//!   evicts a key, and `with_time` passes that key to the callback without a time and without a watermark.
//!
//! A timer may set the next one. So `with_time` passes one key that is due at a time, and waits for its rows.

use serde::Deserialize;
use serde_json::Value as Config;

use super::gaps::Source;
use super::invalid::FinalTimes;
use super::keyed::{Key, Keyed, keys_default};
use super::reach::Reach;
use super::running::{Copying, same_kind};
use super::traits::{Drops, Flow, GapEffect, Keeps, Traits, Updates, Values};
use super::watermark::{self, Beat, Clock, NOTHING, TimeSettings, UNKNOWN, Waiting, Watermarks};
use super::{
    BuildError, Chunk, Column, FEEDBACK, Item, Lead, Operator, Out, RESUME, Ran, Record, StateGaps,
    Table, config, load, save,
};
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Scope};
use crate::origin::{BOUNDED, EXPLICIT, ORDERED, Origin, SHARED};
use crate::progress::{Progress, SKEW_MAX};
use crate::registry::{DropReason, STATE_EARLY, STATE_PARTIAL};
use crate::value::Value;

pub(super) fn value_of(key: Key) -> Value {
    key.map_or(Value::None, Value::Str)
}

pub(super) struct WithKey;

pub(super) fn with_key() -> Box<dyn Operator> {
    Box::new(WithKey)
}

impl Operator for WithKey {
    fn traits(&self) -> Traits {
        Traits {
            keeps: Keeps::Previous,
            reach: Reach::Unbounded,
            updates: Updates::Combine,
            ..Traits::stateless(Values::Other)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let pair = [value_of(item.key.clone()), std::mem::take(&mut item.value)];
        out.emit(item.with(Value::List(pair.into())));
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        let keys = match &chunk.keys {
            Some(keys) => Column::Values(keys.iter().cloned().map(Value::Str).collect()),
            None => Column::Same(Value::None),
        };
        let values = std::mem::replace(&mut chunk.values, Column::Same(Value::None));
        chunk.values = Column::Zip(vec![keys, values]);
        Ran::Done(chunk)
    }
}

/// The taints of each key that has some. The engine does not know what a state depends on, so every taint is kept.
struct Carry {
    taints: Keyed<u64>,
    gaps: StateGaps,
}

pub(super) fn carry() -> Box<dyn Operator> {
    Box::new(Carry {
        taints: Keyed::new(keys_default()),
        gaps: StateGaps::default(),
    })
}

impl Operator for Carry {
    fn traits(&self) -> Traits {
        Traits {
            reach: Reach::instant(),
            drops: Drops::Never,
            ..Traits::new(Keeps::All, Flow::Pass, GapEffect::Own, Values::Input)
        }
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0).then_some(&mut self.gaps)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        self.gaps.check(&mut item);
        if item.taints != 0 {
            self.taints.touch(&item.key).state |= item.taints;
        }
        if let Some(entry) = self.taints.get(&item.key) {
            item.mark(entry.state);
        }
        if !item.is_muted {
            out.emit(item);
        }
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.taints.copy_key(&from.taints, copying.key);
        }
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.taints)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    clock: TimeSettings,
    /// The state TTL of the callback, ns.
    #[serde(default)]
    expire: Option<i64>,
}

struct WithTime {
    watermarks: Watermarks,
    /// Whether an item will return on the port `RESUME`.
    will_resume: bool,
    /// Whether the input of a batch run has ended, and the timers up to its cuts have yet to fire.
    is_ending: bool,
    gaps: StateGaps,
}

pub(super) fn with_time(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings { clock, expire } = config(with)?;
    let (mut watermarks, mut gaps) = (
        Watermarks::new(Clock::compile(&clock)?),
        StateGaps::default(),
    );
    // A key with a timer does not expire.
    let reach = expire.filter(|_| !clock.early).unwrap_or(i64::MAX);
    gaps.expire = reach;
    // A missing item may have set a timer for any time.
    watermarks.clock.horizon = if clock.early { i64::MAX } else { 0 };
    Ok(Box::new(WithTime {
        watermarks,
        gaps,
        will_resume: false,
        is_ending: false,
    }))
}

/// Return an item that no event has caused.
fn blank(key: Key, value: Value, now: i64) -> Item {
    Item::from(Record {
        value,
        key,
        ingest: now,
        ..Record::default()
    })
}

/// Return the feedback which says that a key is due at a time.
pub(crate) fn due_at(key: Key, time: i64, now: i64) -> Item {
    let mut due = blank(key, Value::None, now);
    due.time = time;
    due
}

fn time_value(time: i64) -> Value {
    if time == UNKNOWN {
        Value::None
    } else {
        Value::Int(time)
    }
}

impl WithTime {
    fn take(&mut self, mut item: Item, out: &mut Out) {
        let time = match self.watermarks.clock.time_of(&item) {
            Ok(time) => time,
            Err(fault) => return out.fail(fault),
        };
        if self.watermarks.begins_anew(&item, time, out) {
            self.on_end(item.ingest, out);
        }
        let Some(arrival) = self.watermarks.arrive(0, &item.key, &item, time, out) else {
            return out.drop(DropReason::Ahead, &item);
        };
        if item.is_muted && self.watermarks.clock.fires_early {
            self.watermarks.advance(&arrival, out);
            return self.proceed(None, out);
        }
        if self.watermarks.has_clock_offset(&arrival) {
            // Its time advances no watermark, but the timers of its own key still come before it.
            item.origin.flags |= ORDERED;
        }
        if self.watermarks.clock.fires_early {
            self.watermarks.check_timers(&mut item, &arrival, out);
        }
        self.watermarks.record_publication(&mut item, time, out);
        self.watermarks.advance(&arrival, out);
        item.time = time;
        self.proceed(Some(item), out);
    }

    /// Pass the next key that is due to the callback. If there is none, pass the item that waits, and the progress.
    fn proceed(&mut self, waiting: Option<Item>, out: &mut Out) {
        self.watermarks.extend_gaps(out);
        let passed = self.watermarks.take_due().or_else(|| self.take_last());
        if let Some((key, due)) = &passed
            && self.watermarks.clock.fires_early
            && out.is_durable()
        {
            self.watermarks.record_timer(key, *due);
        }
        let passed = passed.or_else(|| self.take_due_before(waiting.as_ref()?, out));
        let is_early = passed.is_none();
        let Some((key, due)) = passed.or_else(|| self.watermarks.take_early(out)) else {
            if let Some(item) = waiting {
                self.call_with(item, out);
            }
            if std::mem::take(&mut self.is_ending) {
                return self.watermarks.reset();
            }
            return self.watermarks.pass_on(out);
        };
        let (none, watermark) = (|| Value::None, self.watermarks.of_key(&key).max(due));
        let (name, times) = (
            value_of(key.clone()),
            [watermark, due, NOTHING].map(Value::Int),
        );
        let arguments = [name, none(), none()].into_iter().chain(times);
        let now = waiting.as_ref().map_or(out.now, |item| item.ingest);
        let mut call = blank(key.clone(), Value::List(arguments.collect()), now);
        if is_early {
            call.origin = self.watermarks.fire_early(&key, due, out);
            call.mark(STATE_EARLY);
        } else {
            call.origin = self.watermarks.result_origin(&key, due, out);
            call.origin.set_ordered();
        }
        call.mark(self.timer_taints(&key, due));
        out.emit(call);
        // The item that waits returns with its value in a list.
        let resumed = match waiting {
            Some(mut item) => {
                let value = std::mem::take(&mut item.value);
                item.with(Value::List([value].into()))
            }
            None => blank(None, Value::None, now),
        };
        out.side(RESUME, resumed);
        self.will_resume = true;
    }

    /// See `is_ending`.
    fn take_last(&mut self) -> Option<(Key, i64)> {
        let key = self.is_ending.then(|| self.watermarks.overdue(NOTHING))??;
        let due = self.watermarks.due_of(&key)?;
        self.watermarks.unschedule(&key);
        Some((key, due))
    }

    /// Whether the earlier timers of an item's key fire before it. With repairs, any earlier item would be late anyway.
    fn follows_timers(&self, item: &Item, out: &Out) -> bool {
        let is_repaired = self.watermarks.signal.has_repairs() || out.batch.is_some();
        self.watermarks.is_ordered(&item.key, &item.origin)
            || (is_repaired
                && self.watermarks.clock.fires_early
                && item.time <= out.arrival().saturating_add(SKEW_MAX))
    }

    /// Taint an item if any writer of its key has a gap that the state has not been tainted for.
    #[inline]
    fn check_gaps(&mut self, item: &mut Item) {
        let (watermarks, key) = (&self.watermarks, item.key.clone());
        if !self.gaps.gaps.is_empty() {
            self.gaps.check_key(item, watermarks.sources_of(&key));
        }
        // Only the watermarks have the gaps that this stage has found itself.
        let first = (watermarks.floor_of(&key)).max(item.time.saturating_sub(self.gaps.expire));
        if watermarks.lasting_gap(&key, first, item.time).is_some() {
            item.mark(STATE_PARTIAL);
        }
    }

    /// Return the taints of a timer for the gaps that no item of its key has been tainted for.
    fn timer_taints(&self, key: &Key, due: i64) -> u64 {
        // The gap of one writer can arrive after the later items of another.
        let source = Source {
            key,
            writers: self.watermarks.sources_of(key),
            is_shared: self.watermarks.is_shared(key),
        };
        let first = due.saturating_sub(self.gaps.expire);
        if !self.gaps.gaps.is_empty() && self.gaps.not_passed(source, first, due).next().is_some() {
            return STATE_PARTIAL;
        }
        (self.watermarks).gap_taints(key, self.watermarks.floor_of(key), due)
    }

    /// Return the key of an item that may be tainted, if it is due before that item. Its timers have taints of their own.
    fn take_due_before(&mut self, item: &Item, out: &Out) -> Option<(Key, i64)> {
        if self.gaps.gaps.is_empty() && item.taints & (STATE_EARLY | STATE_PARTIAL) == 0 {
            return None;
        }
        let until = item.time.saturating_sub(self.watermarks.clock.behind);
        let due = self
            .watermarks
            .due_of(&item.key)
            .filter(|due| *due <= until)?;
        self.follows_timers(item, out).then(|| {
            self.watermarks.unschedule(&item.key);
            (item.key.clone(), due)
        })
    }

    /// Have the callback delete the state of a key. The results of its timers are missing.
    fn evict(&mut self, key: Key, now: i64, out: &mut Out) {
        if self.watermarks.clock.fires_early
            && let Some(due) = self.watermarks.due_of(&key)
        {
            self.watermarks
                .lose_result(Cause::StateLimit, &key, (due, due), out);
        }
        self.watermarks.forget(&key);
        let (none, name) = (|| Value::None, value_of(key.clone()));
        let arguments = [name, none(), none(), none(), none(), Value::Int(NOTHING)];
        out.emit(blank(key, Value::List(arguments.into()), now));
    }

    fn call_with(&mut self, mut item: Item, out: &mut Out) {
        let (key, time, behind) = (item.key.clone(), item.time, self.watermarks.clock.behind);
        let is_ordered = self.watermarks.is_ordered(&key, &item.origin);
        self.check_gaps(&mut item);
        // The timers of the key depend on the gaps after this item.
        self.watermarks.finalize(&key, time.min(out.arrival()));
        // Without this, it would depend on the time of a progress report whether a timer comes before the value.
        let until = if self.follows_timers(&item, out) {
            time.saturating_sub(behind)
        } else {
            UNKNOWN
        };
        let is_implicit = behind == 1 && !item.origin.has(EXPLICIT | SHARED | BOUNDED);
        let implies = if is_implicit {
            time.saturating_sub(1)
        } else {
            NOTHING
        };
        item.origin = self.watermarks.result_origin(&key, implies, out);
        if is_ordered && behind == 1 {
            item.origin.set_ordered();
        }
        let arguments = [
            value_of(key.clone()),
            std::mem::take(&mut item.value),
            Value::Int(time),
            time_value(self.watermarks.of_key(&key).max(until)),
            time_value(until),
            Value::Int(self.watermarks.due_of(&key).unwrap_or(NOTHING)),
        ];
        out.emit(item.with(Value::List(arguments.into())));
    }
}

impl Operator for WithTime {
    fn traits(&self) -> Traits {
        Traits {
            ports: self.watermarks.clock.port_names(),
            dating: self.watermarks.clock.dating(),
            has_feedback: true,
            ..Traits::on_event_time(Keeps::All, Values::Other)
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.watermarks.lead(lead);
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0).then_some(&mut self.gaps)
    }

    fn accept_gaps(&mut self, until: i64) {
        self.watermarks.state.accepted_until = until;
        self.gaps.accept(until);
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        match port {
            0 => self.take(item, out),
            RESUME => {
                self.will_resume = false;
                let waiting = match std::mem::take(&mut item.value) {
                    Value::List(one) => one.first().map(|value| item.with(value.clone())),
                    _ => None,
                };
                self.proceed(waiting, out);
            }
            FEEDBACK if matches!(item.value, Value::Bool(true)) => {
                self.evict(item.key.clone(), item.ingest, out);
            }
            FEEDBACK if !matches!(item.value, Value::None) => {}
            FEEDBACK if !out.may_fire(self.watermarks.signal.place, &item.key, item.time) => {}
            FEEDBACK => {
                self.watermarks.schedule(&item.key, item.time);
                if !self.will_resume {
                    self.proceed(None, out);
                }
            }
            _ => {
                self.watermarks.take_watermark(&item, out);
                self.proceed(None, out);
            }
        }
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        self.watermarks.take_progress(port, progress, out);
        self.proceed(None, out);
    }

    fn copy_key(&mut self, _from: &dyn Operator, copying: &Copying<'_>) {
        // The callback then says when its next timer is due.
        let has_timers = self.watermarks.clock.fires_early;
        let wait = if has_timers { 0 } else { self.gaps.expire };
        if wait < i64::MAX && copying.last > i64::MIN {
            (self.watermarks).schedule(copying.key, copying.last.saturating_add(wait));
        }
    }

    fn timers_due(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        (self.watermarks.clock.fires_early).then(|| self.watermarks.timers_due(scope, out))
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        if out.timer_cuts(self.watermarks.signal.place).is_some() {
            self.is_ending = true;
            return self.proceed(None, out);
        }
        self.watermarks.reset();
        let (none, end) = (|| Value::None, || Value::Int(NOTHING));
        let arguments = [none(), none(), none(), end(), end(), end()];
        let mut call = blank(None, Value::List(arguments.into()), now);
        call.origin = self.watermarks.result_origin(&None, NOTHING, out);
        out.emit(call);
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let has_shed = self.watermarks.shed(0, out);
        self.proceed(None, out);
        has_shed
    }

    fn rows(&self) -> usize {
        self.watermarks.rows()
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        self.watermarks.waiting_for(now)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.watermarks.gauge().into_iter().collect()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks.with_tables(self.gaps.tables())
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
        self.gaps.tables().into_iter().for_each(Table::roll_back);
        Ok(())
    }
}

/// What a row of the callback says. `key_state.py` has the same numbers.
struct Kind;

impl Kind {
    /// The item is now the latest of its key.
    const TAKEN: i64 = 0;
    /// The value is a result of the key, at the time.
    const RESULT: i64 = 1;
    /// The key has no state any more. An item up to the time would have found it.
    const FORGOTTEN: i64 = 2;
    /// The value is the message of a failure.
    const FAILED: i64 = 3;
    /// The same for a timer.
    const TIMER_FAILED: i64 = 4;
    /// The key is due at the time, which is earlier than `with_time` knows.
    const DUE: i64 = 5;
    /// A timer with the time has fired.
    const FIRED: i64 = 6;
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Limit {
    #[serde(default = "keys_default")]
    keys_max: usize,
}

/// Its feedback has a key, a time and a value. None: it is due. True: it was evicted. False: its state has ended. A number: a
/// timer has fired.
struct KeyResults {
    /// The latest item of each key that has a state, without its value, and with the taints of all its items.
    latest: Keyed<Option<Item>>,
}

pub(super) fn key_results(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Limit { keys_max } = config(with)?;
    Ok(Box::new(KeyResults {
        latest: Keyed::new(keys_max),
    }))
}

impl KeyResults {
    fn take_row(&mut self, row: &Value, is_last: bool, item: &Item, out: &mut Out) -> Option<()> {
        let Value::List(row) = row else {
            return None;
        };
        let [Value::Int(kind), key, Value::Int(time), value] = &row[..] else {
            return None;
        };
        let key = key.key();
        match (*kind, value) {
            (Kind::TAKEN, _) => {
                self.latest.charge(&key, item, out);
                if let Some((gone, _)) = self.latest.evict_for(&key) {
                    out.side(FEEDBACK, blank(gone, Value::Bool(true), item.ingest));
                }
                let entry = self.latest.touch(&key);
                let taints = entry.state.as_ref().map_or(0, |latest| latest.taints);
                let latest = entry.state.insert(item.clone().made());
                (latest.origin, latest.is_muted) = (Origin::LOCAL, false);
                latest.mark(taints);
                latest.mark(std::mem::take(&mut entry.mark));
            }
            (Kind::RESULT, _) if item.is_muted => {}
            (Kind::RESULT, _) => {
                let mut result = self.latest.get(&key)?.state.clone()?;
                result.mark(item.taints & (STATE_EARLY | STATE_PARTIAL));
                result.time = *time;
                result.ingest = item.ingest;
                result.origin = item.origin.clone();
                if *time < item.time {
                    // A timer has fired before the value.
                    result.origin.set_ordered();
                }
                out.emit(result.with(value.clone()));
            }
            (Kind::DUE, _) => out.side(FEEDBACK, due_at(key, *time, item.ingest)),
            (Kind::FIRED, _) if !out.is_durable() => {}
            (Kind::FIRED, _) => {
                out.side(
                    FEEDBACK,
                    due_at(key, *time, item.ingest).with(Value::Int(0)),
                );
            }
            (Kind::FORGOTTEN, _) => {
                self.latest.remove(&key);
                if is_last && out.is_durable() {
                    out.side(
                        FEEDBACK,
                        due_at(key, *time, item.ingest).with(Value::Bool(false)),
                    );
                }
            }
            (Kind::FAILED, Value::Str(why)) => out.fail(&**why),
            (Kind::TIMER_FAILED, Value::Str(why)) => {
                // In a local graph, the timer is retried.
                if out.is_durable() {
                    let gap = out.gap_of(
                        Cause::DeadLetter,
                        &(item.origin.id.writer(), key.clone(), *time),
                    );
                    out.progress(gap);
                }
                out.fail_result(&**why, (key, *time));
            }
            _ => return None,
        }
        Some(())
    }
}

impl Operator for KeyResults {
    fn traits(&self) -> Traits {
        Traits {
            reach: Reach::instant(),
            collects: true,
            ..Traits::new(Keeps::All, Flow::Pass, GapEffect::Own, Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        const WRONG: &str = "the callback has not returned the rows of its keys";
        let Value::List(rows) = std::mem::take(&mut item.value) else {
            return out.fail(WRONG);
        };
        for (at, row) in rows.iter().enumerate() {
            if self
                .take_row(row, at + 1 == rows.len(), &item, out)
                .is_none()
            {
                out.fail(WRONG);
            }
        }
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.latest.copy_key(&from.latest, copying.key);
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.latest.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.latest]
    }
}

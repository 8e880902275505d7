//! `hysteresis_delay`: the on-delay and the off-delay of `hysteresis`, as a stage before it.
//!
//! It turns each number into a level: 1 at or above `high`, -1 at or below `low`, and otherwise 0. A level with a delay
//! passes as 0, which changes no state, and begins a period. Another level cancels that. Otherwise the level is emitted
//! at the end of the period, with that time.
//!
//! A delay pauses in an outage. The held item has the time and the origin of the key's latest number, and `Period::last`
//! includes the outages before that time.
//!
//! Periods are in event time for all inputs. Those that are not from a store may never report their progress, so their
//! periods also end by the steady clock.

use serde::Deserialize;
use serde_json::Value as Config;

use super::{End, EventPace, Kind, Period, Rules};
use crate::expr::Expr;
use crate::gap::Scope;
use crate::operator::hysteresis::{check_limits, number_of};
use crate::operator::keyed::{Key, Keyed, keys_default};
use crate::operator::outages::Outages;
use crate::operator::watermark::{Beat, Clock, NOTHING, TimeSettings};
use crate::operator::{BuildError, Item, Operator, Out, Table, config};
use crate::origin::{DERIVED, Origin, WriterId};
use crate::outage::{Outage, Unmeasured};
use crate::registry::{STATE_EARLY, STATE_PARTIAL};
use crate::value::Value;

const HIGH: i64 = 1;
const BETWEEN: i64 = 0;
const LOW: i64 = -1;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    low: f64,
    high: f64,
    #[serde(default)]
    of: Option<Expr>,
    /// The delays, ns.
    low_for: i64,
    high_for: i64,
}

/// The delay of one level.
struct Delay {
    level: i64,
    ns: i64,
    /// The steady time at which the period of a key ends, if its input is not from a store. Sorted by that.
    deadlines: Keyed<i64>,
}

/// See the module.
pub(super) struct Delays {
    low: f64,
    high: f64,
    of: Expr,
    levels: [Delay; 2],
    outages: Outages,
}

pub(in crate::operator) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let given: Settings = config(with)?;
    check_limits(given.low, given.high)?;
    let (shorter, longer) = (
        given.low_for.min(given.high_for),
        given.low_for.max(given.high_for),
    );
    if shorter < 0 || longer == 0 {
        return Err(BuildError(
            "low_for and high_for cannot be negative, and one must be above 0".into(),
        ));
    }
    let mut clock = Clock::compile(&TimeSettings::default())?;
    clock.beat = Beat::within(if shorter > 0 { shorter } else { longer }).delayed(-1);
    (clock.fires_early, clock.lookback) = (true, reach(longer));
    let delays = Delays {
        low: given.low,
        high: given.high,
        of: given.of.unwrap_or(Expr::Value),
        outages: Outages::default(),
        levels: [(LOW, given.low_for), (HIGH, given.high_for)].map(|(level, ns)| Delay {
            level,
            ns,
            deadlines: Keyed::new(keys_default()),
        }),
    };
    let mut stage = EventPace::new(Kind::Delay, longer, Rules::Delay(Box::new(delays)), clock);
    stage.watermarks.widen =
        Box::new(move |since, until| (since, until.saturating_add(reach(longer))));
    Ok(Box::new(stage))
}

/// Return for how long after a missing item results may be missing. It may have cancelled a period, so that the next
/// one would have begun with any item in the rest of that period.
fn reach(longer_ns: i64) -> i64 {
    longer_ns.saturating_mul(2)
}

impl Delays {
    fn level_of(&self, number: f64) -> i64 {
        if number >= self.high {
            HIGH
        } else if number <= self.low {
            LOW
        } else {
            BETWEEN
        }
    }

    /// Remove the deadline of a key whose period is over.
    pub(super) fn cancel(&mut self, key: &Key) {
        for delay in &mut self.levels {
            delay.deadlines.remove(key);
        }
    }

    /// See `Operator::deadline`.
    pub(super) fn deadline(&self) -> Option<i64> {
        let first = |delay: &Delay| delay.deadlines.iter().next().map(|(_, entry)| entry.state);
        self.levels.iter().filter_map(first).min()
    }

    /// Remove and return the key with the earliest deadline, if that has come.
    pub(super) fn take_due(&mut self, now: i64) -> Option<Key> {
        let first = self.deadline().filter(|first| *first <= now)?;
        let mut levels = self.levels.iter_mut();
        let found = levels.find_map(|delay| delay.deadlines.expire(|due| *due <= first));
        found.map(|(key, _)| key)
    }

    /// See `Operator::resume`.
    pub(super) fn resume(&mut self, now: i64) {
        for delay in &mut self.levels {
            for entry in delay.deadlines.iter_mut() {
                entry.state = entry.state.min(now.saturating_add(delay.ns));
            }
        }
    }

    /// See `Operator::tables`.
    pub(super) fn tables(&mut self) -> Vec<&mut dyn Table> {
        let levels = self.levels.iter_mut();
        let deadlines = levels.map(|delay| &mut delay.deadlines as &mut dyn Table);
        deadlines.chain([self.outages.table()]).collect()
    }

    /// Return the time in which an item is not held.
    fn unmeasured(&self, held: &Item) -> Unmeasured {
        let outages = self
            .outages
            .find(&held.key, held.origin.writers(), held.time);
        Unmeasured::new(outages, &[held.time])
    }
}

impl EventPace {
    /// Return the last ns of a period. `NOTHING` if it is a delay in an outage that has not ended.
    pub(super) fn last_of(&self, period: &Period) -> i64 {
        match (&self.rules, &period.item) {
            (Rules::Delay(delays), Some(held)) => {
                delays.unmeasured(held).postpone(held.time, period.last)
            }
            _ => period.last,
        }
    }

    #[cold]
    pub(super) fn add_outage(&mut self, writer: WriterId, outage: &Outage, out: &mut Out) {
        let Rules::Delay(delays) = &mut self.rules else {
            return;
        };
        if delays.outages.set(writer, outage) {
            let passed = self.watermarks.least();
            let since = |period: &Period| {
                period
                    .item
                    .as_ref()
                    .map_or(passed, |it| passed.min(it.time))
            };
            let earliest = self.periods.iter().map(|(_, it)| since(&it.state)).min();
            let given_up = delays.outages.sweep(|_, scope| match scope {
                Scope::Key(key) => self.periods.get(key).map_or(passed, |it| since(&it.state)),
                _ => earliest.unwrap_or(passed),
            });
            self.watermarks.give_up_outages(given_up, out);
        }
        let resumed = match &outage.gap.scope {
            _ if outage.gap.is_open() => Vec::new(),
            Scope::Key(key) => vec![key.clone()],
            _ => self.periods.iter().map(|(key, _)| key.clone()).collect(),
        };
        for key in resumed {
            if let Some(last) = self.periods.get(&key).map(|it| self.last_of(&it.state)) {
                self.watermarks.schedule(&key, last);
            }
        }
    }

    /// Whether an item has a number, and continues no period.
    pub(super) fn begins_delay(&self, item: &Item) -> bool {
        let Rules::Delay(delays) = &self.rules else {
            return true;
        };
        let Ok(Some(number)) = number_of(&delays.of, item) else {
            return false;
        };
        let level = Value::Int(delays.level_of(number));
        let period = self.periods.get(&item.key).map(|entry| &entry.state);
        let held = period.filter(|it| item.time <= self.last_of(it));
        !held
            .and_then(|it| it.item.as_ref())
            .is_some_and(|it| it.value.same(&level))
    }

    /// See `Operator::copy_key`.
    pub(super) fn copy_delay(&mut self, from: &Self, key: &Key) {
        let writers = self.watermarks.sources_of(key);
        let origin = writers
            .last()
            .map_or(Origin::LOCAL, |it| it.origin(0).into());
        let Some(period) = self.periods.copy_key(&from.periods, key) else {
            return;
        };
        if let Some(held) = &mut period.item {
            // The outages of that writer pause it.
            held.origin = origin;
        }
        let last = period.last;
        self.watermarks.schedule(key, last);
    }

    /// Take an item of `Kind::Delay`.
    pub(super) fn take_level(&mut self, mut item: Item, out: &mut Out) {
        let Rules::Delay(delays) = &self.rules else {
            return;
        };
        let level = match number_of(&delays.of, &item) {
            Ok(number) => number.map(|number| delays.level_of(number)),
            Err(fault) => return out.fail(fault),
        };
        let (key, time) = (item.key.clone(), item.time);
        if self.watermarks.begins_anew(&item, time, out) {
            self.on_end(item.ingest, out);
        }
        let Some(arrival) = self.watermarks.arrive(0, &key, &item, time, out) else {
            return;
        };
        if item.is_muted {
            return self.watermarks.advance(&arrival, out);
        }
        self.watermarks.record_publication(&mut item, time, out);
        self.watermarks.advance(&arrival, out);
        self.end_due(item.ingest, out);
        if (self.periods.get(&key)).is_some_and(|known| time > self.last_of(&known.state)) {
            self.end(&key, End::Forced, item.ingest, out);
        }
        self.watermarks.check_timers(&mut item, &arrival, out);
        if item.taints & STATE_PARTIAL != 0 {
            let until = time.saturating_add(reach(self.ns));
            self.watermarks.omit_results(&key, time, until, out);
        }
        let passes = level.map(|level| self.delay(&item, level, arrival.own_watermark, out));
        let due = (self.periods.get(&key)).map_or(time, |known| self.last_of(&known.state));
        self.watermarks.schedule(&key, due);
        if let Some(level) = passes {
            self.set_origin(&key, &mut item, NOTHING, out);
            out.emit(item.with(Value::Int(level)));
        }
    }

    /// Begin, continue or cancel the period of an item's key. Returns the level that passes at once.
    ///
    /// * `watermark`: that of the item's origin
    fn delay(&mut self, item: &Item, level: i64, watermark: i64, out: &Out) -> i64 {
        let Rules::Delay(delays) = &mut self.rules else {
            return level;
        };
        if let Some(entry) = self.periods.get_mut(&item.key) {
            // An item from long before the period cancels it, too, so that one wrong date does not silence a key.
            if let Some(held) = &mut entry.state.item
                && held.value.same(&Value::Int(level))
                && item.time >= entry.state.first.saturating_sub(self.ns)
            {
                let paused_ns = delays.unmeasured(held).between(held.time, item.time);
                entry.state.last =
                    (entry.state.last.saturating_add_unsigned(paused_ns)).min(NOTHING - 1);
                held.time = held.time.max(item.time);
                held.origin.clone_from(&item.origin);
                held.inherit(item);
                return BETWEEN;
            }
            self.periods.remove(&item.key);
            delays.cancel(&item.key);
        }
        let mut levels = delays.levels.iter_mut();
        let Some(delay) = levels.find(|delay| delay.level == level && delay.ns > 0) else {
            return level;
        };
        let last = item.time.saturating_add(delay.ns - 1).min(NOTHING - 1);
        let mut held = item.clone().made().with(Value::Int(level));
        if last <= watermark && !item.origin.has(DERIVED) {
            // Another key of its origin is ahead by more than the delay, so its timer waits for nothing.
            held.mark(STATE_EARLY);
        }
        self.periods.touch(&item.key).state = Period {
            first: item.time,
            last,
            item: Some(held),
            lost: 0,
        };
        if !out.is_durable() || out.is_live {
            delay.deadlines.touch(&item.key).state = item.ingest.saturating_add(delay.ns);
        }
        BETWEEN
    }
}

//! The settings of a stage on event time.

use serde::Deserialize;

use crate::expr::{Expr, Fault};
use crate::operator::traits::Dating;
use crate::operator::{BuildError, Item};
use crate::value::Value;

pub(in crate::operator) const SECOND: i64 = 1_000_000_000;
/// How long a window waits for an origin before it publishes a provisional result, ns.
const IDLE_DEFAULT: i64 = 300 * SECOND;
/// See `Clock::lookback`.
const LOOKBACK_DEFAULT: i64 = 400 * 86_400 * SECOND;
/// An origin that has advanced by this much is passed on, whatever the beat, so that it does not look silent, ns.
pub(in crate::operator) const PASS_STEP_MAX: i64 = 60 * SECOND;

/// The times at which a stage may have something to do: `offset` plus the multiples of `step`, ns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    step: i64,
    offset: i64,
}

impl Beat {
    /// For a stage that takes no times, but has to learn which origins have ended.
    pub(crate) const NEVER: Self = Self::exactly(i64::MAX, 0);

    /// Return the beat of a stage that acts at these times.
    pub(in crate::operator) const fn exactly(step: i64, offset: i64) -> Self {
        Self { step, offset }
    }

    /// Return a beat for a stage that may act at any time, and combines items up to `span` ns apart.
    pub(in crate::operator) fn within(span: i64) -> Self {
        Self::exactly(span.clamp(1, SECOND), 0)
    }

    /// Return the beat that is later by so many ns.
    pub(in crate::operator) fn delayed(self, by: i64) -> Self {
        let offset = (self.offset.rem_euclid(self.step)).wrapping_add(by.rem_euclid(self.step));
        Self::exactly(self.step, offset)
    }

    /// Return a beat that has the times of both.
    pub(crate) fn with(self, other: Self) -> Self {
        match (self, other) {
            (Self::NEVER, only) | (only, Self::NEVER) => only,
            _ => {
                let apart = self.offset.abs_diff(other.offset);
                let step = [other.step.unsigned_abs(), apart]
                    .into_iter()
                    .fold(self.step.unsigned_abs(), greatest_common_divisor);
                Self::exactly(step.cast_signed(), self.offset)
            }
        }
    }

    /// Return the latest of these times that is not after `time`.
    #[inline]
    pub(in crate::operator) fn floor(self, time: i64) -> i64 {
        if self.step == 1 {
            return time;
        }
        time.saturating_sub(time.saturating_sub(self.offset).rem_euclid(self.step))
    }

    /// Return the first time that is news for a stage which has heard of `told`.
    #[inline]
    pub(in crate::operator) fn after(self, told: i64) -> i64 {
        let next = self.floor(told).saturating_add(self.step);
        next.min(told.saturating_add(PASS_STEP_MAX))
    }
}

fn greatest_common_divisor(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// The settings of an operator for event time.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TimeSettings {
    /// Event time as an expression that returns ns. None: the device time.
    pub time: Option<serde_json::Value>,
    /// Whether watermarks arrive on a port of their own.
    pub watermark: bool,
    /// Without that port: how much earlier than the latest time of its origin an item may be and still be in time, ns.
    pub out_of_orderness: i64,
    /// How far behind the watermark a result can still be corrected, ns.
    pub grace: i64,
    /// How long a window waits before it publishes a provisional result, ns.
    pub idle: Option<i64>,
    /// An item that is further ahead of its origin than this is dropped, ns.
    pub ahead_max: Option<i64>,
    /// The least distance between two times that are passed on to later stages, ns. None: as they need it.
    pub pass_every: Option<i64>,
    /// Whether it has timers, or delays the items of a stage that has, so that it may act early.
    pub early: bool,
}

/// The compiled settings of an operator for event time.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
pub(in crate::operator) struct Clock {
    time: Option<Expr>,
    /// See `TimeSettings`.
    pub(in crate::operator) watermark: bool,
    pub(in crate::operator) grace: i64,
    pub(in crate::operator) idle: Option<i64>,
    pub(super) ahead_max: Option<i64>,
    /// How far the watermark of an origin stays behind its latest time, ns. A watermark excludes items at its own time,
    /// so it is 1 ns before the earliest item that `out_of_orderness` allows.
    pub(in crate::operator) behind: i64,
    /// The number of inputs. Each key waits for all of them.
    pub(in crate::operator) ports: usize,
    /// The watermarks at which the operator may have something to do.
    pub(in crate::operator) beat: Beat,
    /// Whether it acts only then.
    pub(in crate::operator) is_exact: bool,
    /// How far the times of its results may be behind the watermark, ns.
    pub(in crate::operator) delay: i64,
    /// How far an item may be behind the watermark, besides `grace`, ns.
    pub(in crate::operator) tolerance: i64,
    /// The times of its results that are worth passing on. None: those that the later stages ask for.
    pub(in crate::operator) passes: Option<Beat>,
    /// How much earlier than a result its items may be, as far as gaps are remembered, ns.
    pub(in crate::operator) lookback: i64,
    /// Whether the clock of a writer can make its keys due. See `early.rs`.
    pub(in crate::operator) fires_early: bool,
    /// For how long after the results of an item it may cause further ones, such as timers and empty windows, ns.
    pub(in crate::operator) horizon: i64,
    /// Whether its results are the same however long it waits, so that a key can wait for unread writers in a replay.
    pub(in crate::operator) waits_for_unread: bool,
    /// Whether the program takes the late items, which are then late in a replay, too.
    pub(in crate::operator) has_late_route: bool,
}

impl Clock {
    /// Return `Traits::ports` of a stage with one input.
    pub(in crate::operator) fn port_names(&self) -> &'static [&'static str] {
        &["in", "watermark"][..=usize::from(self.watermark)]
    }

    pub(in crate::operator) fn dating(&self) -> Dating {
        self.time.as_ref().map_or(Dating::Items, |_| Dating::Values)
    }

    /// Compile the settings.
    pub(in crate::operator) fn compile(settings: &TimeSettings) -> Result<Self, BuildError> {
        let below = |given: Option<i64>, least: i64| given.is_some_and(|ns| ns < least);
        if settings.out_of_orderness < 0
            || settings.grace < 0
            || below(settings.idle, 1)
            || below(settings.pass_every, 1)
            || below(settings.ahead_max, 0)
        {
            return Err(BuildError(
                "out_of_orderness, grace and ahead_max cannot be negative, and idle must be above 0".into(),
            ));
        }
        Ok(Self {
            time: settings.time.as_ref().map(Expr::compile).transpose()?,
            watermark: settings.watermark,
            grace: settings.grace,
            idle: settings.idle,
            ahead_max: settings.ahead_max,
            behind: if settings.watermark {
                0
            } else {
                settings.out_of_orderness.saturating_add(1)
            },
            ports: 1,
            beat: Beat::within(SECOND).delayed(-1),
            is_exact: false,
            delay: 0,
            tolerance: 0,
            lookback: LOOKBACK_DEFAULT,
            fires_early: settings.early,
            waits_for_unread: false,
            has_late_route: false,
            horizon: 0,
            passes: settings.pass_every.map(|ns| Beat::exactly(ns, 0)),
        })
    }

    /// See `TimeSettings::idle`.
    pub(in crate::operator) fn patience(&self) -> i64 {
        self.idle.unwrap_or(IDLE_DEFAULT)
    }

    /// See `Operator::beat_of`.
    pub(in crate::operator) fn beat_of(&self, port: usize) -> Option<Beat> {
        if port >= self.ports {
            None
        } else if self.watermark || self.time.is_some() {
            Some(Beat::NEVER)
        } else {
            Some(self.beat.delayed(self.behind))
        }
    }

    /// Whether the event time is another than that of the items, so that the progress of their origins says nothing.
    pub(super) fn has_own_time(&self) -> bool {
        self.time.is_some()
    }

    /// Whether the event time is the device time, without a limit for times in the future.
    pub(in crate::operator) fn is_plain(&self) -> bool {
        self.time.is_none() && self.ahead_max.is_none()
    }

    /// Return the event time of an item.
    #[inline]
    pub(in crate::operator) fn time_of(&self, item: &Item) -> Result<i64, Fault> {
        let Some(expr) = &self.time else {
            return Ok(item.time);
        };
        whole(&expr.eval(item)?).ok_or("the event time is not a number of ns")
    }
}

/// Convert a value to ns. An int must not become a float: floats have 53 bits, but a current time needs 61.
pub(super) fn whole(value: &Value) -> Option<i64> {
    if let Value::Int(ns) = value {
        return Some(*ns);
    }
    #[allow(clippy::cast_precision_loss, reason = "a bound")]
    let fits = |number: &f64| number.is_finite() && number.abs() < i64::MAX as f64;
    value.number().filter(fits).map(|number| number as i64)
}

//! The measures for meters: the increase of a counter, and the mean of a value over time.
//!
//! Each continues from the last number before its window, so nothing is lost between adjacent windows.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::counter::{Counter, Increase, READINGS_NEEDED};
use crate::expr::{Expr, Fault};
use crate::number::Number;
use crate::operator::fold::Missing;
use crate::operator::{BuildError, Item, config};
use crate::outage::{Outage, Unmeasured};
use crate::value::Value;

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum What {
    Increase,
    TimeWeightedMean,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Meter {
    what: What,
    #[serde(default)]
    of: Option<Expr>,
    #[serde(default)]
    missing: Missing,
}

/// An event time and a number that is not NaN.
pub(super) type Sample = (i64, f64);

/// The last number before a window.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Last {
    None,
    /// A `Start::peak`, or a number from a state of format level 3, which precedes all outages.
    Undated(f64),
    Dated(Sample),
}

impl Last {
    pub(super) fn sample(&self) -> Option<Sample> {
        match *self {
            Self::None => None,
            Self::Undated(number) => Some((i64::MIN, number)),
            Self::Dated(sample) => Some(sample),
        }
    }
}

/// What a window continues from.
#[derive(Clone, Copy)]
pub(super) struct Start {
    pub(super) last: Last,
    /// See `Counter::peak`.
    pub(super) peak: Option<f64>,
}

impl Meter {
    pub(super) fn holds_values(&self) -> bool {
        matches!(self.what, What::TimeWeightedMean)
    }

    /// Return how many different numbers in a row decide what a window continues from.
    pub(super) fn numbers_needed(&self) -> usize {
        match self.what {
            What::Increase => READINGS_NEEDED,
            What::TimeWeightedMean => 1,
        }
    }

    /// Compile the form of an aggregate. None if it is another kind.
    pub(super) fn compile(form: &Config) -> Result<Option<Self>, BuildError> {
        let is_meter = What::deserialize(&form["what"]).is_ok();
        is_meter.then(|| config(form)).transpose()
    }

    pub(super) fn input(&self, item: &Item) -> Result<Value, Fault> {
        let number = self.of.as_ref().unwrap_or(&Expr::Value).quantity(item)?;
        Ok(Value::Float(number.float()))
    }

    /// Return what the window after these samples continues from.
    pub(super) fn carry(&self, samples: &[Sample], before: Start) -> Start {
        let Some(last) = samples.iter().max_by_key(|(time, _)| *time) else {
            return before;
        };
        let peak = match self.what {
            What::Increase => increase(&sorted(samples.to_vec()), before),
            What::TimeWeightedMean => None,
        };
        Start {
            last: Last::Dated(*last),
            peak: peak.and_then(|it| it.counter.peak),
        }
    }

    /// Return the result of the window with this first and last ns, and whether it is doubtful.
    pub(super) fn value(
        &self,
        samples: Vec<Sample>,
        (start, end): (i64, i64),
        before: Start,
        outages: &[&Outage],
    ) -> (Value, bool) {
        let mut samples = sorted(samples);
        let (number, is_doubtful) = match self.what {
            What::Increase => increase(&samples, before).map_or((f64::NAN, false), |it| {
                (it.total.max(0.0), it.is_doubtful())
            }),
            What::TimeWeightedMean => {
                let before = before.last.sample();
                samples.splice(..0, before.map(|(time, number)| (time.min(start), number)));
                let until = end.saturating_add(1);
                (time_weighted_mean(&samples, (start, until), outages), false)
            }
        };
        (self.missing.result(Number::Float(number)), is_doubtful)
    }
}

fn sorted(mut samples: Vec<Sample>) -> Vec<Sample> {
    samples.sort_by_key(|(time, _)| *time);
    samples
}

/// None if there is no number at all.
fn increase(samples: &[Sample], before: Start) -> Option<Increase> {
    let mut numbers = (before
        .last
        .sample()
        .into_iter()
        .chain(samples.iter().copied()))
    .map(|(_, number)| number);
    let mut increase = Increase::after(Counter {
        last: numbers.next()?,
        peak: before.peak,
    });
    numbers.for_each(|number| increase.push(number));
    Some(increase)
}

/// Each number holds until the next one, and the last until `until`, but not in an outage.
#[allow(clippy::cast_precision_loss, reason = "weights")]
fn time_weighted_mean(samples: &[Sample], (start, until): (i64, i64), outages: &[&Outage]) -> f64 {
    let times: Vec<_> = samples.iter().map(|(time, _)| *time).collect();
    let unmeasured = Unmeasured::new(outages.iter().copied(), &times);
    let (mut area, mut measured_ns) = (0.0, 0_u64);
    for ((time, number), to) in samples.iter().zip(times.iter().skip(1).chain([&until])) {
        let (from, to) = (start.max(*time), start.max(*time).max(*to));
        let ns = to.abs_diff(from) - unmeasured.between(from, to);
        if ns > 0 {
            area += number * ns as f64;
            measured_ns += ns;
        }
    }
    area / measured_ns as f64
}

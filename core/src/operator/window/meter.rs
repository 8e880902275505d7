//! The measures for meters: the increase of a counter, and the mean of a value over time.
//!
//! Each continues from the last number before its window, so nothing is lost between adjacent windows.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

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
    /// From a state of format level 3, which precedes all outages.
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

impl Meter {
    pub(super) fn holds_values(&self) -> bool {
        matches!(self.what, What::TimeWeightedMean)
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

    /// Return the result of the window with this first and last ns.
    ///
    /// * `before`: the last number before it
    pub(super) fn value(
        &self,
        mut samples: Vec<Sample>,
        (start, end): (i64, i64),
        before: Option<Sample>,
        outages: &[&Outage],
    ) -> Value {
        samples.sort_by_key(|(time, _)| *time);
        samples.splice(..0, before.map(|(time, number)| (time.min(start), number)));
        self.missing.result(Number::Float(match self.what {
            What::Increase if samples.is_empty() => f64::NAN,
            What::Increase => increase(&samples),
            What::TimeWeightedMean => {
                time_weighted_mean(&samples, (start, end.saturating_add(1)), outages)
            }
        }))
    }
}

/// A number below the previous one means that the counter has started again from 0.
fn increase(samples: &[Sample]) -> f64 {
    let steps = samples.windows(2).map(|two| (two[0].1, two[1].1));
    steps.fold(0.0, |total, (earlier, later)| {
        total
            + if later < earlier {
                later
            } else {
                later - earlier
            }
    })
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

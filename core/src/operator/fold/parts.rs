//! Partial results of aggregates. Parts are only joined, never subtracted. So a number that has left a window leaves no
//! rounding error behind, however large it was.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::What;
use crate::expr::{Fault, OVERFLOW};
use crate::number::Number;

/// The partial result of consecutive numbers.
pub(super) trait Part: Copy + Default {
    /// Create it from one number, which is not NaN.
    fn of(number: Number) -> Self;

    /// Append one number, which is not NaN.
    fn push(&mut self, what: What, number: Number) {
        *self = self.join(what, Self::of(number));
    }

    /// Append the numbers of `next`.
    #[must_use]
    fn join(self, what: What, next: Self) -> Self;

    /// Return the result. Without numbers, a sum is 0, and any other result NaN.
    fn value(self, what: What) -> Result<Number, Fault>;
}

/// Return the rounded sum of two floats and the rounding error.
fn add(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let of_b = sum - a;
    (sum, (a - (sum - of_b)) + (b - of_b))
}

/// Normalize a sum and its rounding error. If large numbers cancel each other, most of the result may be in the second
/// part, which then has too few digits for more errors.
#[inline]
fn apart(sum: f64, rest: f64) -> (f64, f64) {
    const SMALL: f64 = f64::EPSILON * 4096.0;
    // A call keeps this a branch. Otherwise both results are computed, and each sum waits for the one before.
    #[cold]
    #[inline(never)]
    fn normalize(sum: f64, rest: f64) -> (f64, f64) {
        add(sum, rest)
    }
    if rest.abs() > sum.abs() * SMALL {
        normalize(sum, rest)
    } else {
        (sum, rest)
    }
}

/// A sum with twice the precision of a float. The sum of ints is exact.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Total {
    sum: f64,
    rest: f64,
    count: u64,
    /// Whether one of the numbers is a float. Then the sum is a float, too.
    float: bool,
    /// Whether both parts are scaled by `REDUCED`, because the sum exceeded the range of a float. Later numbers may
    /// reduce it again, and the mean is in range.
    reduced: bool,
}

/// 2^-128. There can never be 2^128 numbers.
const REDUCED: f64 = f64::from_bits((1023 - 128) << 52);

impl Total {
    fn reduce(self) -> Self {
        if self.reduced {
            return self;
        }
        Self {
            sum: self.sum * REDUCED,
            rest: self.rest * REDUCED,
            reduced: true,
            ..self
        }
    }

    /// Add two sums that are both scaled, or both not scaled.
    #[inline]
    fn plus(self, next: Self) -> Self {
        let (sum, lacks) = add(self.sum, next.sum);
        let rest = self.rest + next.rest + lacks;
        let float = self.float || next.float;
        // For ints, separate both parts exactly, so that no digit is lost.
        let (sum, rest) = if float {
            apart(sum, rest)
        } else {
            add(sum, rest)
        };
        Self {
            sum,
            rest,
            count: self.count + next.count,
            float,
            reduced: self.reduced,
        }
    }
}

impl Total {
    /// Whether `add` and `mean` can be used.
    pub(super) fn is_plain(&self) -> bool {
        !self.reduced && self.sum.is_finite()
    }

    /// Add a number like `push`. Valid while the sum is in the range of a float.
    #[inline]
    pub(super) fn add(&mut self, float: f64) {
        let (sum, lacks) = add(self.sum, float);
        (self.sum, self.rest) = apart(sum, self.rest + lacks);
        (self.count, self.float) = (self.count + 1, true);
    }

    /// Return the mean of the numbers of both sums. If it is finite, it is identical to that of `join` and `value`.
    #[inline]
    pub(super) fn mean(&self, next: &Self) -> f64 {
        let (sum, lacks) = add(self.sum, next.sum);
        #[allow(clippy::cast_precision_loss, reason = "a count of items")]
        let count = (self.count + next.count) as f64;
        (sum + (self.rest + next.rest + lacks)) / count
    }
}

impl Part for Total {
    fn of(number: Number) -> Self {
        let (sum, rest) = number.split();
        let float = matches!(number, Number::Float(_));
        Self {
            sum,
            rest,
            count: 1,
            float,
            reduced: false,
        }
    }

    #[inline]
    fn push(&mut self, what: What, number: Number) {
        if let Number::Float(float) = number
            && !self.reduced
        {
            let (sum, lacks) = add(self.sum, float);
            if sum.is_finite() {
                (self.sum, self.rest) = apart(sum, self.rest + lacks);
                (self.count, self.float) = (self.count + 1, true);
                return;
            }
        }
        *self = self.join(what, Self::of(number));
    }

    #[inline]
    fn join(self, _what: What, next: Self) -> Self {
        if self.reduced == next.reduced {
            let both = self.plus(next);
            let finite = self.sum.is_finite() && next.sum.is_finite();
            if both.sum.is_finite() || !finite {
                return both;
            }
        }
        self.reduce().plus(next.reduce())
    }

    #[inline]
    fn value(self, what: What) -> Result<Number, Fault> {
        if self.count == 0 && what != What::Sum {
            return Ok(Number::Float(f64::NAN));
        }
        if what == What::Sum && !self.float {
            let sum = self.sum as i128 + self.rest as i128;
            return i64::try_from(sum).map(Number::Int).map_err(|_| OVERFLOW);
        }
        // An infinite sum has no rounding error.
        let sum = if self.sum.is_finite() {
            self.sum + self.rest
        } else {
            self.sum
        };
        #[allow(clippy::cast_precision_loss, reason = "a count of items")]
        let count = self.count as f64;
        let found = if what == What::Sum { sum } else { sum / count };
        Ok(Number::Float(if self.reduced {
            found / REDUCED
        } else {
            found
        }))
    }
}

/// The variance of numbers. Their mean has twice the precision of a float.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Spread {
    count: f64,
    mean: f64,
    rest: f64,
    /// The sum of the squared distances from the mean, and its rounding error.
    squares: f64,
    lacks: f64,
    /// The distances are in units of 2^`unit`, because the square of a very large or small one exceeds the range of a
    /// float.
    unit: i32,
}

/// The possible units.
const SMALL_UNIT: i32 = -600;
const LARGE_UNIT: i32 = 600;

/// Return the unit in which the square of a distance, and its products, are in the range of a float.
#[inline]
fn unit_of(distance: f64) -> i32 {
    let far = distance.abs();
    if (1e-36..=1e36).contains(&far) {
        0
    } else if far > 1.0 {
        LARGE_UNIT
    } else {
        SMALL_UNIT
    }
}

impl Spread {
    /// Return the sum of squares and its rounding error in a unit that is at least as large.
    #[inline]
    fn squares_in(&self, unit: i32) -> (f64, f64) {
        if self.unit == unit || self.squares == 0.0 {
            return (self.squares, self.lacks);
        }
        let factor = 2.0_f64.powi(self.unit - unit);
        (self.squares * factor * factor, self.lacks * factor * factor)
    }
}

impl Part for Spread {
    fn of(number: Number) -> Self {
        let (mean, rest) = number.split();
        Self {
            count: 1.0,
            mean,
            rest,
            unit: SMALL_UNIT,
            ..Self::default()
        }
    }

    /// Chan, Golub and `LeVeque`, "Updating formulae and a pairwise algorithm for computing sample variances" (1979).
    fn join(self, _what: What, next: Self) -> Self {
        if self.count == 0.0 {
            return next;
        }
        if next.count == 0.0 {
            return self;
        }
        let count = self.count + next.count;
        let apart = (next.mean - self.mean) + (next.rest - self.rest);
        let share = next.count / count;
        let (mean, lacks) = add(self.mean, apart * share);
        let (mut mean, mut rest) = add(mean, self.rest + lacks);
        let unit = unit_of(apart).max(self.unit).max(next.unit);
        let mut distance = if unit == 0 {
            apart
        } else {
            apart * 2.0_f64.powi(-unit)
        };
        if apart.is_infinite() && self.mean.is_finite() && next.mean.is_finite() {
            // The distance between the two means exceeds the range of a float, but the distances to the common mean do
            // not.
            (mean, rest) = (self.mean * (1.0 - share) + next.mean * share, 0.0);
            let reduced = 2.0_f64.powi(-unit);
            distance = next.mean * reduced - self.mean * reduced;
        }
        let between = distance * distance * self.count * share;
        let ((before, lacks), (after, lacks_too)) = (self.squares_in(unit), next.squares_in(unit));
        let (squares, first) = add(before, after);
        let (squares, second) = add(squares, between);
        Self {
            count,
            mean,
            rest,
            squares,
            lacks: lacks + lacks_too + first + second,
            unit,
        }
    }

    fn value(self, _what: What) -> Result<Number, Fault> {
        Ok(Number::Float(
            if self.count == 0.0 || !self.mean.is_finite() {
                f64::NAN
            } else if self.squares.is_finite() {
                ((self.squares + self.lacks) / self.count).sqrt() * 2.0_f64.powi(self.unit)
            } else {
                f64::INFINITY
            },
        ))
    }
}

/// One of the numbers: the first, last, minimum or maximum. NaN if there are no numbers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Pick(Number);

impl Default for Pick {
    fn default() -> Self {
        Self(Number::Float(f64::NAN))
    }
}

impl Part for Pick {
    fn of(number: Number) -> Self {
        Self(number)
    }

    fn join(self, what: What, next: Self) -> Self {
        let order = || next.0.compare(self.0);
        let takes = match what {
            _ if next.0.is_nan() => false,
            _ if self.0.is_nan() => true,
            What::Last => true,
            What::Min => order() == Some(Ordering::Less),
            What::Max => order() == Some(Ordering::Greater),
            _ => false,
        };
        if takes { next } else { self }
    }

    fn value(self, _what: What) -> Result<Number, Fault> {
        Ok(self.0)
    }
}

//! Aggregates over the last numbers of a stream, with constant cost for each number and without subtraction.
//!
//! Two stacks form a queue. For each older number, the partial result of it and all following older numbers is stored,
//! so the oldest can be removed. Newer numbers are added to a running result. When no older numbers are left, the newer
//! ones become the older ones.

use serde::{Deserialize, Serialize};

use super::What;
use super::parts::{Part, Total};
use crate::expr::Fault;
use crate::number::Number;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sliding<P> {
    /// For each older number, the partial result of it and the older numbers after it. The oldest is the last.
    older: Vec<P>,
    /// Numbers that arrived after those.
    newer: Vec<Number>,
    /// The partial result of the newer numbers.
    total: P,
}

impl<P: Part> Sliding<P> {
    /// Add a number at the end. If there are then more than `size` numbers, remove the oldest.
    #[inline]
    pub(super) fn push(&mut self, what: What, number: Number, size: usize) {
        if self.older.len() + self.newer.len() >= size {
            if self.older.is_empty() {
                self.turn_over(what);
            }
            self.older.pop();
        }
        self.newer.push(number);
        if !number.is_nan() {
            self.total.push(what, number);
        }
    }

    fn turn_over(&mut self, what: What) {
        let mut total = P::default();
        self.older.extend(self.newer.iter().rev().map(|number| {
            if !number.is_nan() {
                total = P::of(*number).join(what, total);
            }
            total
        }));
        self.newer.clear();
        self.total = P::default();
    }

    /// Return the result over all numbers.
    #[inline]
    pub(super) fn value(&self, what: What) -> Result<Number, Fault> {
        let older = self.older.last().copied().unwrap_or_default();
        older.join(what, self.total).value(what)
    }
}

impl Sliding<Total> {
    /// Like `turn_over`, but faster for floats with a finite sum.
    fn turn_over_floats(&mut self) {
        let mut total = Total::default();
        self.older
            .extend(self.newer.iter().rev().map(move |number| {
                total.add(match number {
                    Number::Float(float) => *float,
                    Number::Int(_) => f64::NAN,
                });
                total
            }));
        if self.older.last().is_some_and(Total::is_plain) {
            self.newer.clear();
            self.total = Total::default();
        } else {
            self.older.clear();
            self.turn_over(What::Mean);
        }
    }

    /// Add floats like `push`, and return the mean after each, as `value` would give it.
    pub(super) fn means(&mut self, mut floats: &[f64], size: usize) -> Vec<f64> {
        let none = Total::default();
        let mut means = Vec::with_capacity(floats.len());
        while !floats.is_empty() {
            if self.older.is_empty() && self.newer.len() >= size {
                self.turn_over_floats();
            }
            // The number of steps until the newer numbers become the older ones. Each step removes an older number, if
            // there is one.
            let steps = match self.older.len() {
                0 => size - self.newer.len(),
                left => left,
            };
            let (now, next) = floats.split_at(steps.min(floats.len()));
            let (begin, mut total) = (means.len(), self.total);
            let mut mean = |older: &Total, float: f64| {
                total.add(float);
                older.mean(&total)
            };
            if self.older.is_empty() {
                means.extend(now.iter().map(|float| mean(&none, *float)));
            } else {
                let older = self.older.iter().rev().skip(1).chain([&none]);
                means.extend(
                    now.iter()
                        .zip(older)
                        .map(|(float, older)| mean(older, *float)),
                );
            }
            floats = next;
            let plain = total.is_plain() && self.older.last().is_none_or(Total::is_plain);
            if plain && means[begin..].iter().all(|mean| mean.is_finite()) {
                self.total = total;
                self.older
                    .truncate(self.older.len().saturating_sub(now.len()));
                self.newer.extend(now.iter().copied().map(Number::Float));
                continue;
            }
            // There was a NaN, an infinity, or a sum beyond the range of floats. Add the numbers one by one.
            means.truncate(begin);
            means.extend(now.iter().map(|float| {
                self.push(What::Mean, Number::Float(*float), size);
                self.value(What::Mean).map_or(f64::NAN, Number::float)
            }));
        }
        means
    }
}

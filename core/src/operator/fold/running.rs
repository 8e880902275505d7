//! The running result of an aggregate over a part of a window on event time. Numbers may arrive in any order, and the
//! results of several parts can be joined.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::parts::{Part, Pick, Spread, Total};
use super::{Aggregate, Numbers, What};
use crate::expr::Fault;
use crate::number::Number;
use crate::rows::Times;
use crate::value::Value;

/// The result of at least one number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Running(State);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum State {
    Count(u64),
    Total(Total),
    Spread(Spread),
    Pick(Pick),
    /// The first or the last number, with its time.
    Dated(Option<(i64, Number)>),
    /// All numbers with their times, in order of arrival.
    All(Vec<(i64, Number)>),
}

impl Running {
    pub(crate) fn new(by: &Aggregate) -> Self {
        Self(match by.what {
            What::Count => State::Count(0),
            What::Sum | What::Mean => State::Total(Total::default()),
            What::Std => State::Spread(Spread::default()),
            What::Min | What::Max => State::Pick(Pick::default()),
            What::First | What::Last => State::Dated(None),
            What::Quantile | What::Ema => State::All(Vec::new()),
        })
    }

    /// Add a number with its event time.
    #[inline]
    pub(crate) fn push(&mut self, by: &Aggregate, time: i64, number: Number) {
        match &mut self.0 {
            State::Count(count) => *count += 1,
            State::All(all) => all.push((time, number)),
            _ if number.is_nan() => {}
            State::Total(total) => total.push(by.what, number),
            State::Spread(spread) => spread.push(by.what, number),
            State::Pick(pick) => pick.push(by.what, number),
            State::Dated(dated) => {
                if dated.is_none_or(|(known, _)| by.replaces(known, time)) {
                    *dated = Some((time, number));
                }
            }
        }
    }

    /// Add rows of a chunk, like `push`.
    pub(crate) fn push_rows(
        &mut self,
        by: &Aggregate,
        times: &Times,
        numbers: &Numbers,
        rows: Range<usize>,
    ) {
        match (&mut self.0, numbers) {
            (State::Count(count), _) => *count += rows.len() as u64,
            (State::Total(total), Numbers::Floats(floats)) => {
                for float in floats[rows].iter().filter(|float| !float.is_nan()) {
                    total.push(by.what, Number::Float(*float));
                }
            }
            (_, Numbers::Floats(floats)) => {
                rows.for_each(|row| self.push(by, times.get(row), Number::Float(floats[row])));
            }
            (_, Numbers::Ints(ints)) => {
                rows.for_each(|row| self.push(by, times.get(row), Number::Int(ints[row])));
            }
        }
    }

    /// Add the numbers of a later part.
    pub(crate) fn join(&mut self, by: &Aggregate, next: &Self) {
        match (&mut self.0, &next.0) {
            (State::Count(count), State::Count(more)) => *count += more,
            (State::Total(total), State::Total(more)) => *total = total.join(by.what, *more),
            (State::Spread(spread), State::Spread(more)) => *spread = spread.join(by.what, *more),
            (State::Pick(pick), State::Pick(more)) => *pick = pick.join(by.what, *more),
            (State::Dated(_), State::Dated(Some((time, number)))) => self.push(by, *time, *number),
            (State::All(all), State::All(more)) => all.extend(more),
            _ => {}
        }
    }

    /// Return the first or the last number, with its time.
    pub(crate) fn dated(&self) -> Option<(i64, Number)> {
        match self.0 {
            State::Dated(dated) => dated,
            _ => None,
        }
    }

    /// Return the result.
    pub(crate) fn value(self, by: &Aggregate) -> Result<Value, Fault> {
        let number = match self.0 {
            State::Count(count) => Number::Int(count.cast_signed()),
            State::Total(total) => total.value(by.what)?,
            State::Spread(spread) => spread.value(by.what)?,
            State::Pick(pick) => pick.value(by.what)?,
            State::Dated(dated) => dated.map_or(Number::Float(f64::NAN), |(_, number)| number),
            State::All(mut all) => {
                all.sort_by_key(|(time, _)| *time);
                return by.over(all.into_iter().map(|(_, number)| number));
            }
        };
        Ok(by.missing.result(number))
    }
}

//! Aggregates over numbers: over all items, over the last ones, or over those of a window.
//!
//! NaN stands for a missing number, also for None and an absent field, and is ignored. Without numbers, a count and a sum
//! are 0, and other results are None or NaN. Infinities are numbers and follow IEEE 754. A result depends only on the
//! numbers in its window. Ints stay exact: their sum, minimum, maximum, first and last are ints.

mod parts;
mod positional;
mod running;
mod sliding;

use std::cmp::Ordering;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::{BuildError, Chunk, Column, Item, config};
use crate::expr::{Expr, Fault};
use crate::number::Number;
use crate::value::Value;
use parts::{Part, Pick, Spread, Total};
use positional::Positional;
pub(super) use running::Running;
use sliding::Sliding;

/// What an aggregate computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum What {
    Count,
    Sum,
    Mean,
    Min,
    Max,
    Std,
    Quantile,
    Ema,
    First,
    Last,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    what: What,
    #[serde(default)]
    of: Option<Config>,
    #[serde(default)]
    q: Option<f64>,
    #[serde(default)]
    alpha: Option<f64>,
    #[serde(default)]
    missing: Missing,
}

/// What a stage emits for a result that has no value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Missing {
    #[default]
    Null,
    /// For a plain float, which cannot be null.
    Nan,
}

impl Missing {
    /// Return the result for a number.
    #[inline]
    pub(super) fn result(self, number: Number) -> Value {
        if self == Self::Null && number.is_nan() {
            return Value::None;
        }
        number.into()
    }
}

/// A compiled aggregate: what to compute, and the expression that gives the number of an item.
#[derive(Clone, Debug)]
pub struct Aggregate {
    what: What,
    of: Expr,
    parameter: f64,
    /// Whether it counts the values that are not missing, as the sum of 1 for each.
    counts_values: bool,
    missing: Missing,
}

impl Aggregate {
    /// Compile `{"what": "mean", "of": EXPRESSION, "q": 0.9, "alpha": 0.1}`.
    pub fn compile(form: &Config) -> Result<Self, BuildError> {
        let Settings {
            what,
            of,
            q,
            alpha,
            missing,
        } = config(form)?;
        let counts_values = what == What::Count && of.is_some();
        let within = |given: Option<f64>, name: &str| match given {
            Some(share) if (0.0..=1.0).contains(&share) => Ok(share),
            _ => Err(BuildError(format!("{name} must be between 0 and 1"))),
        };
        let parameter = match what {
            What::Quantile => within(q, "q")?,
            What::Ema => within(alpha, "alpha")?,
            _ => 0.0,
        };
        let of = of.map_or(Ok(Expr::Value), |of| Expr::compile(&of))?;
        Ok(Self {
            what: if counts_values { What::Sum } else { what },
            of,
            parameter,
            counts_values,
            missing,
        })
    }

    /// Whether it is `first` or `last`, which take any value.
    pub(super) fn is_positional(&self) -> bool {
        matches!(self.what, What::First | What::Last)
    }

    /// For those: whether a value with this time replaces one that has arrived before it.
    pub(super) fn replaces(&self, known: i64, time: i64) -> bool {
        (time < known) == (self.what == What::First)
    }

    /// Whether the aggregate has to store every number.
    pub(super) fn keeps_all(&self) -> bool {
        self.what == What::Quantile
    }

    /// Whether it has to in a window on event time, whose numbers arrive in any order.
    pub(super) fn keeps_all_in_time(&self) -> bool {
        matches!(self.what, What::Quantile | What::Ema)
    }

    /// Return the number of an item. A count accepts any value.
    pub fn number(&self, item: &Item) -> Result<Number, Fault> {
        if self.what == What::Count {
            return Ok(Number::Int(0));
        }
        if self.counts_values {
            let is_there = !self.of.nullable(item)?.is_missing();
            return Ok(Number::Int(is_there.into()));
        }
        match self.of.number(item) {
            Some(float) => Ok(Number::Float(float)),
            None => self.of.quantity(item),
        }
    }

    /// Like `number`, but `first` and `last` take any value.
    pub(super) fn input(&self, item: &Item) -> Result<Value, Fault> {
        if !self.is_positional() {
            return self.number(item).map(Value::from);
        }
        let value = self.of.nullable(item)?;
        Ok(match (value.numeric(), &self.of) {
            (Some(number), _) => number.into(),
            _ if value.is_missing() => Value::Float(f64::NAN),
            // It keeps its schema.
            (None, Expr::Value) => item.value.clone(),
            (None, _) => value,
        })
    }

    /// Return the numbers of a chunk. None if they must be computed for single items.
    pub(super) fn numbers(&self, chunk: &Chunk) -> Option<Numbers> {
        if self.what == What::Count {
            return Some(Numbers::Ints(vec![0; chunk.len()]));
        }
        if self.counts_values {
            return None;
        }
        if let (Expr::Value, Column::Ints(ints)) = (&self.of, &chunk.values) {
            return Some(Numbers::Ints(ints.clone()));
        }
        let floats = self.of.floats(chunk)?;
        Some(Numbers::Floats(floats.each(chunk.len())))
    }

    /// Compute the result over stored numbers.
    pub fn over(&self, numbers: impl Iterator<Item = Number>) -> Result<Value, Fault> {
        let result = |number| self.missing.result(number);
        if self.what == What::Quantile {
            return Ok(result(Sorted::at_rest(numbers).value(self.parameter)));
        }
        if matches!(self.what, What::Sum | What::Mean) {
            // The same as below, but the state is chosen once, not for each number.
            let mut total = Total::default();
            let numbers = numbers.filter(|number| !number.is_nan());
            numbers.for_each(|number| total.push(self.what, number));
            return total.value(self.what).map(result);
        }
        let mut fold = Fold(State::new(self.what, usize::MAX));
        numbers.for_each(|number| fold.push(self, number, usize::MAX));
        fold.result(self)
    }
}

/// The numbers of a chunk, one for each row.
pub(crate) enum Numbers {
    Floats(Vec<f64>),
    Ints(Vec<i64>),
}

/// The running state of an aggregate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fold(State);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
enum State {
    /// There are no numbers yet.
    #[default]
    Empty,
    Count(u64),
    Total(Total),
    Totals(Sliding<Total>),
    Spread(Spread),
    Spreads(Sliding<Spread>),
    Pick(Pick),
    Picks(Sliding<Pick>),
    Sorted(Sorted),
    Average(f64),
    Positional(Box<Positional>),
}

impl State {
    fn new(what: What, most: usize) -> Self {
        let all = most == usize::MAX;
        match what {
            What::Count => Self::Count(0),
            What::Sum | What::Mean if all => Self::Total(Total::default()),
            What::Sum | What::Mean => Self::Totals(Sliding::default()),
            What::Std if all => Self::Spread(Spread::default()),
            What::Std => Self::Spreads(Sliding::default()),
            What::Quantile => Self::Sorted(Sorted::default()),
            What::Ema => Self::Average(f64::NAN),
            _ if all => Self::Pick(Pick::default()),
            _ => Self::Picks(Sliding::default()),
        }
    }
}

impl Fold {
    /// See `Value::reroute`.
    pub(super) fn reroute(&mut self, routes: &[Option<usize>]) {
        if let State::Positional(positional) = &mut self.0 {
            (positional.values.iter_mut()).for_each(|(_, value)| value.reroute(routes));
        }
    }

    /// Add a number at the end. If there are then more than `most` numbers, remove the oldest. `most` must be the same
    /// in every call.
    pub fn push(&mut self, by: &Aggregate, number: Number, most: usize) {
        let what = by.what;
        self.begin(what, most);
        match &mut self.0 {
            State::Count(count) => *count = (*count + 1).min(most as u64),
            State::Totals(totals) => totals.push(what, number, most),
            State::Spreads(spreads) => spreads.push(what, number, most),
            State::Picks(picks) => picks.push(what, number, most),
            State::Sorted(sorted) => sorted.push(number, most),
            State::Positional(values) => values.push(what, number.into(), most),
            _ if number.is_nan() => {}
            State::Total(total) => total.push(what, number),
            State::Spread(spread) => spread.push(what, number),
            State::Pick(pick) => pick.push(what, number),
            State::Average(average) => {
                let number = number.float();
                // No weight makes an infinity smaller, so the average starts again after it.
                let (share, apart) = (by.parameter, number - *average);
                *average = if !average.is_finite() {
                    number
                } else if apart.is_finite() || number.is_infinite() {
                    *average + share * apart
                } else {
                    *average * (1.0 - share) + number * share
                };
            }
            State::Empty => {}
        }
    }

    /// Like `push`, for a result of `Aggregate::input`.
    #[inline]
    pub(super) fn push_input(&mut self, by: &Aggregate, input: Value, most: usize) {
        match (input.numeric(), &mut self.0) {
            (Some(number), _) => self.push(by, number, most),
            (None, State::Positional(values)) => values.push(by.what, input, most),
            (None, numbers) => {
                let mut values = Positional::after(std::mem::take(numbers), by.what);
                values.push(by.what, input, most);
                *numbers = State::Positional(Box::new(values));
            }
        }
    }

    /// Whether all results are numbers, which `push_all` requires.
    pub(super) fn is_numeric(&self) -> bool {
        !matches!(self.0, State::Positional(_))
    }

    #[inline]
    fn begin(&mut self, what: What, most: usize) {
        if let State::Empty = self.0 {
            self.0 = State::new(what, most);
        }
    }

    /// Add numbers one after the other. Returns the value after each, and the rows that have none.
    pub(super) fn push_all(
        &mut self,
        by: &Aggregate,
        numbers: &Numbers,
        most: usize,
    ) -> (Column, Vec<(u32, Fault)>) {
        self.begin(by.what, most);
        match (numbers, &mut self.0) {
            (Numbers::Floats(floats), State::Totals(totals)) if by.what == What::Mean => {
                let means = totals.means(floats, most);
                if by.missing == Missing::Nan || !means.iter().any(|mean| mean.is_nan()) {
                    return (Column::Floats(means), Vec::new());
                }
                let result = |mean| by.missing.result(Number::Float(mean));
                (
                    Column::Values(means.into_iter().map(result).collect()),
                    Vec::new(),
                )
            }
            (Numbers::Floats(floats), _) => {
                self.each(by, floats.iter().copied().map(Number::Float), most)
            }
            (Numbers::Ints(ints), _) => self.each(by, ints.iter().copied().map(Number::Int), most),
        }
    }

    fn each(
        &mut self,
        by: &Aggregate,
        numbers: impl ExactSizeIterator<Item = Number>,
        most: usize,
    ) -> (Column, Vec<(u32, Fault)>) {
        let mut floats = Vec::with_capacity(numbers.len());
        let (mut values, mut faults) = (Vec::new(), Vec::new());
        for (row, number) in (0..).zip(numbers) {
            self.push(by, number, most);
            match self.value(by) {
                Ok(Number::Float(float)) if values.is_empty() && !float.is_nan() => {
                    floats.push(float);
                }
                Ok(number) => {
                    values.extend(floats.drain(..).map(Value::Float));
                    values.push(by.missing.result(number));
                }
                Err(fault) => faults.push((row, fault)),
            }
        }
        if values.is_empty() {
            return (Column::Floats(floats), faults);
        }
        (Column::of(values), faults)
    }

    /// Return the current result. An int beyond 64 bits is a fault.
    #[inline]
    pub fn result(&self, by: &Aggregate) -> Result<Value, Fault> {
        if let State::Positional(values) = &self.0
            && let Some(value) = values.value(by.what)?
        {
            return Ok(value);
        }
        Ok(by.missing.result(self.value(by)?))
    }

    fn value(&self, by: &Aggregate) -> Result<Number, Fault> {
        match &self.0 {
            State::Count(count) => Ok(Number::Int(count.cast_signed())),
            State::Total(total) => total.value(by.what),
            State::Totals(totals) => totals.value(by.what),
            State::Spread(spread) => spread.value(by.what),
            State::Spreads(spreads) => spreads.value(by.what),
            State::Pick(pick) => pick.value(by.what),
            State::Picks(picks) => picks.value(by.what),
            State::Sorted(sorted) => Ok(sorted.value(by.parameter)),
            State::Average(average) => Ok(Number::Float(*average)),
            State::Empty | State::Positional(_) => Ok(Number::Float(f64::NAN)),
        }
    }
}

/// Sorted numbers, for quantiles.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Sorted {
    /// The numbers in order of arrival, if the oldest may have to be removed.
    came: VecDeque<Number>,
    /// The numbers in sorted order, without NaN.
    sorted: Vec<Number>,
}

/// Compare by value. If the values are equal, an int comes before a float and -0.0 before 0.0, so that the order is
/// total.
fn by_size(a: &Number, b: &Number) -> Ordering {
    let kind = |number: &Number| matches!(number, Number::Float(_));
    let order = a.compare(*b).unwrap_or(Ordering::Equal);
    order
        .then_with(|| kind(a).cmp(&kind(b)))
        .then_with(|| a.float().total_cmp(&b.float()))
}

impl Sorted {
    fn at_rest(numbers: impl Iterator<Item = Number>) -> Self {
        let mut sorted: Vec<_> = numbers.filter(|number| !number.is_nan()).collect();
        sorted.sort_unstable_by(by_size);
        let came = VecDeque::new();
        Self { came, sorted }
    }

    fn push(&mut self, number: Number, size: usize) {
        if size < usize::MAX {
            self.came.push_back(number);
            if self.came.len() > size
                && let Some(oldest) = self.came.pop_front().filter(|oldest| !oldest.is_nan())
                && let Ok(at) = self.sorted.binary_search_by(|one| by_size(one, &oldest))
            {
                self.sorted.remove(at);
            }
        }
        if !number.is_nan() {
            let at = self
                .sorted
                .partition_point(|one| by_size(one, &number).is_lt());
            self.sorted.insert(at, number);
        }
    }

    /// Return the quantile `share`. Between two numbers, it is interpolated.
    fn value(&self, share: f64) -> Number {
        let Some(last) = self.sorted.len().checked_sub(1) else {
            return Number::Float(f64::NAN);
        };
        #[allow(
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            reason = "places in a list in memory"
        )]
        let (below, part) = {
            let place = share * last as f64;
            (place.floor() as usize, place.fract())
        };
        let (a, b) = (
            self.sorted[below.min(last)],
            self.sorted[(below + 1).min(last)],
        );
        if part == 0.0 || a.compare(b) == Some(Ordering::Equal) {
            return a;
        }
        let (a, b) = (a.float(), b.float());
        let apart = b - a;
        Number::Float(if apart.is_finite() {
            a + apart * part
        } else {
            a * (1.0 - part) + b * part
        })
    }
}

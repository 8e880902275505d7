//! What a window computes from its items, and what it keeps for that.
//!
//! A **measure** is one result of a window. Its **input** is what it needs of an item, and its **partial** is its
//! running result over some items.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::meter::{Last, Meter, Sample, Start};
use super::top::{Ranked, Top};
use crate::expr::Fault;
use crate::operator::fold::{Numbers, Running};
use crate::operator::{Aggregate, BuildError, Chunk, Item};
use crate::outage::Outage;
use crate::registry::STATE_PARTIAL;
use crate::value::Value;

enum Measure {
    /// A list of the values.
    Values,
    Number(Aggregate),
    Top(Top),
    Meter(Meter),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Partial {
    /// The values with their times, in order of arrival.
    Values(Vec<(i64, Value)>),
    Number(Running),
    /// Also that of `first` or `last`, once its value has not been a number.
    Top(Vec<Ranked>),
    /// In order of arrival.
    Samples(Vec<Sample>),
}

impl Partial {
    /// For `first` and `last`: return the value so far, with its time.
    fn dated(&self) -> Option<(i64, Value)> {
        match self {
            Self::Number(running) => running.dated().map(|(time, number)| (time, number.into())),
            Self::Top(best) => best.first().map(|only| (only.time, only.value.clone())),
            _ => None,
        }
    }

    /// For `first` and `last`: add a value of any type.
    fn push_dated(&mut self, by: &Aggregate, time: i64, value: &Value) {
        if !value.is_missing() && (self.dated()).is_none_or(|(known, _)| by.replaces(known, time)) {
            *self = Self::Top(vec![Ranked::by_time(time, value.clone())]);
        }
    }
}

/// For each measure of a meter, the last number before a window. Empty stands for none.
///
/// If a measure has a `Start::peak`, those of all measures follow. Format level 4 ignores them, so it reads this too.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Before(Vec<Last>);

impl Before {
    fn start(&self, place: usize, measures: usize) -> Start {
        let peak = self.0.get(measures + place).and_then(Last::sample);
        Start {
            last: self.0.get(place).copied().unwrap_or(Last::None),
            peak: peak.map(|(_, number)| number),
        }
    }
}

/// The partial of each measure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Partials(Vec<Partial>);

impl Partials {
    pub(super) fn are_numbers(&self) -> bool {
        (self.0.iter()).all(|partial| matches!(partial, Partial::Number(_)))
    }
}

/// The measures of a window.
pub(super) struct Content {
    measures: Vec<Measure>,
    /// Whether results and inputs are lists, with an entry for each measure. Otherwise there is only one measure.
    is_list: bool,
}

impl Measure {
    fn compile(form: &Config) -> Result<Self, BuildError> {
        if let Some(meter) = Meter::compile(form)? {
            return Ok(Self::Meter(meter));
        }
        match Top::compile(form)? {
            Some(top) => Ok(Self::Top(top)),
            None => Aggregate::compile(form).map(Self::Number),
        }
    }

    fn input(&self, item: &Item) -> Result<Value, Fault> {
        match self {
            Self::Values => Ok(item.value.clone()),
            Self::Number(aggregate) => aggregate.input(item),
            Self::Top(top) => top.input(item),
            Self::Meter(meter) => meter.input(item),
        }
    }
}

impl Content {
    /// Compile the form of an aggregate, or a list of them. None: the values themselves.
    pub(super) fn compile(aggregate: Option<&Config>) -> Result<Self, BuildError> {
        let measures = match aggregate {
            None => vec![Measure::Values],
            Some(Config::Array(forms)) if forms.is_empty() => {
                return Err(BuildError("the list of aggregates is empty".into()));
            }
            Some(Config::Array(forms)) => {
                let measures = forms.iter().map(Measure::compile);
                measures.collect::<Result<_, _>>()?
            }
            Some(form) => vec![Measure::compile(form)?],
        };
        let is_list = aggregate.is_some_and(Config::is_array);
        Ok(Self { measures, is_list })
    }

    /// Return the aggregate, if the result is a single number.
    pub(super) fn only_number(&self) -> Option<&Aggregate> {
        match &self.measures[..] {
            [Measure::Number(aggregate)] if !self.is_list => Some(aggregate),
            _ => None,
        }
    }

    /// Whether a partial grows with each item.
    pub(super) fn keeps_all(&self) -> bool {
        self.measures.iter().any(|measure| match measure {
            Measure::Values | Measure::Meter(_) => true,
            Measure::Number(aggregate) => aggregate.keeps_all_in_time(),
            Measure::Top(_) => false,
        })
    }

    /// Whether a result depends on the last items before its window.
    pub(super) fn has_meters(&self) -> bool {
        (self.measures.iter()).any(|measure| matches!(measure, Measure::Meter(_)))
    }

    /// Iterate over its meters: the place of each, `Meter::numbers_needed`, and its number in the input of an item.
    pub(super) fn meter_numbers<'a>(
        &'a self,
        input: &'a Value,
    ) -> impl Iterator<Item = (usize, usize, f64)> + 'a {
        let inputs = match input {
            Value::List(inputs) if self.is_list => inputs,
            only => std::slice::from_ref(only),
        };
        let all = self.measures.iter().zip(inputs).enumerate();
        all.filter_map(|(place, both)| match both {
            (Measure::Meter(meter), Value::Float(number)) => {
                Some((place, meter.numbers_needed(), *number))
            }
            _ => None,
        })
    }

    /// Whether a result depends on outages.
    pub(super) fn holds_values(&self) -> bool {
        (self.measures.iter()).any(|it| matches!(it, Measure::Meter(meter) if meter.holds_values()))
    }

    /// Return what the measures need of an item.
    pub(super) fn input(&self, item: &Item) -> Result<Value, Fault> {
        self.each(self.measures.iter().map(|measure| measure.input(item)))
    }

    fn each(&self, mut values: impl Iterator<Item = Result<Value, Fault>>) -> Result<Value, Fault> {
        if self.is_list {
            return values.collect::<Result<_, _>>().map(Value::List);
        }
        values.next().unwrap_or(Ok(Value::None))
    }

    /// Return the partials of no items.
    pub(super) fn begin(&self) -> Partials {
        let partials = self.measures.iter().map(|measure| match measure {
            Measure::Values => Partial::Values(Vec::new()),
            Measure::Number(aggregate) => Partial::Number(Running::new(aggregate)),
            Measure::Top(_) => Partial::Top(Vec::new()),
            Measure::Meter(_) => Partial::Samples(Vec::new()),
        });
        Partials(partials.collect())
    }

    /// Add the input of an item.
    pub(super) fn push(&self, partials: &mut Partials, time: i64, input: &Value) {
        let inputs = match input {
            Value::List(inputs) if self.is_list => &inputs[..],
            only => std::slice::from_ref(only),
        };
        for (pair, input) in self.measures.iter().zip(&mut partials.0).zip(inputs) {
            match pair {
                (_, Partial::Values(values)) => values.push((time, input.clone())),
                (Measure::Number(aggregate), partial) => match (partial, input.numeric()) {
                    (Partial::Number(running), Some(number)) => {
                        running.push(aggregate, time, number);
                    }
                    (partial, _) => partial.push_dated(aggregate, time, input),
                },
                (Measure::Top(top), Partial::Top(best)) => top.push(best, time, input),
                (_, Partial::Samples(samples)) => {
                    let number = input.number().filter(|number| !number.is_nan());
                    samples.extend(number.map(|number| (time, number)));
                }
                _ => {}
            }
        }
    }

    /// Return the numbers of a chunk for each aggregate. None if its rows must be added one by one.
    pub(super) fn numbers(&self, chunk: &Chunk) -> Option<Vec<Numbers>> {
        let numbers = self.measures.iter().map(|measure| match measure {
            Measure::Values => Some(Numbers::Ints(Vec::new())),
            Measure::Number(aggregate) => aggregate.numbers(chunk),
            Measure::Top(_) | Measure::Meter(_) => None,
        });
        numbers.collect()
    }

    /// Add rows of a chunk, whose `numbers` are given.
    pub(super) fn push_rows(
        &self,
        partials: &mut Partials,
        chunk: &Chunk,
        numbers: &[Numbers],
        rows: &Range<usize>,
    ) {
        let dated = |row| (chunk.times.get(row), chunk.values.get(row));
        for (pair, numbers) in self.measures.iter().zip(&mut partials.0).zip(numbers) {
            match pair {
                (_, Partial::Values(values)) => values.extend(rows.clone().map(dated)),
                (Measure::Number(aggregate), Partial::Number(running)) => {
                    running.push_rows(aggregate, &chunk.times, numbers, rows.clone());
                }
                (Measure::Number(aggregate), partial) => {
                    let mut running = Running::new(aggregate);
                    running.push_rows(aggregate, &chunk.times, numbers, rows.clone());
                    if let Some((time, number)) = running.dated() {
                        partial.push_dated(aggregate, time, &number.into());
                    }
                }
                _ => {}
            }
        }
    }

    /// Add the partials of later items.
    pub(super) fn join(&self, partials: &mut Partials, later: &Partials) {
        for (pair, more) in self.measures.iter().zip(&mut partials.0).zip(&later.0) {
            match (pair, more) {
                ((_, Partial::Values(values)), Partial::Values(more)) => {
                    values.extend_from_slice(more);
                }
                ((Measure::Number(aggregate), Partial::Number(running)), Partial::Number(more)) => {
                    running.join(aggregate, more);
                }
                ((Measure::Number(aggregate), partial), more) => {
                    if let Some((time, value)) = more.dated() {
                        partial.push_dated(aggregate, time, &value);
                    }
                }
                ((_, Partial::Samples(samples)), Partial::Samples(more)) => {
                    samples.extend_from_slice(more);
                }
                ((Measure::Top(top), Partial::Top(best)), Partial::Top(more)) => {
                    for ranked in more {
                        top.add(best, ranked.clone());
                    }
                }
                _ => {}
            }
        }
    }

    /// Make the last numbers among these items those before a later window.
    pub(super) fn carry(&self, partials: &Partials, before: &mut Before) {
        let pairs = self.measures.iter().zip(&partials.0).enumerate();
        let starts = pairs.map(|(place, pair)| {
            let start = before.start(place, self.measures.len());
            match pair {
                (Measure::Meter(meter), Partial::Samples(samples)) => meter.carry(samples, start),
                _ => start,
            }
        });
        let starts: Vec<_> = starts.collect();
        before.0 = starts.iter().map(|start| start.last).collect();
        if starts.iter().any(|start| start.peak.is_some()) {
            let peaks = starts.iter().map(|start| start.peak);
            (before.0).extend(peaks.map(|peak| peak.map_or(Last::None, Last::Undated)));
        }
    }

    /// Return the result of the window with this first and last ns, and its taints.
    pub(super) fn result(
        &self,
        partials: Partials,
        bounds: (i64, i64),
        before: &Before,
        outages: &[&Outage],
    ) -> Result<(Value, u64), Fault> {
        let mut taints = 0;
        let pairs = self.measures.iter().zip(partials.0).enumerate();
        let value = self.each(pairs.map(|(place, pair)| match pair {
            (Measure::Meter(meter), Partial::Samples(samples)) => {
                let before = before.start(place, self.measures.len());
                let (value, is_doubtful) = meter.value(samples, bounds, before, outages);
                taints |= if is_doubtful { STATE_PARTIAL } else { 0 };
                Ok(value)
            }
            (_, Partial::Values(mut values)) => {
                values.sort_by_key(|(time, _)| *time);
                let values = values.into_iter().map(|(_, value)| value);
                Ok(Value::List(values.collect()))
            }
            (Measure::Number(aggregate), Partial::Number(running)) => running.value(aggregate),
            (Measure::Number(aggregate), Partial::Top(mut best)) if aggregate.is_positional() => {
                Ok(best.pop().map_or(Value::None, |only| only.value))
            }
            (Measure::Top(top), Partial::Top(best)) => Ok(top.value(best)),
            _ => Err("the saved state is that of another aggregate"),
        }))?;
        Ok((value, taints))
    }

    /// Return the result of inputs in the given order.
    pub(super) fn over<'a>(&self, inputs: impl Iterator<Item = &'a Value>) -> Result<Value, Fault> {
        if let [Measure::Values] = self.measures[..] {
            return Ok(Value::List(inputs.cloned().collect()));
        }
        let mut partials = self.begin();
        inputs.for_each(|input| self.push(&mut partials, 0, input));
        Ok(self.result(partials, (0, 0), &Before::default(), &[])?.0)
    }
}

//! `each`, `filter_items` and `query_items`: templates that look at every item of a list.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::Deserialize;

use super::tick::json;
use super::{Behavior, Outcome, Tick, stateless};
use crate::expr::document::{items, list, object};
use crate::expr::{Expr, Fault, MISSING, truth};
use crate::operator::traits::Traits;
use crate::value::Value;

#[derive(Deserialize)]
pub(super) struct Each {}

impl Behavior for Each {
    fn traits(&self) -> Traits {
        stateless()
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let items = items(&tick.value())?;
        let count = Value::count(items.len());
        for (index, value) in items.into_iter().enumerate() {
            tick.emit_fields(0, &[("value", value), ("index", Value::count(index))])?;
        }
        tick.emit(1, &count)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    when: Expr,
}

impl Behavior for Filter {
    fn traits(&self) -> Traits {
        stateless()
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let [kept, rejected] = partition(&tick.value(), &self.when, tick)?;
        tick.emit(0, &kept)?;
        tick.emit(1, &rejected)
    }
}

/// Return the items for which a condition holds, and the others.
fn partition(all: &Value, when: &Expr, tick: &mut Tick) -> Result<[Value; 2], Fault> {
    let mut sides = [Vec::new(), Vec::new()];
    for item in items(all)? {
        sides[usize::from(!truth(&tick.eval(when, &item)?)?)].push(item);
    }
    Ok(sides.map(|side| Value::List(side.into())))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Query {
    steps: Vec<ItemOperation>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ItemOperation {
    Map(Expr),
    Filter(Expr),
    /// The key, and whether the greatest comes first.
    Sort(Expr, bool),
    Group(Expr),
    Aggregate(Expr),
}

impl Behavior for Query {
    fn traits(&self) -> Traits {
        stateless()
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let mut all = tick.value();
        for step in &self.steps {
            all = match step {
                ItemOperation::Map(to) => {
                    list(items(&all)?.iter().map(|item| tick.eval(to, item)))?
                }
                ItemOperation::Filter(when) => partition(&all, when, tick)?[0].clone(),
                ItemOperation::Sort(by, descending) => sort(keyed(&all, by, tick)?, *descending)?,
                ItemOperation::Group(by) => group(keyed(&all, by, tick)?)?,
                // As JSON, the size of a list is checked before another step multiplies it.
                ItemOperation::Aggregate(to) => match tick.eval(to, &all)? {
                    Value::List(values) => list(values.iter().cloned().map(Ok))?,
                    other => other,
                },
            };
        }
        tick.emit(0, &all)
    }
}

/// Return each item after its key. A missing key is `None`.
fn keyed(all: &Value, by: &Expr, tick: &mut Tick) -> Result<Vec<(Value, Value)>, Fault> {
    let with_key = |item| match tick.eval(by, &item) {
        Err(MISSING) => Ok((Value::None, item)),
        Ok(Value::Float(float)) if float.is_nan() => Ok((Value::None, item)),
        key => Ok((key?, item)),
    };
    items(all)?.into_iter().map(with_key).collect()
}

fn sort(all: Vec<(Value, Value)>, descending: bool) -> Result<Value, Fault> {
    let (missing, mut known): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|(key, _)| matches!(key, Value::None));
    if known
        .iter()
        .any(|(key, _)| key.order(&known[0].0).is_none())
    {
        return Err("the keys to sort by are not all numbers, all texts or all bools");
    }
    known.sort_by(|(a, _), (b, _)| {
        if descending { b.order(a) } else { a.order(b) }.unwrap_or(Ordering::Equal)
    });
    list(known.into_iter().chain(missing).map(|(_, item)| Ok(item)))
}

fn group(all: Vec<(Value, Value)>) -> Result<Value, String> {
    let (mut groups, mut places) = (Vec::new(), BTreeMap::new());
    for (key, item) in all {
        // 1.0 is in the group of 1.
        let int = key
            .number()
            .map(|float| Value::Int(float as i64))
            .filter(|int| int.same(&key));
        let place = *places
            .entry(json(int.as_ref().unwrap_or(&key))?)
            .or_insert(groups.len());
        if place == groups.len() {
            groups.push((key, Vec::new()));
        }
        groups[place].1.push(item);
    }
    let made = groups
        .into_iter()
        .map(|(key, items)| object(&[("key", key), ("items", Value::List(items.into()))]));
    Ok(list(made)?)
}

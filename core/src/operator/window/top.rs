//! `top`: the values with the greatest or the least rank. Of two with the same rank, the earlier one is first.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use crate::expr::{Expr, Fault};
use crate::operator::{BuildError, Item, config};
use crate::value::Value;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum What {
    /// A list of the greatest.
    Top,
    /// The greatest.
    MaxBy,
    /// The least.
    MinBy,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Top {
    what: What,
    /// The rank of an item.
    by: Expr,
    n: usize,
    /// Whether to keep all values that have the same rank as the last of the `n`.
    #[serde(default)]
    ties: bool,
}

/// A value that is among the best so far.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ranked {
    rank: Value,
    pub(super) time: i64,
    pub(super) value: Value,
}

impl Ranked {
    /// Make one for `first` or `last`, which have no rank besides the time.
    pub(super) fn by_time(time: i64, value: Value) -> Self {
        let rank = Value::None;
        Self { rank, time, value }
    }
}

impl Top {
    /// Compile a form. None if it is that of another aggregate.
    pub(super) fn compile(form: &Config) -> Result<Option<Self>, BuildError> {
        if form.get("by").is_none() {
            return Ok(None);
        }
        let top: Self = config(form)?;
        if top.n == 0 {
            return Err(BuildError("n must be above 0".into()));
        }
        Ok(Some(top))
    }

    /// Return the rank of an item and its value. None if the rank is NaN or None, which are missing values.
    pub(super) fn input(&self, item: &Item) -> Result<Value, Fault> {
        let rank = self.by.nullable(item)?;
        if rank.is_missing() {
            return Ok(Value::None);
        }
        rank.order(&rank)
            .ok_or("the rank is not a number or a text")?;
        Ok(Value::List([rank, item.value.clone()].into()))
    }

    /// Compare two ranks. The better one is less.
    fn order(&self, a: &Value, b: &Value) -> Ordering {
        let order = a.order(b).unwrap_or(Ordering::Equal);
        if self.what == What::MinBy {
            order
        } else {
            order.reverse()
        }
    }

    /// Add what `input` has returned to the best values, which are sorted.
    pub(super) fn push(&self, best: &mut Vec<Ranked>, time: i64, input: &Value) {
        if let Value::List(pair) = input
            && let [rank, value] = &pair[..]
        {
            let (rank, value) = (rank.clone(), value.clone());
            self.add(best, Ranked { rank, time, value });
        }
    }

    pub(super) fn add(&self, best: &mut Vec<Ranked>, new: Ranked) {
        let place = best.partition_point(|known| {
            let order = self.order(&known.rank, &new.rank);
            order.then(known.time.cmp(&new.time)).is_le()
        });
        best.insert(place, new);
        while best.len() > self.n {
            let order = self.order(&best[self.n - 1].rank, &best[best.len() - 1].rank);
            if self.ties && order.is_eq() {
                break;
            }
            best.pop();
        }
    }

    pub(super) fn value(&self, best: Vec<Ranked>) -> Value {
        let mut values = best.into_iter().map(|ranked| ranked.value);
        match self.what {
            What::Top => Value::List(values.collect()),
            What::MaxBy | What::MinBy => values.next().unwrap_or_default(),
        }
    }
}

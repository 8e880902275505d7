//! The state of a rolling `first` or `last`, from its first value that is not a number.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::parts::{Part, Pick};
use super::sliding::Sliding;
use super::{State, What};
use crate::expr::Fault;
use crate::number::Number;
use crate::value::Value;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Positional {
    /// The numbers that came before that value, if the aggregate has a size.
    older: Option<Sliding<Pick>>,
    /// The values that can still be a result, each with `arrived` at its arrival.
    pub(super) values: VecDeque<(u64, Value)>,
    arrived: u64,
}

impl Positional {
    /// Continue a state that has had only numbers.
    pub(super) fn after(numbers: State, what: What) -> Self {
        let mut own = Self::default();
        match numbers {
            State::Picks(picks) => own.older = Some(picks),
            State::Pick(pick) => {
                let value = pick.value(what).map_or(Value::None, Value::from);
                own.push(what, value, usize::MAX);
            }
            _ => {}
        }
        own
    }

    /// Add a value, like `Fold::push`.
    pub(super) fn push(&mut self, what: What, value: Value, most: usize) {
        self.arrived = self.arrived.wrapping_add(1);
        let has_left = |at: u64| self.arrived.wrapping_sub(at) >= most as u64;
        if has_left(0) {
            self.older = None;
        }
        if let Some(older) = &mut self.older {
            older.push(what, Number::Float(f64::NAN), most);
        }
        if self.values.front().is_some_and(|(at, _)| has_left(*at)) {
            self.values.pop_front();
        }
        if value.is_missing() {
            return;
        }
        if what == What::Last {
            self.older = None;
            self.values.clear();
        }
        if most < usize::MAX || self.values.is_empty() {
            self.values.push_back((self.arrived, value));
        }
    }

    /// Return the result, unless all values are missing.
    pub(super) fn value(&self, what: What) -> Result<Option<Value>, Fault> {
        let older = self.older.as_ref().map(|older| older.value(what));
        Ok(match older.transpose()? {
            Some(number) if !number.is_nan() => Some(number.into()),
            _ => self.values.front().map(|(_, value)| value.clone()),
        })
    }
}

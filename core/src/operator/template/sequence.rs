//! `sequence`: makes lists of numbers. Each item is computed from its index, so errors do not add up.

use serde::Deserialize;

use super::{Behavior, Outcome, Tick, stateless};
use crate::expr::document::{Fields, field, fields, list, object};
use crate::expr::{Fault, text};
use crate::number::Number;
use crate::operator::traits::Traits;
use crate::value::Value;

const PARAMS: usize = 1;
const ITEMS_MAX: u32 = 1_000_000;
const TOO_MANY: Fault = "a sequence has at most 1,000,000 items";

/// The parameters. In the configuration, they are the text of a JSON object.
#[derive(Clone, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Sequence(Fields);

/// Returns the item with an index.
type Items = Box<dyn Fn(u32) -> Result<Value, Fault>>;

impl TryFrom<String> for Sequence {
    type Error = String;

    fn try_from(json: String) -> Result<Self, String> {
        let sequence = Self(fields(&Value::Json(json.into_bytes().into()))?);
        sequence.plan().map(|_| sequence)
    }
}

impl Sequence {
    fn get(&self, name: &str) -> Value {
        field(&self.0, name).cloned().unwrap_or_default()
    }

    fn number(&self, name: &str) -> Result<Number, String> {
        self.get(name)
            .numeric()
            .ok_or_else(|| format!("{name} is not a number"))
    }

    fn count(&self, name: &str) -> Result<u32, String> {
        match self.get(name) {
            Value::Int(count @ 0..) => Ok(u32::try_from(count).unwrap_or(u32::MAX)),
            _ => Err(format!("{name} is not an int from 0")),
        }
    }

    /// Return the number of items, and the function that makes them.
    fn plan(&self) -> Result<(u32, Items), String> {
        let int = |index: u32| Value::Int(index.into());
        let (count, items): (u32, Items) = match text(&self.get("kind"))? {
            "range" => range(
                self.number("start")?,
                self.number("end")?,
                self.number("step")?,
            )?,
            "linspace" => linspace(
                self.number("start")?.float(),
                self.number("end")?.float(),
                self.count("count")?,
            ),
            "index" => (self.count("count")?, Box::new(move |index| Ok(int(index)))),
            "repeat" => {
                let value = self.get("value");
                (self.count("count")?, Box::new(move |_| Ok(value.clone())))
            }
            "grid" => {
                let columns = self.count("columns")?;
                let cell = move |index| {
                    object(&[
                        ("row", int(index / columns)),
                        ("column", int(index % columns)),
                    ])
                };
                (self.count("rows")?.saturating_mul(columns), Box::new(cell))
            }
            _ => return Err("kind is not range, linspace, repeat, index or grid".into()),
        };
        if count > ITEMS_MAX {
            Err(TOO_MANY.into())
        } else {
            Ok((count, items))
        }
    }
}

fn range(start: Number, end: Number, step: Number) -> Result<(u32, Items), Fault> {
    let at = move |index: u32| match (start, step) {
        (Number::Int(start), Number::Int(step)) => {
            i64::try_from(i128::from(start) + i128::from(index) * i128::from(step))
                .ok()
                .map(Number::Int)
        }
        _ => Some(Number::Float(
            start.float() + f64::from(index) * step.float(),
        )),
    };
    let direction = step
        .compare(Number::Int(0))
        .filter(|order| order.is_ne())
        .ok_or("step is 0")?;
    let before_end =
        |index: &u32| at(*index).is_some_and(|item| end.compare(item) == Some(direction));
    let count = (0..=ITEMS_MAX).take_while(before_end).count() as u32;
    Ok((
        count,
        Box::new(move |index| at(index).map(Value::from).ok_or(TOO_MANY)),
    ))
}

fn linspace(start: f64, end: f64, count: u32) -> (u32, Items) {
    let at = move |index| match index {
        0 => start,
        last if last + 1 == count => end,
        _ => start + (end - start) * f64::from(index) / f64::from(count - 1),
    };
    (count, Box::new(move |index| Ok(Value::Float(at(index)))))
}

impl Behavior for Sequence {
    fn traits(&self) -> Traits {
        stateless()
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let mut asked = self.clone();
        if tick.port == PARAMS {
            for (name, value) in fields(&tick.value())? {
                let known = asked.0.iter_mut().find(|known| known.0 == name);
                known
                    .ok_or_else(|| format!("a sequence has no parameter {name:.100}"))?
                    .1 = value;
            }
        }
        let (count, item) = asked.plan()?;
        tick.emit(0, &list((0..count).map(item))?)?;
        tick.emit_fields(
            1,
            &[
                ("kind", asked.get("kind")),
                ("count", Value::Int(count.into())),
            ],
        )
    }
}

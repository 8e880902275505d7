//! Templates that are only expressions: for each output, when it gets a value, and which.

use serde::Deserialize;

use super::{Behavior, Outcome, Tick, keeps, template};
use crate::expr::{Expr, Fault};
use crate::operator::Item;
use crate::operator::reach::Reach;
use crate::operator::traits::{Flow, GapEffect, Keeps, Keying, Traits};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Formula {
    output: usize,
    /// Only for events of this input.
    input: Option<usize>,
    when: Expr,
    value: Expr,
    /// Whether the formulas after this one are skipped if it applies.
    last: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Formulas {
    all: Vec<Formula>,
    /// The key and the time in ns of the results, if they are not those of the input.
    key: Option<Expr>,
    time: Option<Expr>,
    /// The output for the reason why a formula has no value. Without it, the tick fails.
    errors: Option<usize>,
    /// Whether only the first tick emits.
    once: bool,
    /// Whether the first start is a tick.
    at_start: bool,
    /// With another version, the next tick is a first one again.
    version: u32,
    /// The version of the last tick.
    #[serde(skip)]
    ran: Option<u32>,
}

impl Formulas {
    fn origin(&self, tick: &Tick) -> Result<Item, Fault> {
        let item = &tick.item;
        let key = match &self.key {
            Some(key) => match key.nullable(item)? {
                Value::None => None,
                key => Some(
                    key.key()
                        .ok_or("the key is not a string, a number or a bool")?,
                ),
            },
            None => crate::key::key(&item.key),
        };
        match self.time.as_ref().unwrap_or(&Expr::Time).eval(item)? {
            Value::Int(time) => tick.origin_at(key, time),
            _ => Err("the time is null"),
        }
    }

    fn apply(&self, tick: &mut Tick) -> Outcome {
        for formula in &self.all {
            if formula.input.is_some_and(|input| input != tick.port)
                || !formula.when.holds(&tick.item)?
            {
                continue;
            }
            let value = formula.value.value(&tick.item)?;
            if self.key.is_none() && self.time.is_none() {
                tick.emit(formula.output, &value)?;
            } else {
                tick.emit_from(&self.origin(tick)?, formula.output, &value)?;
            }
            if formula.last {
                break;
            }
        }
        Ok(())
    }
}

impl Behavior for Formulas {
    fn traits(&self) -> Traits {
        let gaps = if self.once {
            GapEffect::Lasting { is_keyed: false }
        } else {
            GapEffect::Nothing
        };
        Traits {
            reach: Reach::instant_if(!self.once && !self.at_start),
            timed: self.at_start,
            flow: self.time.as_ref().map_or(Flow::Fork, |_| Flow::Retime),
            keying: self.key.iter().map(|_| Keying::PerDevice).collect(),
            ..template(Keeps::All, gaps)
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        if self.once && self.ran == Some(self.version) {
            return Ok(());
        }
        match (self.apply(tick), self.errors) {
            (Err(why), Some(errors)) => tick.emit(errors, &Value::text(&why))?,
            (outcome, _) => outcome?,
        }
        self.ran = Some(self.version);
        Ok(())
    }

    fn start(&mut self, tick: &mut Tick) -> Outcome {
        if self.at_start && self.ran != Some(self.version) {
            self.run(tick)
        } else {
            Ok(())
        }
    }

    keeps!(ran);
}

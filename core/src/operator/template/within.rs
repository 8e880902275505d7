//! `within`: whether a point is in a box.

use serde::{Deserialize, Serialize};

use super::{Behavior, Outcome, Tick, keeps, template};
use crate::expr::{Expr, MISSING};
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::value::Value;

const INSIDE: usize = 0;
const ENTER: usize = 1;
const LEAVE: usize = 2;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Within {
    /// For each axis: the point, the centre, the size and the scale.
    axes: Vec<[Expr; 4]>,
    #[serde(skip)]
    state: State,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    known: Vec<[Option<f64>; 4]>,
    inside: bool,
}

impl Behavior for Within {
    fn traits(&self) -> Traits {
        template(Keeps::All, GapEffect::Lasting { is_keyed: false })
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let mut known = self.state.known.clone();
        known.resize(self.axes.len(), [None; 4]);
        for (number, expr) in known.iter_mut().flatten().zip(self.axes.iter().flatten()) {
            match expr.eval(&tick.item) {
                Err(MISSING) | Ok(Value::None) => {}
                found => *number = Some(found?.number().ok_or("a coordinate is not a number")?),
            }
        }
        let inside = known
            .iter()
            .try_fold(true, |inside, &[point, centre, size, scale]| {
                let half = size? * scale? / 2.0;
                Some((centre? - half..=centre? + half).contains(&point?) && inside)
            });
        if let Some(inside) = inside {
            tick.emit(INSIDE, &Value::Bool(inside))?;
            if inside != self.state.inside {
                tick.emit(if inside { ENTER } else { LEAVE }, &Value::Bool(true))?;
            }
            self.state.inside = inside;
        }
        self.state.known = known;
        Ok(())
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let known = self.state.known.iter().flatten().flatten().count();
        vec![(
            "unknown",
            (4 * self.axes.len()).saturating_sub(known) as u64,
        )]
    }

    keeps!(state);
}

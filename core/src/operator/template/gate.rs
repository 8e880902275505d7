//! `gate`: passes or blocks events, as the last control said. That control is a parent of each result.

use serde::Deserialize;

use super::{Behavior, Outcome, Tick, keeps, template};
use crate::expr::Expr;
use crate::operator::Item;
use crate::operator::traits::{GapEffect, Keeps, Traits};

const CONTROL: usize = 1;
const OUT: usize = 0;
const BLOCKED: usize = 1;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Gate {
    /// Whether events pass before the first control.
    open: bool,
    /// Whether a control opens the gate.
    opens: Expr,
    #[serde(skip)]
    control: Option<(bool, Item)>,
}

impl Behavior for Gate {
    fn traits(&self) -> Traits {
        Traits {
            further_gaps: Some(GapEffect::UntilReplaced { is_keyed: false }),
            ..template(Keeps::All, GapEffect::Nothing)
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        if tick.port == CONTROL {
            self.control = Some((self.opens.holds(&tick.item)?, tick.causes()));
            return Ok(());
        }
        let open = self.control.as_ref().map_or(self.open, |(open, control)| {
            tick.also(control);
            *open
        });
        tick.pass(if open { OUT } else { BLOCKED })
    }

    fn newest(&self) -> Option<&Item> {
        self.control.as_ref().map(|(_, item)| item)
    }

    keeps!(control);
}

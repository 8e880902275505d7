//! `random`: uniform floats from `SplitMix64` (Steele, Lea and Flood, 2014). Not for secrets.

use serde::Deserialize;

use super::{Behavior, Outcome, Tick, keeps, template};
use crate::event::root_trace;
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::registry::{DET_NONREPLAYABLE, DET_SEEDED_ENTROPY};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Random {
    min: f64,
    max: f64,
    seed: Option<i64>,
    #[serde(skip)]
    state: Option<u64>,
}

impl Behavior for Random {
    fn traits(&self) -> Traits {
        template(Keeps::Clocked, GapEffect::Nothing)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        // The engine has no entropy of its own. The id and the time of an event differ between all runs and actors.
        let unique = || i128::from_le_bytes(root_trace(&tick.item.id)) as i64 ^ tick.now;
        let before = self
            .state
            .unwrap_or_else(|| self.seed.unwrap_or_else(unique).cast_unsigned());
        let state = before.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bits = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        let part = f64::from_bits(1.0_f64.to_bits() | (bits ^ bits >> 31) >> 12) - 1.0;
        let drawn = self.min * (1.0 - part) + self.max * part;
        tick.emit(
            0,
            &Value::Float(drawn.min(self.max.next_down()).max(self.min)),
        )?;
        tick.item
            .mark(self.seed.map_or(DET_NONREPLAYABLE, |_| DET_SEEDED_ENTROPY));
        self.state = Some(state);
        Ok(())
    }

    keeps!(state);
}

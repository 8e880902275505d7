//! `hysteresis`: true once a value reaches `high`, until it falls to `low`. Emits the first state and every change.
//!
//! After a gap, the state is partial until a value is outside the two limits. Its delays are a stage before it:
//! see `event_pace/delay.rs`.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::{Keyed, keys_default};
use super::running::{Copying, same_kind};
use super::traits::{Drops, Expiry, Flow, GapEffect, Keeps, Traits, Use, Values};
use super::{BuildError, Item, Operator, Out, StateGaps, Table, config};
use crate::expr::{Expr, Fault};
use crate::key::FullKey;
use crate::registry::{DropReason, STATE_PARTIAL};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    low: f64,
    high: f64,
    #[serde(default)]
    of: Option<Config>,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

struct Hysteresis {
    low: f64,
    high: f64,
    of: Expr,
    on: Keyed<State>,
    gaps: StateGaps,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    is_on: Option<bool>,
    is_partial: bool,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings {
        low,
        high,
        of,
        keys_max,
    } = config(with)?;
    check_limits(low, high)?;
    let of = of.map_or(Ok(Expr::Value), |of| Expr::compile(&of))?;
    Ok(Box::new(Hysteresis {
        low,
        high,
        of,
        on: Keyed::new(keys_max),
        gaps: StateGaps::default(),
    }))
}

pub(super) fn check_limits(low: f64, high: f64) -> Result<(), BuildError> {
    if low.is_nan() || high.is_nan() || low > high {
        return Err(BuildError("low must not be above high".into()));
    }
    Ok(())
}

/// Return the number of an item that is compared with the limits. None if it is missing, which changes nothing.
pub(super) fn number_of(of: &Expr, item: &Item) -> Result<Option<f64>, Fault> {
    let number = match of.number(item) {
        Some(number) => number,
        None => of.quantity(item)?.float(),
    };
    Ok(Some(number).filter(|number| !number.is_nan()))
}

impl Hysteresis {
    fn is_decisive(&self, number: f64) -> bool {
        (number > self.low) == (number >= self.high)
    }
}

impl Operator for Hysteresis {
    fn traits(&self) -> Traits {
        Traits {
            drops: Drops::ByValue,
            reads: Some((Use::Number, Some("of"))),
            expiry: Expiry::Keys,
            ..Traits::new(Keeps::Previous, Flow::Pass, GapEffect::Own, Values::Other)
        }
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0).then_some(&mut self.gaps)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let number = match number_of(&self.of, &item) {
            Ok(Some(number)) => number,
            Ok(None) => return,
            Err(fault) => return out.fail(fault),
        };
        let is_decisive = self.is_decisive(number);
        self.on.charge(&item.key, &item, out);
        let entry = self.on.touch(&item.key);
        self.gaps.check(&mut item);
        let is_tainted = item.taints & STATE_PARTIAL != 0;
        let is_partial = is_tainted || entry.state.is_partial;
        entry.state.is_partial = is_partial && !is_decisive;
        let before = entry.state.is_on;
        let now = if before == Some(true) {
            number > self.low
        } else {
            number >= self.high
        };
        if before == Some(now) {
            if is_tainted || (is_partial && is_decisive) {
                out.progress(item.missing_result());
            }
            return out.drop(DropReason::Coalesced, &item);
        }
        entry.state.is_on = Some(now);
        if is_partial {
            item.mark(STATE_PARTIAL);
        }
        let mut item = item.with(Value::Bool(now));
        item.mark(std::mem::take(&mut entry.mark));
        out.emit(item);
    }

    fn decides(&self, item: &Item) -> bool {
        matches!(number_of(&self.of, item), Ok(Some(number)) if self.is_decisive(number))
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.on.copy_key(&from.on, copying.key);
        }
    }

    fn forget(&mut self, key: &FullKey, _out: &mut Out) {
        self.on.remove(key);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.on.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.on)
    }
}

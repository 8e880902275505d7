//! What a stage says about itself, for Python.

use std::fmt::Debug;

use meshfold_core::operator::StageSpec;
use meshfold_core::operator::traits::{Dating, Drops, Keeps, Traits, Updates};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::rows::StageTraits;

/// Return the name of a variant in lower case.
fn name(variant: impl Debug) -> String {
    let mut text = format!("{variant:?}").to_lowercase();
    text.truncate(text.find(' ').unwrap_or(text.len()));
    text
}

impl From<&Traits> for StageTraits {
    fn from(traits: &Traits) -> Self {
        let keeps = traits.keeps;
        let is_event_window = matches!(keeps, Keeps::Window { .. } | Keeps::Session { .. });
        Self {
            keeps: name(keeps),
            values: name(traits.values),
            broadcast: name(traits.broadcast),
            reads: traits.reads.map(|(how, setting)| (name(how), setting)),
            span_ns: keeps.span(),
            lookback_ns: keeps.lookback(),
            usual_reach_ns: keeps.usual_reach(),
            lookahead_ns: traits.lookahead(),
            is_stateless: keeps == Keeps::Nothing,
            is_plain: traits.is_plain,
            is_event_window,
            waits_for_origins: is_event_window
                || matches!(keeps, Keeps::Interval { .. } | Keeps::Table | Keeps::Sorted),
            sets_time: traits.dating == Dating::Values,
            sets_key: traits.regroups,
            shares_keys: traits.shares_keys(),
            selects: traits.drops == Drops::ByValue,
            takes_provisional: traits.updates.takes_provisional(),
            chooses_results: matches!(traits.updates, Updates::Choose | Updates::ChooseFinal),
            // Actors and connections wait for room instead.
            never_blocks: traits.boundary && !traits.has_side_results,
        }
    }
}

/// Return the traits of a stage with this JSON configuration. Raises `ValueError` if the engine would refuse it.
#[pyfunction]
pub(crate) fn stage_traits(kind: String, config: &str) -> PyResult<StageTraits> {
    let stage = StageSpec {
        kind,
        with: serde_json::from_str(config).map_err(|why| PyValueError::new_err(why.to_string()))?,
        function: 0,
    };
    let traits = stage.traits().map_err(|why| PyValueError::new_err(why.0))?;
    Ok((&traits).into())
}

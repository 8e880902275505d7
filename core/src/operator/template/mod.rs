//! Native templates: the actors of the catalog that run without Python.
//!
//! A `Behavior` says what a template does in one tick. `runner` makes an operator of it, and does what all have in
//! common: it checks inputs, sends the results of a tick together or not at all, waits for credit, and reports
//! failures. Most templates are only a list of expressions (`formulas`). The catalog itself, with ports and parameters,
//! is in Python: `meshfold_actors.templates`.
//!
//! With an operator for each template, each would have to get credit and atomic ticks right again.

mod collect;
mod decode;
mod failed;
mod formulas;
mod frames;
mod gate;
mod gather;
mod groups;
mod input;
mod lists;
mod machine;
mod pattern;
mod random;
mod runner;
mod schedule;
mod sequence;
mod streams;
mod tick;
mod timers;
mod within;

use serde::de::DeserializeOwned;
use serde_json::Value as Config;

use crate::format_level::FormatLevel;
use crate::operator::reach::Reach;
use crate::operator::traits::{Flow, GapEffect, Keeps, Keying, Traits, Values};
use crate::operator::{BuildError, Item, config};
pub(crate) use runner::{Runner, build};
use streams::Reading;
use tick::Tick;

/// How a tick ended. The error is the reason for its failure.
type Outcome = Result<(), String>;

/// What a template does. It changes its state last, so that a tick that fails has changed nothing.
trait Behavior: Send {
    /// Describe the template, starting from `template`. It is `timed` if it needs `start` or `on_time`.
    fn traits(&self) -> Traits;

    /// Process the event of an input.
    fn run(&mut self, tick: &mut Tick) -> Outcome;

    /// The network has started, for the first time or again.
    fn start(&mut self, _tick: &mut Tick) -> Outcome {
        Ok(())
    }

    /// The network drains. Emit what is left.
    fn drain(&mut self, _tick: &mut Tick) -> Outcome {
        Ok(())
    }

    /// When to call `on_time`, in ns of the steady clock.
    fn deadline(&self) -> Option<i64> {
        None
    }

    /// The deadline has come. It must be moved or removed, here or by `skip_time`.
    fn on_time(&mut self, _tick: &mut Tick) -> Outcome {
        Ok(())
    }

    /// `on_time` has failed, and is not repeated.
    fn skip_time(&mut self) {}

    /// Move the times of a loaded state back, because the clock that they come from was `by` ns ahead.
    fn set_back(&mut self, _by: i64) {}

    /// How many events or streams are in the state, to be emitted later.
    fn kept(&self) -> usize {
        0
    }

    /// See `Operator::newest`.
    fn newest(&self) -> Option<&Item> {
        None
    }

    /// Metrics for listings.
    fn gauges(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        Ok(Vec::new())
    }

    fn load(&mut self, _state: &[u8]) -> Result<(), BuildError> {
        Ok(())
    }
}

/// Return the usual traits of a behavior. `Runner` adds the ports, and what all templates have in common.
fn template(keeps: Keeps, gaps: GapEffect) -> Traits {
    Traits {
        keying: vec![Keying::PerDevice],
        ..Traits::new(keeps, Flow::Delay, gaps, Values::Other)
    }
}

/// Like `template`, for a behavior whose results depend only on the event of their tick.
fn stateless() -> Traits {
    Traits {
        reach: Reach::instant(),
        ..template(Keeps::All, GapEffect::Nothing)
    }
}

/// Implement `save` and `load` for the field that is the state.
macro_rules! keeps {
    ($field:ident) => {
        fn save(
            &self,
            _level: crate::format_level::FormatLevel,
        ) -> Result<Vec<u8>, crate::operator::BuildError> {
            crate::operator::save(&self.$field)
        }

        fn load(&mut self, state: &[u8]) -> Result<(), crate::operator::BuildError> {
            self.$field = crate::operator::load(state)?;
            Ok(())
        }
    };
}
use keeps;

fn behavior(name: &str, with: &Config) -> Result<Box<dyn Behavior>, BuildError> {
    fn of<B: Behavior + DeserializeOwned + 'static>(
        with: &Config,
    ) -> Result<Box<dyn Behavior>, BuildError> {
        Ok(Box::new(config::<B>(with)?))
    }
    match name {
        "collect" => of::<collect::Collect>(with),
        "cron" => of::<timers::Cron>(with),
        "decode" => of::<decode::Decode>(with),
        "delay" => of::<timers::Delay>(with),
        "each" => of::<lists::Each>(with),
        "filter_items" => of::<lists::Filter>(with),
        "formulas" => of::<formulas::Formulas>(with),
        "from_stream" => of::<Reading<streams::FromStream>>(with),
        "gate" => of::<gate::Gate>(with),
        "gather" => of::<gather::Gather>(with),
        "interval" => of::<timers::Interval>(with),
        "machine" => of::<machine::Machine>(with),
        "match" => of::<pattern::Match>(with),
        "measure" => of::<Reading<streams::Measure>>(with),
        "now" => of::<timers::Now>(with),
        "pace" => of::<streams::Pace>(with),
        "query_items" => of::<lists::Query>(with),
        "random" => of::<random::Random>(with),
        "rebatch" => of::<Reading<streams::Rebatch>>(with),
        "sequence" => of::<sequence::Sequence>(with),
        "to_stream" => of::<streams::ToStream>(with),
        "within" => of::<within::Within>(with),
        _ => Err(BuildError(format!("unknown behavior {name}"))),
    }
}

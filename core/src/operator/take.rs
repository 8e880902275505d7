//! `take`: passes the first values of each key, or its values until another route has an event with that key or
//! without a key. `start_with`: emits values before the first.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::{Keyed, keys_default};
use super::literal::Literal;
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Updates, Values};
use super::{BuildError, Item, Operator, Out, Record, StateGaps, Table, config, load, save};
use crate::format_level::FormatLevel;
use crate::key::FullKey;
use crate::origin::NONE;
use crate::registry::STATE_PARTIAL;

const UNTIL: usize = 1;
/// Maximum number of values for `start_with`.
const STARTS_MAX: usize = 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TakeSettings {
    /// How many values pass. None: no limit.
    #[serde(default)]
    count: Option<u64>,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

struct Take {
    count: Option<u64>,
    state: Taken,
    /// With a count: how many values of each key have passed. Otherwise, the keys that have ended.
    keys: Keyed<Count>,
    gaps: StateGaps,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Count {
    passed: u64,
    /// How many of them were incomplete results, which may not exist without a gap. As many later values might have passed.
    incomplete: u64,
    /// Whether values may be missing from the count.
    is_partial: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Taken {
    passed: u64,
    /// Whether the other route has had an event without a key.
    over: bool,
}

pub(super) fn take(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let TakeSettings { count, keys_max } = config(with)?;
    let state = Taken::default();
    let keys = Keyed::new(keys_max);
    Ok(Box::new(Take {
        count,
        state,
        keys,
        gaps: StateGaps::default(),
    }))
}

impl Take {
    /// Whether no value of the keys so far can pass any more.
    fn ended(&self) -> bool {
        let all = |count: u64| count.saturating_mul(self.keys.len().max(1) as u64);
        self.state.over
            || self
                .count
                .is_some_and(|count| self.state.passed >= all(count))
    }

    fn admits(&mut self, item: &mut Item, out: &mut Out) -> bool {
        let Some(count) = self.count else {
            return self.keys.find_covering(&item.key, Some).is_none();
        };
        let is_incomplete = item.taints & STATE_PARTIAL != 0;
        self.gaps.check(item);
        self.keys.charge(&item.key, item, out);
        if let Some((_, gone)) = self.keys.evict_for(&item.key) {
            self.state.passed = self.state.passed.saturating_sub(gone.state.passed);
        }
        let entry = self.keys.touch(&item.key);
        item.mark(std::mem::take(&mut entry.mark));
        let own = &mut entry.state;
        own.is_partial |= item.taints & STATE_PARTIAL != 0;
        let admits = own.passed < count;
        if admits {
            own.passed += 1;
            own.incomplete += u64::from(is_incomplete);
            if own.is_partial {
                item.mark(STATE_PARTIAL);
            }
        } else if own.incomplete > 0 {
            own.incomplete -= u64::from(!is_incomplete);
            out.progress(item.missing_result());
        }
        admits
    }
}

impl Operator for Take {
    fn traits(&self) -> Traits {
        Traits {
            ports: &["in", "until"],
            further_gaps: Some(GapEffect::Lasting { is_keyed: true }),
            broadcast: Broadcast::Further,
            updates: Updates::Final,
            expiry: self.count.map_or(Expiry::Tables, |_| Expiry::Keys),
            ..Traits::new(Keeps::All, Flow::Pass, GapEffect::Own, Values::Input)
        }
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0 && self.count.is_some()).then_some(&mut self.gaps)
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if port == UNTIL && item.key.is_none() {
            self.state.over = true;
        } else if port == UNTIL {
            self.keys.touch(&item.key);
        } else if !self.state.over && self.admits(&mut item, out) {
            self.state.passed += 1;
            out.emit(item);
        }
    }

    fn forget(&mut self, key: &FullKey, _out: &mut Out) {
        let passed = self.keys.take(key).map_or(0, |entry| entry.state.passed);
        self.state.passed = self.state.passed.saturating_sub(passed);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("passed", self.state.passed),
            ("ended", u64::from(self.ended())),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.keys)
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StartSettings {
    values: Vec<Literal>,
}

struct StartWith {
    values: Vec<Literal>,
    begun: bool,
}

pub(super) fn start_with(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let StartSettings { values } = config(with)?;
    if values.is_empty() || values.len() > STARTS_MAX {
        return Err(BuildError(format!(
            "start_with needs 1 to {STARTS_MAX} values"
        )));
    }
    let begun = false;
    Ok(Box::new(StartWith { values, begun }))
}

impl StartWith {
    /// Emit the initial values. No event caused them, so they have no parents.
    fn begin(&mut self, now: i64, out: &mut Out) {
        if !std::mem::replace(&mut self.begun, true) {
            for value in &self.values {
                let mut record = Record {
                    value: value.value(),
                    time: out.wall(now),
                    ingest: now,
                    ..Record::default()
                };
                record.origin.flags = NONE;
                out.emit(record.into());
            }
        }
    }
}

impl Operator for StartWith {
    fn traits(&self) -> Traits {
        Traits {
            timed: true,
            ..Traits::new(Keeps::All, Flow::Pass, GapEffect::Nothing, Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        self.begin(item.ingest, out);
        out.emit(item);
    }

    fn deadline(&self) -> Option<i64> {
        // The values are due as soon as the operator is installed.
        (!self.begun).then_some(i64::MIN)
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.begin(now, out);
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.begun)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.begun = load(state)?;
        Ok(())
    }
}

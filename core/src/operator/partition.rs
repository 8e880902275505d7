//! `partition`: assigns each item to one of `n` partitions by its key, and measures how even the distribution is.
//! The items without a key share one partition.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::compute::Keys;
use super::reach::Reach;
use super::traits::{Drops, Traits, Use, Values};
use super::{BuildError, Item, Operator, Out, config, load, save};
use crate::format_level::FormatLevel;
use crate::hash::mix;

/// Number of keys with counts. Beyond that, the rarest key is replaced, so frequent keys stay.
const HOT_KEYS: usize = 64;
const PARTITIONS_MAX: usize = 1024;
const NAMES: [&str; 3] = ["largest", "hottest", "items"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    partitions: usize,
    /// The key as an expression. None: use the key of the item.
    #[serde(default)]
    by: Option<Config>,
}

struct Partition {
    by: Keys,
    state: State,
}

#[derive(Serialize, Deserialize)]
struct State {
    sizes: Vec<u64>,
    hot: HashMap<Arc<str>, u64>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings { partitions, by } = config(with)?;
    if !(1..=PARTITIONS_MAX).contains(&partitions) {
        return Err(BuildError(format!(
            "the number of partitions must be 1 to {PARTITIONS_MAX}"
        )));
    }
    let state = State {
        sizes: vec![0; partitions],
        hot: HashMap::new(),
    };
    let by = Keys::compile(by.as_slice())?;
    Ok(Box::new(Partition { by, state }))
}

/// Return the partition of a key.
///
/// The hash is the same in all processes and versions, so a key never changes its partition.
pub fn partition_of(key: &str, partitions: usize) -> usize {
    let spread = key
        .bytes()
        .fold(0u64, |lane, byte| mix(lane ^ u64::from(byte)));
    (spread % partitions as u64) as usize
}

impl Operator for Partition {
    fn traits(&self) -> Traits {
        Traits {
            reach: Reach::Unbounded,
            drops: Drops::Some,
            reads: Some((Use::Key, Some("by"))),
            ..Traits::stateless(Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        if let Err(fault) = self.by.set(0, &mut item) {
            return out.fail(fault);
        }
        let key = item.key.clone().unwrap_or_default();
        let at = partition_of(&key, self.state.sizes.len());
        self.state.sizes[at] += 1;
        let hot = &mut self.state.hot;
        if hot.len() >= HOT_KEYS && !hot.contains_key(&key) {
            // The space-saving algorithm: a new key inherits the count of the rarest, so no frequent key is missed.
            let rarest = hot
                .iter()
                .min_by_key(|(key, count)| (**count, (*key).clone()));
            if let Some((gone, count)) = rarest.map(|(gone, count)| (gone.clone(), *count)) {
                hot.remove(&gone);
                hot.insert(key.clone(), count);
            }
        }
        *hot.entry(key).or_default() += 1;
        out.emit(item);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let items = self.state.sizes.iter().sum();
        let largest = self.state.sizes.iter().copied().max().unwrap_or(0);
        let hottest = self.state.hot.values().copied().max().unwrap_or(0);
        NAMES.into_iter().zip([largest, hottest, items]).collect()
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let sorted: std::collections::BTreeMap<_, _> = self.state.hot.iter().collect();
        save(&(&self.state.sizes, sorted))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (sizes, hot): (Vec<u64>, _) = load(state)?;
        if sizes.len() != self.state.sizes.len() {
            return Err(BuildError(
                "the saved state has another number of partitions".into(),
            ));
        }
        self.state = State { sizes, hot };
        Ok(())
    }
}

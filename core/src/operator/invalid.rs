//! Invalidations: what a stage reports if an item or a gap could change a result that is final.
//!
//! The caller repairs those results. Invalidations are no part of a saved state, so it takes them before each checkpoint.

use std::collections::BTreeMap;

use super::Out;
use crate::event::Tag;
use crate::gap::{Cause, Gap, Scope, TIMES};
use crate::key::FullKey;

/// Beyond so many invalidations, they are merged.
const INVALID_MAX: usize = 4096;

/// The node and the number of a stage.
pub type StagePlace = (u32, usize);

/// Which of the outputs behind a stage the caller repairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Repaired {
    /// The caller takes no invalidations. A late item is a gap.
    #[default]
    Off,
    /// None, so a late item is a gap as well.
    None,
    /// Some. The gap of a late item goes only to the others.
    Some,
    /// All, so a late item is no gap.
    All,
}

/// How a stage reports its late items.
#[derive(Clone, Copy, Debug, Default)]
pub struct LateSignal {
    pub(crate) place: StagePlace,
    pub(crate) repaired: Repaired,
}

impl LateSignal {
    #[inline]
    pub(crate) fn is_on(self) -> bool {
        self.repaired != Repaired::Off
    }

    /// Whether the stage must leave a result to the repair once it has called it final.
    #[inline]
    pub(crate) fn has_repairs(self) -> bool {
        matches!(self.repaired, Repaired::Some | Repaired::All)
    }

    /// Whether a late item is lost for any output.
    #[inline]
    pub(crate) fn loses_items(self) -> bool {
        self.repaired != Repaired::All
    }

    /// Report that the items of some keys between two times have changed, because of a producer.
    #[cold]
    pub(crate) fn invalidate(
        self,
        cause: Cause,
        scope: Scope,
        (since, until): (i64, i64),
        root: Tag,
        out: &mut Out,
    ) {
        if self.is_on() && since <= until {
            let [since, until] = [since, until].map(|time| time.clamp(TIMES.0, TIMES.1));
            let mut gap = Gap::new(cause, scope, since, until);
            gap.root = root;
            out.invalid.add(self.place, gap);
        }
    }
}

/// The invalidations that the caller has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct Invalidations {
    kept: Vec<(StagePlace, Gap)>,
    /// Those since the savepoint.
    step: Vec<(StagePlace, Gap)>,
}

/// Merge those of the same stage and producer by their keys. If that is not enough, merge all keys, and then all producers.
fn limit(all: &mut Vec<(StagePlace, Gap)>) {
    if all.len() <= INVALID_MAX {
        return;
    }
    all.sort_by(|a, b| (a.0, a.1.root, &a.1.scope).cmp(&(b.0, b.1.root, &b.1.scope)));
    for (by_root, by_scope) in [(true, true), (true, false), (false, false)] {
        if all.len() > INVALID_MAX / 2 {
            all.dedup_by(|(place, gap), (own, kept)| {
                let joins = place == own
                    && (!by_root || gap.root == kept.root)
                    && (!by_scope || gap.scope == kept.scope);
                if joins {
                    kept.include(gap);
                }
                joins
            });
        }
    }
}

impl Invalidations {
    fn add(&mut self, place: StagePlace, gap: Gap) {
        let row = (place, gap);
        if self.step.last() != Some(&row) {
            self.step.push(row);
            limit(&mut self.step);
        }
    }

    pub(crate) fn savepoint(&mut self) {
        self.kept.append(&mut self.step);
        limit(&mut self.kept);
    }

    pub(crate) fn roll_back(&mut self) {
        self.step.clear();
    }

    pub(crate) fn take(&mut self) -> Vec<(StagePlace, Gap)> {
        self.savepoint();
        std::mem::take(&mut self.kept)
    }
}

/// The times up to which results are final.
#[derive(Clone, Debug)]
pub struct FinalTimes {
    /// That of the keys which are not listed.
    pub others: i64,
    /// By full key.
    pub keys: BTreeMap<FullKey, i64>,
}

impl FinalTimes {
    /// Return the same time for all keys.
    pub(crate) fn all(time: i64) -> Self {
        Self {
            others: time,
            keys: BTreeMap::new(),
        }
    }

    pub(crate) fn of(&self, key: &FullKey) -> i64 {
        *self.keys.get(key).unwrap_or(&self.others)
    }

    /// Return the time that holds for all keys.
    pub(crate) fn least(&self) -> i64 {
        self.keys.values().fold(self.others, |a, b| a.min(*b))
    }

    /// Lower each time to that of another source of the same results.
    pub(crate) fn lower(&mut self, other: &Self) {
        for key in other.keys.keys() {
            self.keys.entry(key.clone()).or_insert(self.others);
        }
        for (key, time) in &mut self.keys {
            *time = (*time).min(other.of(key));
        }
        self.others = self.others.min(other.others);
    }
}

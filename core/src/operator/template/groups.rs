//! The lists that `collect` and `gather` have begun, by name and in the order of their age.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Tick;
use crate::expr::document::BYTES_MAX;
use crate::operator::Item;
use crate::value::Value;

/// How many lists may be open. Together they have at most `BYTES_MAX` bytes.
const GROUPS_MAX: usize = 65_536;

#[derive(Serialize, Deserialize)]
pub(super) struct Group {
    /// The encoded items.
    pub(super) parts: Vec<Vec<u8>>,
    /// The lengths of the lists that the items make, as far as they are known.
    pub(super) counts: VecDeque<usize>,
    pub(super) causes: Item,
    since: i64,
    number: u64,
}

impl Group {
    /// Return the first items as a JSON list.
    pub(super) fn json(&self, count: usize) -> Value {
        let items = self.parts[..count].join(&b',');
        Value::Json([&b"["[..], &items, b"]"].concat().into())
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Groups<N: Ord> {
    by_name: BTreeMap<N, Group>,
    by_age: BTreeMap<u64, N>,
    /// The size of all parts, each with its comma.
    bytes: usize,
}

fn size(parts: &[Vec<u8>]) -> usize {
    parts.iter().map(|part| part.len() + 1).sum()
}

impl<N: Ord + Clone> Groups<N> {
    /// Whether a part of this size can be added.
    pub(super) fn has_room(&self, name: &N, bytes: usize) -> bool {
        self.bytes + bytes + 2 <= BYTES_MAX
            && (self.by_name.len() < GROUPS_MAX || self.by_name.contains_key(name))
    }

    /// Add the event of a tick to the causes of a group, and perhaps a part.
    pub(super) fn add(&mut self, name: &N, part: Option<Vec<u8>>, tick: &Tick) -> &mut Group {
        let causes = tick.causes();
        let entry = self.by_name.entry(name.clone());
        let group = entry
            .and_modify(|group| group.causes.also(&causes))
            .or_insert_with(|| {
                let number = self.by_age.last_key_value().map_or(0, |last| last.0 + 1);
                self.by_age.insert(number, name.clone());
                Group {
                    parts: Vec::new(),
                    counts: VecDeque::new(),
                    causes,
                    since: tick.now,
                    number,
                }
            });
        self.bytes += size(part.as_slice());
        group.parts.extend(part);
        group
    }

    pub(super) fn remove(&mut self, name: &N) -> Option<Group> {
        let group = self.by_name.remove(name)?;
        self.by_age.remove(&group.number);
        self.bytes -= size(&group.parts);
        Some(group)
    }

    /// Take a list with its causes, if the group has as many parts as its first count.
    pub(super) fn take_counted(&mut self, name: &N) -> Option<(Value, Item)> {
        let group = self.by_name.get_mut(name)?;
        let count = *group.counts.front()?;
        if group.parts.len() < count {
            return None;
        }
        let taken = (group.json(count), group.causes.clone());
        group.counts.pop_front();
        self.bytes -= size(&group.parts[..count]);
        group.parts.drain(..count);
        if group.parts.is_empty() && group.counts.is_empty() {
            self.remove(name);
        }
        Some(taken)
    }

    pub(super) fn oldest(&self) -> Option<N> {
        self.by_age.values().next().cloned()
    }

    /// When the oldest group began.
    pub(super) fn since(&self) -> Option<i64> {
        let oldest = self.by_age.values().next()?;
        self.by_name.get(oldest).map(|group| group.since)
    }

    pub(super) fn set_back(&mut self, by: i64) {
        for group in self.by_name.values_mut() {
            group.since = group.since.saturating_sub(by);
        }
    }

    /// The number of all parts.
    pub(super) fn parts(&self) -> usize {
        self.by_name.values().map(|group| group.parts.len()).sum()
    }
}

//! Entries that are set aside until a time, so that the rest of their lane can go on.
//!
//! A pause belongs to a key, and then holds every entry of that key whose turn comes, or to a single entry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lanes::LaneKey;

/// What a pause holds up.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Subject {
    Key(String),
    Entry(u64),
}

#[derive(Default, Serialize, Deserialize)]
struct Pause {
    until: i64,
    /// The lane of each entry, by arrival.
    entries: BTreeMap<u64, LaneKey>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Pauses {
    by_subject: BTreeMap<Subject, Pause>,
    len: usize,
    /// No pause ends before this time.
    soonest: Option<i64>,
}

impl Pauses {
    /// The number of entries that are set aside.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn soonest(&self) -> Option<i64> {
        self.soonest.filter(|_| self.len > 0)
    }

    pub(super) fn arrivals(&self) -> impl Iterator<Item = u64> + '_ {
        let pauses = self.by_subject.values();
        pauses.flat_map(|pause| pause.entries.keys().copied())
    }

    /// When the pause of a subject ends. None if it has none.
    pub(super) fn until(&self, subject: &Subject) -> Option<i64> {
        self.by_subject.get(subject).map(|pause| pause.until)
    }

    /// Set an entry aside. A pause that the subject has already is never shortened.
    pub(super) fn add(&mut self, subject: Subject, until: i64, arrival: u64, lane: LaneKey) {
        let pause = self.by_subject.entry(subject).or_default();
        pause.until = pause.until.max(until);
        pause.entries.insert(arrival, lane);
        self.len += 1;
        self.soonest = Some(self.soonest.map_or(until, |soonest| soonest.min(until)));
    }

    /// Remove an entry if the subject's pause holds it. A pause without entries ends.
    pub(super) fn remove(&mut self, subject: &Subject, arrival: u64) {
        let Some(pause) = self.by_subject.get_mut(subject) else {
            return;
        };
        self.len -= usize::from(pause.entries.remove(&arrival).is_some());
        if pause.entries.is_empty() {
            self.by_subject.remove(subject);
        }
    }

    /// End the pauses that are over, and return their entries.
    pub(super) fn take_due(&mut self, now: i64) -> BTreeMap<u64, LaneKey> {
        let mut due = BTreeMap::new();
        if self.soonest.is_some_and(|soonest| soonest <= now) {
            self.by_subject.retain(|_, pause| {
                if pause.until <= now {
                    due.extend(std::mem::take(&mut pause.entries));
                }
                pause.until > now
            });
            self.len -= due.len();
            self.soonest = self.by_subject.values().map(|pause| pause.until).min();
        }
        due
    }

    /// Let every pause end earlier.
    pub(super) fn shorten(&mut self, by_ns: i64) {
        for pause in self.by_subject.values_mut() {
            pause.until = pause.until.saturating_sub(by_ns);
        }
        self.soonest = self.soonest.map(|soonest| soonest.saturating_sub(by_ns));
    }
}

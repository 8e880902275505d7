//! Keeps the producers of an operator's items apart: how much of a limit each uses, and which ones misbehave.

use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

use serde::{Deserialize, Serialize};

use crate::event::{EventId, NAMELESS, Tag};

/// Maximum number of recorded faults.
const FAULTS_MAX: usize = 256;

/// What is wrong with a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProducerFault {
    /// Its event time stands still, or lags behind that of the others.
    Behind,
    /// Its event time is in the future.
    Ahead,
    /// It has named too many origins.
    Origins,
    /// It has more than its share of `keys_max`.
    Keys,
    /// It has more than its share of the buffered items.
    Items,
    /// Its items have no device, so an interval join cannot pair them with those that have one.
    NoDevice,
    /// Its items have no key, so an interval join cannot pair them with those that have one.
    NoKey,
}

impl ProducerFault {
    /// Its name for the caller.
    pub fn name(self) -> &'static str {
        match self {
            Self::Behind => "behind",
            Self::Origins => "origins",
            Self::Ahead => "ahead",
            Self::Keys => "keys",
            Self::Items => "items",
            Self::NoDevice => "no_device",
            Self::NoKey => "no_key",
        }
    }
}

/// The steady time at which each fault of a producer was last seen, with the route on which it was seen.
#[derive(Debug, Default)]
pub struct ProducerFaults(BTreeMap<(Tag, ProducerFault), (Tag, i64)>);

impl ProducerFaults {
    /// Record a fault of the producer of an event. If there are too many, the oldest is evicted.
    #[cold]
    pub(super) fn record(&mut self, id: &EventId, fault: ProducerFault, now: i64) {
        self.0.insert((id.producer, fault), (id.route, now));
        if self.0.len() > FAULTS_MAX
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, (_, at))| *at)
        {
            self.0.remove(&oldest);
        }
    }

    /// Return the producer, the route and the kind of each fault that was seen after a steady time.
    pub fn since(&self, time: i64) -> impl Iterator<Item = (Tag, Tag, ProducerFault)> {
        let recent = self.0.iter().filter(move |(_, (_, at))| *at > time);
        recent.map(|((producer, fault), (route, _))| (*producer, *route, *fault))
    }
}

/// Return who is charged for an event. Producers without a name count as one, because each restart gives them a new tag.
pub(super) fn party_of(id: &EventId) -> Tag {
    if id.producer.starts_with(&NAMELESS) {
        Tag::default()
    } else {
        id.producer
    }
}

/// Return the rows of the route and the producer that have the most, and an event of that producer.
///
/// Each is singled out only if it has a quarter of the rows, so that a fleet of equal producers shares a loss.
pub(super) fn of_heaviest<T>(mut rows: Vec<(EventId, T)>) -> (Vec<T>, Option<EventId>) {
    let mut narrow = |part: fn(&EventId) -> Tag| {
        let mut counts = BTreeMap::<Tag, usize>::new();
        for (id, _) in &rows {
            *counts.entry(part(id)).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, count)| *count);
        let (tag, _) = most.filter(|(_, count)| 4 * count >= rows.len())?;
        rows.retain(|(id, _)| part(id) == tag);
        rows.first().map(|(id, _)| *id)
    };
    narrow(|id| id.route);
    let culprit = narrow(party_of);
    (rows.into_iter().map(|(_, row)| row).collect(), culprit)
}

/// A number of keys or items, by the party that is charged for them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    total: usize,
    /// Sorted, and without counts of 0.
    parties: Vec<(Tag, usize)>,
}

impl Usage {
    pub(super) fn of(party: Tag, count: usize) -> Self {
        let mut usage = Self::default();
        usage.add(party, count);
        usage
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// Whether several parties are charged.
    pub(super) fn is_shared(&self) -> bool {
        self.parties.len() > 1
    }

    fn find(&self, party: Tag) -> Result<usize, usize> {
        self.parties.binary_search_by_key(&party, |(own, _)| *own)
    }

    #[inline]
    pub(super) fn add(&mut self, party: Tag, count: usize) {
        if count > 0 {
            self.total += count;
            match self.find(party) {
                Ok(index) => self.parties[index].1 += count,
                Err(index) => self.parties.insert(index, (party, count)),
            }
        }
    }

    pub(super) fn remove(&mut self, party: Tag, count: usize) {
        if let Ok(index) = self.find(party) {
            self.total -= count;
            self.parties[index].1 -= count;
            if self.parties[index].1 == 0 {
                self.parties.remove(index);
            }
        }
    }

    /// Return what a party uses, and its equal share of `max`.
    fn used_and_share(&self, party: Tag, max: usize) -> (usize, usize) {
        let used = self.find(party).map_or(0, |index| self.parties[index].1);
        let parties = self.parties.len() + usize::from(used == 0);
        (used, max.div_ceil(parties))
    }

    /// Whether a party may add an item. Any party may fill the limit `max`. Each of the others still gets an equal share
    /// of it then, up to twice the limit in all.
    #[inline]
    pub(super) fn allows(&self, party: Tag, max: usize) -> bool {
        self.total < max || {
            let (used, share) = self.used_and_share(party, max);
            used < share && self.total < max.saturating_mul(2)
        }
    }

    /// Return the party that must make room for `party` when `max` is reached: the one that is furthest above an equal
    /// share. None if no party is above it.
    pub(super) fn must_yield(&self, party: Tag, max: usize) -> Option<Tag> {
        let (_, share) = self.used_and_share(party, max);
        let wanted =
            |&(own, used): &(Tag, usize)| (used + usize::from(own == party), own == party, own);
        let (used, _, largest) = self.parties.iter().map(wanted).max()?;
        (used > share).then_some(largest)
    }
}

impl AddAssign<&Self> for Usage {
    fn add_assign(&mut self, other: &Self) {
        for (party, count) in &other.parties {
            self.add(*party, *count);
        }
    }
}

impl SubAssign<&Self> for Usage {
    fn sub_assign(&mut self, other: &Self) {
        for (party, count) in &other.parties {
            self.remove(*party, *count);
        }
    }
}

impl<T: std::borrow::Borrow<Self>> std::iter::Sum<T> for Usage {
    fn sum<I: Iterator<Item = T>>(parts: I) -> Self {
        let mut sum = Self::default();
        parts.for_each(|part| sum += part.borrow());
        sum
    }
}

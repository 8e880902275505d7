//! `dedupe` drops duplicates, `resequence` restores the order of event numbers, and `repair` removes taints after an
//! external check.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::traits::{Drops, Flow, GapEffect, Keeps, Traits, Updates, Values};
use super::{BuildError, Extent, Item, Operator, Out, Rewrite, Table, config, load, save};
use crate::event::{EventId, Tag};
use crate::format_level::FormatLevel;
use crate::registry::{
    DELIVERY_DROPPED, DELIVERY_DUPLICATED, DET_NONREPLAYABLE, DropReason,
    ORDER_POSSIBLY_OUT_OF_ORDER, ORDER_RESEQUENCED, TAINT_DOMAINS, TAINTS, TRUST_TAMPER_SUSPECT,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Remember {
    ids_max: usize,
}

impl Default for Remember {
    fn default() -> Self {
        Self { ids_max: 65_536 }
    }
}

/// The last `max` ids.
struct RecentIds {
    max: usize,
    known: HashSet<EventId>,
    order: VecDeque<EventId>,
    /// How many were added since the table was settled. At least as many as there are, if it never was.
    unsettled: usize,
    /// Since the savepoint: `unsettled` as it was, and the id that each new one has pushed out.
    undo: Option<(usize, Vec<Option<EventId>>)>,
}

impl RecentIds {
    fn new(max: usize) -> Self {
        Self {
            max,
            known: HashSet::new(),
            order: VecDeque::new(),
            unsettled: usize::MAX,
            undo: None,
        }
    }

    /// Add an id, and return whether it is new.
    fn add(&mut self, id: EventId) -> bool {
        if !self.known.insert(id) {
            return false;
        }
        self.order.push_back(id);
        self.unsettled = self.unsettled.saturating_add(1);
        let is_over = self.order.len() > self.max;
        let oldest = is_over.then(|| self.order.pop_front()).flatten();
        if let Some(oldest) = &oldest {
            self.known.remove(oldest);
        }
        if let Some((_, log)) = &mut self.undo {
            log.push(oldest);
        }
        true
    }
}

impl Table for RecentIds {
    fn save(&self, extent: Extent, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let kept = match extent {
            Extent::Whole => 0,
            Extent::Changes => self.order.len().saturating_sub(self.unsettled),
        };
        let added: Vec<_> = self.order.range(kept..).collect();
        save(&(kept, added))
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let mut order = VecDeque::new();
        for layer in layers {
            let (kept, added): (usize, Vec<EventId>) = load(layer)?;
            order.drain(..order.len().saturating_sub(kept));
            order.extend(added);
        }
        *self = Self::new(self.max);
        for id in order {
            self.add(id);
        }
        Ok(())
    }

    fn rewrite(&mut self, rewrite: &mut Rewrite) {
        if rewrite.begins {
            self.unsettled = usize::MAX;
        }
    }

    fn settle(&mut self) -> usize {
        self.unsettled = 0;
        let newest = self.order.back().and_then(|id| super::saved_size(id).ok());
        self.order.len() * newest.unwrap_or(0)
    }

    fn savepoint(&mut self) {
        self.undo = Some((self.unsettled, Vec::new()));
    }

    fn release(&mut self) {
        self.undo = None;
    }

    fn roll_back(&mut self) {
        let Some((unsettled, log)) = self.undo.take() else {
            return;
        };
        self.unsettled = unsettled;
        for oldest in log.into_iter().rev() {
            if let Some(added) = self.order.pop_back() {
                self.known.remove(&added);
            }
            if let Some(oldest) = oldest {
                self.known.insert(oldest);
                self.order.push_front(oldest);
            }
        }
    }
}

/// Drops events whose id is among the last `ids_max` ids.
struct Dedupe {
    ids: RecentIds,
    duplicates: u64,
}

pub(super) fn dedupe(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Remember { ids_max } = config(with)?;
    Ok(Box::new(Dedupe {
        ids: RecentIds::new(ids_max.max(1)),
        duplicates: 0,
    }))
}

impl Operator for Dedupe {
    fn traits(&self) -> Traits {
        Traits {
            updates: Updates::Final,
            ..Traits::new(
                Keeps::Previous,
                Flow::Pass,
                GapEffect::Nothing,
                Values::Input,
            )
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        if !self.ids.add(item.id) {
            self.duplicates += 1;
            out.drop(DropReason::Coalesced, &item);
            return;
        }
        // The event is new, so it is not a duplicate.
        item.taints &= !DELIVERY_DUPLICATED;
        out.emit(item);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("ids", self.ids.order.len() as u64),
            ("duplicates", self.duplicates),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.ids]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.duplicates)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.duplicates = load(state)?;
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wait {
    #[serde(default = "capacity_default")]
    capacity: usize,
    #[serde(default)]
    ns: Option<i64>,
}

fn capacity_default() -> usize {
    1024
}

/// Maximum number of tracked producers. Beyond that, the one that was silent for the longest time is removed.
const SOURCES_MAX: usize = 1024;

#[derive(Default, Serialize, Deserialize)]
struct Source {
    incarnation: Tag,
    /// The previous incarnation. Its remaining events are late.
    before: Option<Tag>,
    next: u64,
    held: BTreeMap<u64, Item>,
    /// Whether missing numbers were skipped since the last result.
    gap: bool,
    /// When the last event arrived, as a count of items.
    heard: u64,
}

/// Emits the events of each producer in the order of their numbers.
///
/// If a number is missing, later events wait until it arrives, until `capacity` items are held, until `ns` have passed,
/// or until the producer starts a new incarnation. If the missing event arrives after that, it is late.
struct Resequence {
    capacity: usize,
    ns: Option<i64>,
    /// By producer and route.
    sources: BTreeMap<(Tag, Tag), Source>,
    held: usize,
    heard: u64,
    /// Only with `ns`: held items in order of arrival, with the time of arrival. Some may be gone, but never the first.
    came: VecDeque<(i64, (Tag, Tag), u64)>,
}

pub(super) fn resequence(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Wait { capacity, ns } = config(with)?;
    if capacity == 0 || ns.is_some_and(|ns| ns <= 0) {
        return Err(BuildError("capacity and ns must be above 0".into()));
    }
    Ok(Box::new(Resequence {
        capacity,
        ns,
        sources: BTreeMap::new(),
        held: 0,
        heard: 0,
        came: VecDeque::new(),
    }))
}

impl Source {
    /// Emit the next item and all that follow without a gap. Returns how many.
    fn drain(&mut self, out: &mut Out) -> usize {
        let mut count = 0;
        while let Some(mut item) = self.held.remove(&self.next) {
            self.next += 1;
            count += 1;
            out.release(&item);
            if item.taints & ORDER_POSSIBLY_OUT_OF_ORDER != 0 {
                item.taints &= !ORDER_POSSIBLY_OUT_OF_ORDER;
                item.mark(ORDER_RESEQUENCED);
            }
            if std::mem::take(&mut self.gap) {
                item.mark(DELIVERY_DROPPED);
            }
            out.emit(item);
        }
        count
    }

    /// Skip the numbers that are missing before the first held item.
    fn skip(&mut self) {
        if let Some(first) = self.held.keys().next() {
            self.next = *first;
            self.gap = true;
        }
    }

    /// Emit all held items, and skip the gaps. Returns how many.
    fn flush(&mut self, out: &mut Out) -> usize {
        let mut count = 0;
        while !self.held.is_empty() {
            self.skip();
            count += self.drain(out);
        }
        count
    }
}

impl Resequence {
    fn holds(&self, key: &(Tag, Tag), seq: u64) -> bool {
        let source = self.sources.get(key);
        source.is_some_and(|source| source.held.contains_key(&seq))
    }

    /// Remove entries from the front whose items are gone.
    fn tidy(&mut self) {
        while let Some((_, key, seq)) = self.came.front()
            && !self.holds(key, *seq)
        {
            self.came.pop_front();
        }
    }

    /// Rebuild the order of arrival.
    fn look(&mut self) {
        let sources = self.sources.iter();
        let held = sources.flat_map(|(key, source)| {
            let held = source.held.iter();
            held.map(|(seq, item)| (item.ingest, *key, *seq))
        });
        let mut came: Vec<_> = held.filter(|_| self.ns.is_some()).collect();
        came.sort_by_key(|(ingest, _, _)| *ingest);
        self.came = came.into();
    }

    /// Return the state of an item's producer. None if the item is a late one of the previous incarnation.
    fn source(&mut self, id: &EventId, out: &mut Out) -> Option<&mut Source> {
        let key = (id.producer, id.route);
        if self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&key) {
            let oldest = self.sources.iter().min_by_key(|(_, source)| source.heard);
            let oldest = oldest.map(|(key, _)| *key);
            if let Some(mut gone) = oldest.and_then(|key| self.sources.remove(&key)) {
                self.held -= gone.flush(out);
            }
        }
        self.heard += 1;
        let source = self.sources.entry(key).or_default();
        source.heard = self.heard;
        if source.next > 0 && source.before == Some(id.incarnation) {
            return None;
        }
        if source.next == 0 || source.incarnation != id.incarnation {
            self.held -= source.flush(out);
            source.before = (source.next > 0).then_some(source.incarnation);
            (source.incarnation, source.next) = (id.incarnation, id.seq);
        }
        Some(source)
    }
}

impl Operator for Resequence {
    fn traits(&self) -> Traits {
        let keeps = self.ns.map_or(Keeps::All, |_| Keeps::Clocked);
        Traits {
            sides: &["late"],
            timed: self.ns.is_some(),
            ..Traits::delaying(keeps, Values::Input)
        }
    }

    fn on_end(&mut self, _now: i64, out: &mut Out) {
        for source in self.sources.values_mut() {
            self.held -= source.flush(out);
        }
        self.came.clear();
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        let (seq, key) = (item.id.seq, (item.id.producer, item.id.route));
        let ingest = item.ingest;
        let source = self.source(&item.id, out);
        let Some(source) = source.filter(|source| seq >= source.next) else {
            out.drop(DropReason::Late, &item);
            return out.side(0, item.made());
        };
        if source.held.contains_key(&seq) {
            return out.drop(DropReason::Coalesced, &item);
        }
        out.hold(&item);
        source.held.insert(seq, item);
        let gone = source.drain(out);
        self.held = self.held + 1 - gone;
        if self.held > self.capacity
            && let Some(source) = self.sources.get_mut(&key)
        {
            source.skip();
            self.held -= source.drain(out);
        }
        if self.ns.is_some() && self.holds(&key, seq) {
            self.came.push_back((ingest, key, seq));
        }
        self.tidy();
    }

    fn deadline(&self) -> Option<i64> {
        let (first, _, _) = self.came.front()?;
        Some(first.saturating_add(self.ns?))
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        while self.deadline().is_some_and(|due| due <= now) {
            let Some((_, key, _)) = self.came.front() else {
                return;
            };
            if let Some(source) = self.sources.get_mut(key) {
                source.skip();
                self.held -= source.drain(out);
            }
            self.tidy();
        }
    }

    fn resume(&mut self, now: i64) {
        for source in self.sources.values_mut() {
            for item in source.held.values_mut() {
                item.ingest = item.ingest.min(now);
            }
        }
        self.look();
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("held", self.held as u64),
            ("sources", self.sources.len() as u64),
        ]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(&self.sources, self.heard))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        (self.sources, self.heard) = load(state)?;
        self.held = self.sources.values().map(|source| source.held.len()).sum();
        self.look();
        Ok(())
    }

    fn adopt(&mut self, from: Tag, to: Tag) {
        let sources = std::mem::take(&mut self.sources).into_iter();
        let own = |producer: Tag| if producer == from { to } else { producer };
        self.sources = sources
            .map(|((producer, route), source)| ((own(producer), route), source))
            .collect();
        self.look();
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RepairSettings {
    domain: String,
    cleared: Vec<String>,
    #[serde(default)]
    added: Vec<String>,
    proof: String,
    by: String,
}

/// Removes taints that an external check has disproved.
struct Repair {
    cleared: u64,
    added: u64,
    note: Arc<str>,
}

/// Taints that may be removed, each with the taint that replaces it.
const LICENCES: [(&str, &str); 5] = [
    ("TIME_UNKNOWN", "TIME_REPAIRED"),
    ("TIME_ESTIMATED", "TIME_REPAIRED"),
    ("ORDER_POSSIBLY_OUT_OF_ORDER", "ORDER_RESEQUENCED"),
    ("DELIVERY_DUPLICATED", ""),
    ("PRIVACY_SENSITIVE", "PRIVACY_REDACTED"),
];

pub(super) fn repair(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let RepairSettings {
        domain,
        cleared,
        added,
        proof,
        by,
    } = config(with)?;
    let wrong = |what: String| Err(BuildError(what));
    if proof.trim().is_empty() {
        return wrong("a repair needs a proof".into());
    }
    let bit = |name: &String| {
        let place = TAINTS.iter().position(|known| known == name);
        place
            .map(|place| 1u64 << place)
            .ok_or_else(|| BuildError(format!("unknown taint {name}")))
    };
    let bits = |names: &[String]| {
        names
            .iter()
            .map(bit)
            .try_fold(0, |all, bit| bit.map(|bit| all | bit))
    };
    let (cleared_bits, added_bits) = (bits(&cleared)?, bits(&added)?);
    if cleared_bits & (DET_NONREPLAYABLE | TRUST_TAMPER_SUSPECT) != 0 {
        return wrong("DET_NONREPLAYABLE and TRUST_TAMPER_SUSPECT can never be removed".into());
    }
    let prefix = format!("{}_", domain.to_uppercase());
    let first = TAINTS
        .iter()
        .position(|name| name.starts_with(&prefix))
        .map(|place| 1u64 << place);
    let Some(&(_, whole)) = TAINT_DOMAINS
        .iter()
        .find(|(perfect, _)| Some(*perfect) == first)
    else {
        return wrong(format!("unknown domain {domain}"));
    };
    if (cleared_bits | added_bits) & !whole != 0 {
        return wrong(format!(
            "a repair of {domain} can only remove and add taints of {domain}"
        ));
    }
    for name in &cleared {
        let Some((_, adds)) = LICENCES.iter().find(|(clears, _)| clears == name) else {
            return wrong(format!("{name} cannot be repaired"));
        };
        if !adds.is_empty() && !added.iter().any(|name| name == adds) {
            return wrong(format!("clearing {name} adds {adds}"));
        }
    }
    let note = format!("repaired {} by {by}: {proof}", cleared.join(" ")).into();
    Ok(Box::new(Repair {
        cleared: cleared_bits,
        added: added_bits,
        note,
    }))
}

impl Operator for Repair {
    fn traits(&self) -> Traits {
        Traits {
            drops: Drops::Some,
            ..Traits::stateless(Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        if item.taints & self.cleared != 0 {
            item.taints &= !self.cleared;
            item.mark(self.added);
            item.guards.push(self.note.clone());
        }
        out.emit(item);
    }
}

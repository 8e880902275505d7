//! `lookup_join`: combines each item with the row of a table that has its key. A row without a key or device applies to
//! all that have none of their own. An expression only chooses the row: the result keeps the full key of its item.
//!
//! In a durable table, that is the version for the item's event time, among those that have arrived (`versions.rs`).
//! A row whose value is null is a tombstone: it matches nothing.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value as Config;

use super::compute::Keys;
use super::gaps::{Source, may_have_keys_of};
use super::invalid::LateSignal;
use super::join::{SIDES, combine};
use super::keyed::{Key, keys_default};
use super::lookup_wait::WaitingItems;
use super::reach::{Bounds, Memory, Order, Reach};
use super::stored_versions::StoredVersions;
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Keying, Traits, Updates, Values};
use super::versions::{Findings, Uses, Version, Versions};
use super::watermark::{self, Beat, Waiting};
use super::window::ITEMS_DEFAULT;
use super::{
    BuildError, Chunk, Column, Item, Lead, Operator, Out, Ran, StateGaps, Table, config, load, save,
};
use crate::event::Tag;
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Gap, Scope, TIMES};
use crate::key::covering;
use crate::origin::WriterId;
use crate::progress::{News, Progress};
use crate::registry::{DELIVERY_DROPPED, DET_EXTERNAL_LOOKUP, DropReason, STATE_PARTIAL};
use crate::value::Value;

/// What to do with a left item while the right side has no value.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Missing {
    Drop,
    Wait,
    None,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LookupSettings {
    /// None: the item is dropped, and that is a gap.
    #[serde(default)]
    missing: Option<Missing>,
    /// How long to wait in event time, ns.
    #[serde(default)]
    wait: Option<i64>,
    #[serde(default)]
    keyed: bool,
    /// The key as an expression, one for each input.
    #[serde(default)]
    by: Vec<Config>,
    /// If false, only the row that arrived last counts, so a replay may give other results.
    #[serde(default = "versioned_default")]
    versioned: bool,
    #[serde(default = "keys_default")]
    keys_max: usize,
    #[serde(default = "versions_default")]
    versions_max: usize,
}

fn versions_default() -> usize {
    1 << 16
}

fn versioned_default() -> bool {
    true
}

struct Lookup {
    by: Keys,
    settings: LookupSettings,
    table: Versions,
    stored: StoredVersions,
    /// Those of the table.
    gaps: StateGaps,
    waiting: Option<WaitingItems>,
    /// Numbers the versions and the waiting items.
    counter: u64,
    signal: LateSignal,
    /// During a repair: the earliest time of the versions of each key that have come or gone since it began.
    changed: Option<BTreeMap<Key, i64>>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let mut settings: LookupSettings = config(with)?;
    settings.keyed |= !settings.by.is_empty();
    if (settings.missing == Some(Missing::Wait)) != settings.wait.is_some_and(|wait| wait > 0) {
        return Err(BuildError(
            "set `wait` above 0 if `missing` is 'wait', and only then".into(),
        ));
    }
    let waiting = |wait| WaitingItems::new(wait, Keys::compile(&settings.by)?);
    Ok(Box::new(Lookup {
        by: Keys::compile(&settings.by)?,
        table: Versions::new(settings.keys_max, settings.versions_max),
        gaps: StateGaps::default(),
        waiting: settings.wait.map(waiting).transpose()?,
        stored: StoredVersions::default(),
        counter: 0,
        signal: LateSignal::default(),
        changed: None,
        settings,
    }))
}

fn is_tombstone(row: &Item) -> bool {
    match row.value.plain() {
        Value::Encoded(json, _, true) | Value::Json(json) => json[..] == *b"null",
        other => matches!(other, Value::None),
    }
}

impl Lookup {
    fn key(&self, item: &Item) -> Key {
        if self.settings.keyed {
            item.key.clone()
        } else {
            None
        }
    }

    fn emit(
        &mut self,
        left: &Item,
        right: Option<&Item>,
        taints: u64,
        has_waited: bool,
        out: &mut Out,
    ) {
        let mut item = combine(left, [Some(left), right].into_iter());
        item.mark(taints | self.gap_taints(left, right));
        if !self.settings.versioned {
            item.mark(DET_EXTERNAL_LOOKUP);
        }
        if let Some(waiting) = &mut self.waiting {
            waiting.set_origin(&mut item, has_waited, out);
        }
        out.emit(item);
    }

    /// Return the taints of a result for which the table may lack a newer version.
    fn gap_taints(&self, left: &Item, right: Option<&Item>) -> u64 {
        if self.gaps.gaps.is_empty() {
            return 0;
        }
        let writers: Vec<_> = right.iter().flat_map(|row| row.origin.writers()).collect();
        let since = right.map_or(i64::MIN, |row| row.time.saturating_add(1));
        let is_shared = right.is_none() || !self.settings.keyed;
        let wanted = self.by.key_of(0, left);
        if self.by.is_null(&wanted) {
            return 0;
        }
        let key = right
            .filter(|_| !self.settings.keyed)
            .map_or(&wanted, |row| &row.key);
        let has_gap = covering(key).any(|key| {
            let source = Source {
                key: &key,
                writers: &writers,
                is_shared,
            };
            let mut found = self.gaps.gaps.find(source);
            found.any(|(_, gap)| gap.overlaps(since, left.time))
        });
        if has_gap { STATE_PARTIAL } else { 0 }
    }

    fn left(&mut self, item: Item, out: &mut Out) {
        let wanted = match self.by.checked_key_of(0, &item) {
            Ok(key) => key.filter(|_| self.settings.keyed),
            Err(fault) => return out.fail(fault),
        };
        let mut arrival = None;
        if let Some(waiting) = &mut self.waiting {
            arrival = waiting
                .watermarks
                .arrive(0, &item.key, &item, item.time, out);
            arrival.inspect(|arrival| waiting.watermarks.advance(arrival, out));
            waiting.expire(out);
        }
        if self.by.is_null(&wanted) {
            // No row can match it, so it neither waits nor is a gap.
            return match self.settings.missing {
                Some(Missing::None) => self.emit(&item, None, 0, false, out),
                _ => out.drop(DropReason::Expired, &item),
            };
        }
        let mut taints = 0;
        for key in covering(&wanted) {
            let right = match (self.stored.at(&key, item.time))
                .or_else(|| self.table.at(&key, item.time))
            {
                Some(Version::Found(right)) => right.clone(),
                // The item would have waited for this version.
                Some(Version::Later(right)) if self.waiting.is_some() && !is_tombstone(right) => {
                    out.observe(self.signal.place, &None, item.time);
                    right.clone()
                }
                Some(Version::Gone) => return self.lose_late(&item, out),
                None if self.table.rows.has_lost(&key) => {
                    taints = DELIVERY_DROPPED | STATE_PARTIAL;
                    break;
                }
                Some(Version::Later(_)) | None => continue,
            };
            if !self.stored.is_empty() && self.table.rows.get(&key).is_none() {
                // The row has to remember this use, so that a later correction is reported.
                (self.table).insert(&key, &right, right.time, &mut self.counter, out);
            }
            self.table.record_use(&key, Some(&item.key), item.time);
            if !is_tombstone(&right) {
                return self.emit(&item, Some(&right), 0, false, out);
            }
        }
        out.observe(self.signal.place, &None, item.time);
        if let (Some(waiting), Some(arrival)) = (&mut self.waiting, arrival) {
            if waiting.len() >= ITEMS_DEFAULT {
                waiting.shed(out);
            }
            if out.batch.is_some() {
                self.table.record_miss(&wanted, &item, out);
            }
            self.counter += 1;
            return waiting.add(item, &arrival, self.counter, out);
        }
        self.table.record_miss(&wanted, &item, out);
        match self.settings.missing {
            Some(Missing::None) => self.emit(&item, None, taints, false, out),
            Some(Missing::Drop) if taints | self.gap_taints(&item, None) == 0 => {
                out.drop(DropReason::Expired, &item);
            }
            _ => self.lose(DropReason::Expired, Cause::Dropped, &item, out),
        }
    }

    fn lose(&mut self, reason: DropReason, cause: Cause, item: &Item, out: &mut Out) {
        out.drop(reason, item);
        match &mut self.waiting {
            Some(waiting) => {
                waiting
                    .watermarks
                    .lose_item(cause, &item.key, item, item.time, out);
            }
            None => out.lose(cause, item),
        }
    }

    /// Report an item whose version is gone.
    #[cold]
    fn lose_late(&mut self, item: &Item, out: &mut Out) {
        let (scope, time) = (Scope::Key(item.key.clone()), item.time);
        self.invalidate(Cause::Late, (scope, (time, time)), item, out);
        if self.signal.loses_items() {
            self.lose(DropReason::Late, Cause::Late, item, out);
        }
    }

    fn invalidate(&self, cause: Cause, (scope, times): Uses, by: &Item, out: &mut Out) {
        (self.signal).invalidate(cause, scope, times, by.origin.id.producer, out);
    }

    /// Report the results that a version would have changed.
    fn report_if_late(&self, key: &Key, item: &Item, out: &mut Out) {
        let mut all = Vec::new();
        let known = self.table.at(key, item.time);
        let is_known = matches!(known, Some(Version::Found(old)) if old.value.same(&item.value));
        if self.signal.is_on() && self.waiting.is_some() && !is_known {
            // An item that waits takes the first version, however late that is.
            all = (self.table).uses_of_first(key, item.time.saturating_sub(1), self.by.is_empty());
        }
        if self.signal.is_on() && self.table.has_lost_miss(key) {
            all.push((Scope::All, (item.time, self.table.used_until())));
        }
        let uses = self.table.late_for(key, item, self.by.is_empty());
        for uses in all.into_iter().chain(uses.clone()) {
            self.invalidate(Cause::LateVersion, uses, item, out);
        }
        if let Some(uses) = uses {
            self.lose_results(uses, item, out);
        }
    }

    /// Pass on a gap for the results that a version, or its withdrawal, would have changed, unless all are repaired.
    fn lose_results(&self, (scope, (since, until)): Uses, item: &Item, out: &mut Out) {
        if since <= until && self.signal.loses_items() && item.time <= out.arrival() {
            let writer = item.origin.id.writer();
            let mut gap = Gap::new(Cause::LateVersion, scope, since, until);
            (gap.root, gap.is_repaired) = (writer.producer, self.signal.is_on());
            out.found(writer, &gap);
            out.progress(Progress {
                origin: writer.origin(0),
                epoch: 0,
                news: News::Gap(gap),
            });
        }
    }

    /// Remove the earlier version of a revision, unless the revision takes its place in the row with a key.
    fn withdraw(&mut self, revision: &Item, replaces: Option<&Key>, out: &mut Out) {
        let own = self.by.is_empty().then(|| self.key(revision));
        self.table.remove_hidden(own.as_ref(), revision);
        let found = self.table.find(own.as_ref(), revision);
        let Some(key) = found
            .map(|it| self.key(it))
            .filter(|key| Some(key) != replaces)
        else {
            return;
        };
        self.record_change(&key, revision.time);
        let by_own_key = self.by.is_empty();
        let before = revision.time.saturating_sub(1);
        let first = self.table.uses_of_first(&key, before, by_own_key);
        let first = first.into_iter().filter(|_| self.waiting.is_some());
        let mut all: Vec<_> = first.collect();
        all.extend(self.table.remove(&key, revision.time, by_own_key));
        for uses in all {
            self.invalidate(Cause::LateVersion, uses.clone(), revision, out);
            self.lose_results(uses, revision, out);
        }
    }

    fn right(&mut self, item: &Item, out: &mut Out) {
        let key = self.key(item);
        let has_versions = self.settings.versioned && out.is_durable() && !out.is_live;
        let since = if has_versions { item.time } else { i64::MIN };
        if !self.stored.pass(item, self.settings.versions_max) && has_versions {
            self.report_if_late(&key, item, out);
        }
        self.insert(&key, item, since, out);
    }

    fn record_change(&mut self, key: &Key, time: i64) {
        if let Some(changed) = &mut self.changed {
            let since = changed.entry(key.clone()).or_insert(time);
            *since = time.min(*since);
        }
    }

    /// Add a version that applies from a time on, and emit the items that have waited for it.
    fn insert(&mut self, key: &Key, item: &Item, since: i64, out: &mut Out) {
        self.record_change(key, item.time);
        (self.table).insert(key, item, since, &mut self.counter, out);
        let waiting = self.waiting.as_mut().filter(|_| !is_tombstone(item));
        for left in waiting.map_or_default(|it| it.take(key)) {
            out.release(&left);
            self.table.record_use(key, Some(&left.key), left.time);
            self.emit(&left, Some(item), 0, true, out);
        }
    }

    fn pass_on(&mut self, out: &mut Out) {
        if let Some(waiting) = &mut self.waiting {
            waiting.expire(out);
            waiting.watermarks.pass_on(out);
            for item in waiting.missed.drain(..) {
                let wanted = self.by.key_of(0, &item).filter(|_| self.settings.keyed);
                self.table.record_miss(&wanted, &item, out);
            }
        }
    }
}

impl Operator for Lookup {
    fn traits(&self) -> Traits {
        let flow = (self.waiting.as_ref()).map_or(Flow::Pass, |_| Flow::Take);
        let table = self.by.keying().get(1).copied();
        let (by_own_key, waits) = (
            self.settings.keyed && self.by.is_empty(),
            flow == Flow::Take,
        );
        let mut bounds = Bounds::near(0, 0);
        bounds.memory = Memory::Versions { by_own_key, waits };
        if waits {
            bounds.order = Order::Any;
        }
        Traits {
            reach: if self.settings.versioned {
                Reach::Bounded(bounds)
            } else {
                Reach::Unbounded
            },
            ports: &SIDES[..2],
            keying: vec![Keying::Same, table.unwrap_or(Keying::Same)],
            broadcast: Broadcast::Further,
            updates: Updates::Final,
            expiry: Expiry::Tables,
            ..Traits::new(Keeps::Table, flow, GapEffect::Own, Values::Joined)
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.signal = lead.signal;
        if let Some(waiting) = &mut self.waiting {
            waiting.watermarks.lead(lead);
        }
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.waiting.as_ref()?.watermarks.clock.beat_of(port)
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 1).then_some(&mut self.gaps)
    }

    fn preload(&mut self, mut item: Item) {
        // The replay reports a key that fails.
        if self.settings.versioned
            && self.by.set(1, &mut item).is_ok()
            && !self.by.is_null(&item.key)
        {
            self.stored.insert(self.key(&item), item);
        }
    }

    fn correct(&mut self, mut item: Item, is_withdrawn: bool, out: &mut Out) {
        if !self.settings.versioned {
            return;
        }
        let revision = item.clone();
        let has_row =
            !is_withdrawn && self.by.set(1, &mut item).is_ok() && !self.by.is_null(&item.key);
        let key = has_row.then(|| self.key(&item));
        self.stored.remove(&revision);
        self.withdraw(&revision, key.as_ref(), out);
        if let Some(key) = key {
            if !self.stored.is_empty() {
                self.stored.insert(key.clone(), item.clone());
            }
            self.report_if_late(&key, &item, out);
            self.insert(&key, &item, item.time, out);
        }
        self.pass_on(out);
    }

    fn findings(&self) -> Result<Vec<u8>, BuildError> {
        save(&self.table.findings())
    }

    fn expect_findings(&mut self) {
        self.changed = Some(BTreeMap::new());
    }

    fn take_findings(&mut self, findings: &[u8], out: &mut Out) -> Result<bool, BuildError> {
        let changed = self.changed.take().unwrap_or_default();
        for (key, has_found, lookups) in load::<Findings>(findings)? {
            self.table.include(&key, has_found, &lookups);
            if let Some(&time) = changed.get(&key) {
                let is_first = self.table.begins_after(&key, time.saturating_sub(1));
                let waits = is_first && self.waiting.is_some();
                let times = (if waits { TIMES.0 } else { time }, lookups.until);
                let root = Tag::default();
                (self.signal).invalidate(Cause::LateVersion, lookups.scope, times, root, out);
            }
        }
        Ok(false)
    }

    fn on_table_gap(&mut self, writer: WriterId, gap: &Gap, out: &mut Out) {
        if matches!(gap.cause, Cause::BeforeStart | Cause::Rebuild) {
            return;
        }
        let mut own = self.gaps.gaps.of(writer..=writer).map(|(_, known)| known);
        let known = own.find(|it| it.id == gap.id).map(|known| Gap {
            scope: gap.scope.clone(),
            ..known.clone()
        });
        let Some(&(since, _)) = gap.changes(known.as_ref()).first() else {
            return;
        };
        let is_source = |own| writer.range().contains(&own) || may_have_keys_of(gap, writer, own);
        let (is_keyed, by_own_key) = (self.settings.keyed, self.by.is_empty());
        let uses = match &gap.scope {
            Scope::Writer if is_keyed => {
                let is_own = |row: &Item| row.origin.writers().any(is_source);
                self.table.uses_where(is_own, by_own_key)
            }
            Scope::Device(_) if is_keyed && by_own_key => {
                vec![(gap.scope.clone(), self.table.used_until())]
            }
            _ => vec![(Scope::All, self.table.used_until())],
        };
        // It taints the results up to the next version of their key.
        for (scope, until) in uses {
            (self.signal).invalidate(gap.cause, scope, (since, until), gap.root, out);
        }
    }

    fn holds_after(&self) -> i64 {
        (self.waiting.as_ref()).map_or(i64::MAX, |it| it.watermarks.held_at(0))
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        if let (Some(waiting), 0) = (&mut self.waiting, port) {
            waiting.watermarks.take_progress(0, progress, out);
            self.pass_on(out);
        }
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if port == 0 {
            self.left(item, out);
        } else if let Err(fault) = self.by.set(port, &mut item) {
            return out.fail(fault);
        } else if !self.by.is_null(&item.key) && out.batch.is_none() {
            // A batch run has got all versions with `preload`.
            self.right(&item, out);
        }
        self.pass_on(out);
    }

    fn on_chunk(&mut self, port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        let rows = &self.table.rows;
        let is_plain = port == 0
            && self.by.is_empty()
            && rows.is_keyless()
            && self.waiting.is_none()
            && self.stored.is_empty()
            && self.gaps.gaps.is_empty();
        let applies =
            |since| since == i64::MIN || (0..chunk.len()).all(|row| chunk.times.get(row) >= since);
        let known = rows
            .get(&None)
            .filter(|known| is_plain && applies(known.state.since));
        let Some(right) = known.map(|known| &known.state.item) else {
            return Ran::Alone(chunk.len(), chunk);
        };
        if is_tombstone(right) || !chunk.also(right) {
            return Ran::Alone(chunk.len(), chunk);
        }
        if !self.settings.versioned {
            chunk.mark(DET_EXTERNAL_LOOKUP);
        }
        let left = std::mem::replace(&mut chunk.values, Column::Same(Value::None));
        chunk.values = Column::Zip(vec![left, Column::Same(right.value.clone())]);
        let last = (0..chunk.len()).map(|row| chunk.times.get(row));
        if known.is_some_and(|known| known.state.since != i64::MIN) {
            self.table
                .record_use(&None, None, last.max().unwrap_or(i64::MIN));
        }
        Ran::Done(chunk)
    }

    fn on_end(&mut self, _now: i64, out: &mut Out) {
        if let Some(waiting) = &mut self.waiting {
            waiting.end(out);
        }
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let waiting = self
            .waiting
            .as_mut()
            .filter(|it| it.len() >= self.table.len());
        let has_shed = waiting.is_some_and(|it| it.watermarks.shed(it.len(), out) || it.shed(out));
        self.pass_on(out);
        has_shed || self.table.shed()
    }

    fn rows(&self) -> usize {
        self.table.len()
            + self
                .waiting
                .as_ref()
                .map_or(0, |it| it.len() + it.watermarks.rows())
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        let waiting = self.waiting.as_ref();
        waiting.map_or_default(|it| it.watermarks.waiting_for(now))
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        self.table.rows.remove(key);
    }

    fn keys_of(&self, port: usize, item: &Item) -> Vec<Key> {
        vec![self.by.key_of(port, item).filter(|_| self.settings.keyed)]
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let mut gauges = self.table.rows.gauges().to_vec();
        gauges.push(("versions", self.table.len() as u64));
        gauges.push((
            "waiting",
            self.waiting.as_ref().map_or(0, WaitingItems::len) as u64,
        ));
        gauges
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let mut tables = self.table.tables();
        tables.push(&mut self.gaps.gaps);
        tables.extend(self.waiting.iter_mut().flat_map(WaitingItems::tables));
        tables
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(
            self.counter,
            self.waiting.as_ref().map(|it| &it.watermarks.state),
        ))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (counter, watermarks): (u64, Option<watermark::State>) = load(state)?;
        self.counter = counter;
        if let Some((waiting, state)) = self.waiting.as_mut().zip(watermarks) {
            waiting.watermarks.load(state);
            waiting.index();
        }
        Ok(())
    }
}

//! Applies the `GapEffect` of a stage with durable inputs: records their gaps, and taints the results that depend on them.
//!
//! Invariants
//! - An input has at most `GAPS_MAX` gaps. Beyond that, those of the route with the most are merged, which never makes them
//!   smaller. Gaps of different routes are merged only if each has one.
//! - If a gap may be the reason why an item has no result, the later stages get a gap for that result.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::gaps::may_have_keys_of;
use super::traits::{GapEffect, Traits};
use super::watermark::SECOND;
use super::{BuildError, Item, Operator, Out, Record, load, save};
use crate::gap::{AT_NEXT_EVENT, Cause, Gap, Scope, TIMES};
use crate::key::{self, FullKey};
use crate::origin::{OriginId, SHARED, WriterId};
use crate::progress::{News, Progress};
use crate::registry::STATE_PARTIAL;

const GAPS_MAX: usize = 64;
/// If all results of a stage are tainted, it passes on one gap for so much event time instead of one for each item, ns.
const SPAN: i64 = 60 * SECOND;
const ALL_RESULTS: GapEffect = GapEffect::Lasting { is_keyed: false };

#[derive(Clone, Serialize, Deserialize)]
struct Row {
    port: usize,
    writer: WriterId,
    gap: Gap,
}

impl Row {
    /// Whether the missing events may apply to a key. `known` is an item of the same input for that key.
    fn has_key(&self, key: &FullKey, known: Option<&Record>) -> bool {
        let is_writer = |id: OriginId| {
            id.is_local()
                || self.writer.range().contains(&id.writer())
                || may_have_keys_of(&self.gap, self.writer, id.writer())
        };
        match &self.gap.scope {
            Scope::All => true,
            Scope::Key(own) => key::covering(key).any(|wider| wider == *own),
            Scope::Device(_) => self.gap.scope.has(key),
            Scope::Writer => {
                known.is_none_or(|it| it.origin.has(SHARED) || it.origin.ids().any(is_writer))
            }
        }
    }
}

/// See the module.
pub(crate) struct InputGaps {
    /// By port.
    effects: Vec<GapEffect>,
    /// Whether the stage is the inbox of an actor.
    is_inbox: bool,
    has_sides: bool,
    rows: Vec<Row>,
    at_savepoint: Vec<Row>,
}

impl InputGaps {
    pub(crate) fn new(traits: &Traits, is_inbox: bool) -> Self {
        let ports = 0..traits.ports.len();
        Self {
            effects: ports.map(|port| traits.gaps_of(port)).collect(),
            has_sides: !traits.sides.is_empty(),
            is_inbox,
            rows: Vec::new(),
            at_savepoint: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Whether it records the gaps of a port.
    pub(crate) fn takes(&self, port: usize) -> bool {
        let effect = self.effects.get(port);
        effect.is_some_and(|it| self.is_inbox || !matches!(it, GapEffect::Nothing | GapEffect::Own))
    }

    /// Add, replace or remove a gap, and give it the keys of the results that may be missing.
    pub(crate) fn set(&mut self, port: usize, writer: WriterId, gap: &mut Gap) {
        // A state begins with its consumer, so it lacks nothing from before that.
        if !self.takes(port) || gap.cause == Cause::BeforeStart {
            return;
        }
        if let (GapEffect::UntilReplaced { is_keyed: true }, Scope::Key(full)) =
            (self.effects[port], &gap.scope)
            && let (device, None) = key::split(full.as_deref())
        {
            // A value without a key applies to all keys.
            gap.scope = device.map_or(Scope::All, |device| Scope::Device(device.into()));
        }
        (self.rows).retain(|row| (row.port, row.writer, row.gap.id) != (port, writer, gap.id));
        if gap.is_filled {
            return;
        }
        let gap = gap.clone();
        self.rows.push(Row { port, writer, gap });
        if self.rows.iter().filter(|row| row.port == port).count() > GAPS_MAX {
            self.merge(port);
        }
    }

    /// Merge the newest gap of the route that has the most with the one that is most like it.
    #[cold]
    fn merge(&mut self, port: usize) {
        let mut routes = BTreeMap::new();
        for (place, row) in (self.rows.iter().enumerate()).filter(|(_, row)| row.port == port) {
            let (count, newest) = routes.entry(row.writer.route).or_insert((0, 0));
            (*count, *newest) = (*count + 1, place);
        }
        let Some((_, newest)) = routes.into_values().max() else {
            return;
        };
        let Row { writer, gap, .. } = self.rows.remove(newest);
        let distance = |row: &&mut Row| {
            (
                row.writer.route != writer.route,
                row.gap.is_open() != gap.is_open(),
                row.writer != writer,
                row.gap.scope != gap.scope,
            )
        };
        let own = self.rows.iter_mut().filter(|row| row.port == port);
        let Some(nearest) = own.min_by_key(distance) else {
            return;
        };
        let covers = |owner: &WriterId| owner.range().contains(&nearest.writer);
        let common = writer.covering().into_iter().find(covers);
        // The retirement of the writer whose gap lasts longer must end the merged one.
        let later = (gap.until > nearest.gap.until).then_some(writer);
        nearest.writer = common.or(later).unwrap_or(nearest.writer);
        nearest.gap.include(&gap);
        if common.is_none() && nearest.gap.scope == Scope::Writer {
            nearest.gap.scope = Scope::All;
        }
    }

    /// See `News::gaps_end`.
    pub(crate) fn end_at(&mut self, all: WriterId, last: i64) {
        for row in &mut self.rows {
            if all.range().contains(&row.writer) {
                row.gap.end_at(last);
            }
        }
    }

    /// Remove the gaps that end at or before a time.
    pub(crate) fn accept(&mut self, until: i64) {
        self.rows.retain(|row| row.gap.until > until);
    }

    /// Whether a result depends on a gap, not counting the state of an actor.
    fn affects(&self, row: &Row, operator: &dyn Operator, result: &Record) -> bool {
        let (is_keyed, known) = match self.effects[row.port] {
            GapEffect::Nothing | GapEffect::Own => return false,
            GapEffect::Lasting { is_keyed } => {
                return !is_keyed || row.has_key(&result.key, (row.port == 0).then_some(result));
            }
            GapEffect::Held => (true, Some(result)),
            GapEffect::UntilReplaced { is_keyed } => (
                is_keyed,
                operator.newest(row.port, &result.key).map(|item| &**item),
            ),
        };
        known.is_none_or(|it| it.time <= row.gap.until)
            && (!is_keyed || row.has_key(&result.key, known))
    }

    /// Taint the results that the operator has just emitted.
    #[cold]
    pub(crate) fn taint(&self, operator: &dyn Operator, out: &mut Out) {
        for (_, result) in &mut out.items {
            if self
                .rows
                .iter()
                .any(|row| self.affects(row, operator, result))
            {
                result.mark(STATE_PARTIAL);
            }
        }
    }

    /// Let the operator process an item.
    #[cold]
    pub(crate) fn on_item(
        &mut self,
        operator: &mut dyn Operator,
        port: usize,
        mut item: Item,
        out: &mut Out,
    ) {
        for row in &mut self.rows {
            if (row.port, row.gap.until) == (port, AT_NEXT_EVENT)
                && row.has_key(&item.key, Some(&item))
            {
                row.gap.until = item.time.saturating_sub(1).min(TIMES.1);
            }
        }
        let remembers = operator.inbox().is_some_and(|inbox| inbox.remembers);
        let for_all =
            (self.rows.iter()).find(|row| remembers || self.effects[row.port] == ALL_RESULTS);
        let is_affected = self.rows.iter().any(|row| {
            let applies = match self.effects[row.port] {
                GapEffect::Held => false,
                GapEffect::UntilReplaced { .. } => row.port != port,
                _ => true,
            };
            applies && self.affects(row, operator, &item)
        });
        if is_affected && self.is_inbox {
            // Its tick may run later.
            item.mark(STATE_PARTIAL);
        }
        let missing = for_all.map(|row| {
            let since = item.time.saturating_sub(item.time.rem_euclid(SPAN));
            let until = since.saturating_add(SPAN - 1).min(TIMES.1);
            Progress {
                origin: row.writer.origin(0),
                epoch: 0,
                news: News::Gap(Gap::new(
                    Cause::Tainted,
                    Scope::All,
                    since.max(TIMES.0),
                    until,
                )),
            }
        });
        let missing = missing.or_else(|| is_affected.then(|| item.missing_result()));
        operator.on_item(port, item, out);
        self.taint(operator, out);
        if let Some(gap) = missing.filter(|_| out.items.is_empty() || self.has_sides) {
            out.progress(gap);
        }
    }

    /// Return its part of a layer, unless it has no gaps.
    pub(crate) fn save(&self) -> Result<Option<Vec<u8>>, BuildError> {
        (!self.is_empty()).then(|| save(&self.rows)).transpose()
    }

    /// Restore what `save` has returned. The actor that has saved it may have had more inputs.
    pub(crate) fn load(&mut self, part: Option<&[u8]>) -> Result<(), BuildError> {
        self.rows = part.map(load).transpose()?.unwrap_or_default();
        self.rows.retain(|row| row.port < self.effects.len());
        Ok(())
    }

    pub(crate) fn savepoint(&mut self) {
        self.at_savepoint.clone_from(&self.rows);
    }

    pub(crate) fn roll_back(&mut self) {
        self.rows.clone_from(&self.at_savepoint);
    }
}

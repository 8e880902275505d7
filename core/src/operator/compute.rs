//! `map`, `filter`, `key` and `rolling`: expressions and aggregates for each item.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::fold::{Aggregate, Fold, Missing};
use super::keyed::{Keyed, keys_default};
use super::running::{Copying, same_kind};
use super::trail::Trail;
use super::traits::{Drops, Expiry, Flow, GapEffect, Keeps, Keying, Traits, Updates, Use, Values};
use super::{BuildError, Chunk, Column, Item, Operator, Out, Ran, StateGaps, Table, config};
use crate::expr::{Expr, Fault};
use crate::key::FullKey;
use crate::value::Value;

/// Maximum size of a rolling window.
const SIZE_MAX: usize = 16_777_216;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfExpr {
    expr: Config,
}

fn compile(with: &Config) -> Result<Expr, BuildError> {
    Expr::compile(&config::<OfExpr>(with)?.expr)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Map {
    expr: Expr,
    #[serde(default)]
    missing: Missing,
}

struct Filter(Expr);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    expr: Expr,
    /// Whether an item keeps its device.
    #[serde(default)]
    per_device: bool,
}

pub(super) fn map(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    Ok(Box::new(config::<Map>(with)?))
}

pub(super) fn filter(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    Ok(Box::new(Filter(compile(with)?)))
}

/// The settings of a `key` that waits only for the writers of each key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OwnKey {
    expr: Option<Expr>,
    #[serde(rename = "waits_for")]
    _waits_for: String,
}

pub(super) fn key(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    if with["waits_for"] == "writers" {
        return Ok(super::key_writers::build(config::<OwnKey>(with)?.expr));
    }
    Ok(Box::new(config::<Key>(with)?))
}

impl Map {
    #[inline]
    fn value(&self, item: &Item) -> Result<Value, Fault> {
        match self.expr.value(item) {
            Ok(Value::None) if self.missing == Missing::Nan => Ok(Value::Float(f64::NAN)),
            result => result,
        }
    }
}

impl Operator for Map {
    fn traits(&self) -> Traits {
        Traits {
            is_plain: true,
            ..Traits::stateless(Values::Other)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        match self.value(&item) {
            Ok(value) => {
                item.value = value;
                out.emit(item);
            }
            Err(fault) => out.fail(fault),
        }
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        if let Some(column) = self.expr.column(&chunk) {
            chunk.values = column;
            return Ran::Done(chunk);
        }
        let mut values = Vec::with_capacity(chunk.len());
        let picks = each(&chunk, |item| {
            values.push(self.value(item)?);
            Ok(true)
        });
        let Some(picks) = picks else {
            return Ran::Alone(chunk.len(), chunk);
        };
        chunk.values = Column::Same(Value::None);
        chunk.keep(picks);
        chunk.values = Column::of(values);
        Ran::Done(chunk)
    }
}

impl Operator for Filter {
    fn traits(&self) -> Traits {
        Traits {
            drops: Drops::ByValue,
            updates: Updates::Final,
            reads: Some((Use::Condition, Some("expr"))),
            is_plain: true,
            ..Traits::stateless(Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        match self.0.holds(&item) {
            Ok(true) => out.emit(item),
            Ok(false) => {}
            Err(fault) => out.fail(fault),
        }
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        let picks = self.0.picks(&chunk);
        let picks = picks.or_else(|| each(&chunk, |item| self.0.holds(item)));
        let Some(picks) = picks else {
            return Ran::Alone(chunk.len(), chunk);
        };
        chunk.keep(picks);
        Ran::Done(chunk)
    }
}

/// Return the rows of a chunk for which `holds` returns true. None if any row has a fault. One item object is
/// reused for all rows.
fn each(chunk: &Chunk, mut holds: impl FnMut(&Item) -> Result<bool, Fault>) -> Option<Vec<u32>> {
    let mut picks = Vec::with_capacity(chunk.len());
    let mut item = chunk.item_with(0, Value::None);
    for row in 0..chunk.len() {
        item.value = chunk.values.get(row);
        item.time = chunk.times.get(row);
        item.key = chunk.keys.as_ref().map(|keys| keys[row].clone());
        match holds(&item) {
            Ok(true) => picks.push(row as u32),
            Ok(false) => {}
            Err(_) => return None,
        }
    }
    Some(picks)
}

/// Return the full key of an item whose key is the value of an expression.
fn full_key(by: &Expr, item: &Item, per_device: bool) -> Result<FullKey, Fault> {
    match by {
        Expr::FullKey => Ok(item.key.clone()),
        _ => item.regrouped(&by.nullable(item)?, per_device),
    }
}

/// Give an item the key of an expression.
pub(super) fn set_key(by: &Expr, item: &mut Item, per_device: bool) -> Result<(), Fault> {
    item.key = full_key(by, item, per_device)?;
    let keeps_origin = match by {
        Expr::Device => item.key.is_some(),
        _ => matches!(by, Expr::FullKey),
    };
    if !keeps_origin {
        let record = &mut **item;
        record.origin.share(record.key.as_deref(), per_device);
    }
    Ok(())
}

impl Operator for Key {
    fn traits(&self) -> Traits {
        let keying = if self.per_device {
            Keying::PerDevice
        } else {
            Keying::by(&self.expr)
        };
        Traits {
            keying: vec![keying],
            regroups: true,
            reads: Some((Use::Key, Some("expr"))),
            ..Traits::stateless(Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        match set_key(&self.expr, &mut item, self.per_device) {
            Ok(()) => out.emit(item),
            Err(fault) => out.fail(fault),
        }
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        if self.per_device || matches!(self.expr, Expr::Device | Expr::FullKey) {
            return Ran::Alone(chunk.len(), chunk);
        }
        chunk.common.origin.share(None, false);
        let mut keys = Vec::with_capacity(chunk.len());
        let picks = each(&chunk, |item| {
            keys.push(full_key(&self.expr, item, false)?.ok_or("a column of keys has no null")?);
            Ok(true)
        });
        let Some(picks) = picks else {
            return Ran::Alone(chunk.len(), chunk);
        };
        chunk.keep(picks);
        chunk.keys = Some(keys);
        Ran::Done(chunk)
    }
}

/// Partition keys as expressions, one for each input of a join.
#[derive(Default)]
pub(super) struct Keys(Vec<Expr>);

impl Keys {
    pub(super) fn compile(forms: &[Config]) -> Result<Self, BuildError> {
        forms
            .iter()
            .map(Expr::compile)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Return `Traits::keying`.
    pub(super) fn keying(&self) -> Vec<Keying> {
        self.0.iter().map(Keying::by).collect()
    }

    /// Whether the items keep their own keys.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Return the key that `set` gives an item. None if its expression fails.
    pub(super) fn key_of(&self, port: usize, item: &Item) -> FullKey {
        self.checked_key_of(port, item).ok().flatten()
    }

    /// Like `key_of`, but it fails where `set` does.
    pub(super) fn checked_key_of(&self, port: usize, item: &Item) -> Result<FullKey, Fault> {
        let by = self.0.get(port);
        by.map_or_else(|| Ok(item.key.clone()), |by| full_key(by, item, false))
    }

    /// Whether a key that it has given is null, which matches nothing in a join.
    #[inline]
    pub(super) fn is_null(&self, key: &FullKey) -> bool {
        key.is_none() && !self.are_own()
    }

    /// Whether each expression is the key or the full key of its item. The absence of a key is then one key.
    pub(super) fn are_own(&self) -> bool {
        (self.0.iter()).all(|by| matches!(by, Expr::Key | Expr::FullKey))
    }

    /// Whether all items of an input that have the same full key get the same key.
    pub(super) fn keeps_keys_together(&self, port: usize) -> bool {
        matches!(
            self.0.get(port),
            None | Some(Expr::Key | Expr::Device | Expr::FullKey)
        )
    }

    /// Set the key of an item from this input.
    pub(super) fn set(&self, port: usize, item: &mut Item) -> Result<(), Fault> {
        (self.0.get(port)).map_or(Ok(()), |by| set_key(by, item, false))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RollingSettings {
    aggregate: Config,
    /// Number of items. None: all items since the start.
    #[serde(default)]
    size: Option<usize>,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    fold: Fold,
    trail: Trail,
    /// Taints of all items, if none ever leaves the window.
    taints: u64,
}

struct Rolling {
    aggregate: Aggregate,
    size: Option<usize>,
    keys: Keyed<State>,
    gaps: StateGaps,
}

pub(super) fn rolling(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let RollingSettings {
        aggregate,
        size,
        keys_max,
    } = config(with)?;
    if size.is_some_and(|size| size == 0 || size > SIZE_MAX) {
        return Err(BuildError(format!("size must be between 1 and {SIZE_MAX}")));
    }
    let aggregate = Aggregate::compile(&aggregate)?;
    if size.is_none() && aggregate.keeps_all() {
        return Err(BuildError(
            "a quantile over all values would need to store them all: set a size".into(),
        ));
    }
    Ok(Box::new(Rolling {
        aggregate,
        size,
        keys: Keyed::new(keys_max),
        gaps: StateGaps::default(),
    }))
}

impl Operator for Rolling {
    fn traits(&self) -> Traits {
        Traits {
            drops: Drops::Never,
            expiry: Expiry::Keys,
            ..Traits::new(Keeps::All, Flow::Pass, GapEffect::Own, Values::Aggregated)
        }
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0).then_some(&mut self.gaps)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let input = match self.aggregate.input(&item) {
            Ok(input) => input,
            Err(fault) => return out.fail(fault),
        };
        self.gaps.check(&mut item);
        self.keys.charge(&item.key, &item, out);
        let entry = self.keys.touch(&item.key);
        let state = &mut entry.state;
        let most = self.size.unwrap_or(usize::MAX);
        state.fold.push_input(&self.aggregate, input, most);
        if let Some(size) = self.size {
            state.trail.push(&item);
            if state.trail.len() > size {
                state.trail.pop();
            }
            state.trail.stamp(&mut item);
        } else {
            // All items are causes, but only the last is named as a parent. The taints of all are kept.
            state.taints |= item.taints;
            item.mark(state.taints);
        }
        match state.fold.result(&self.aggregate) {
            Ok(value) => item.value = value,
            Err(fault) => return out.fail(fault),
        }
        item.mark(std::mem::take(&mut entry.mark));
        out.emit(item);
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        let Some(numbers) = self
            .aggregate
            .numbers(&chunk)
            .filter(|_| chunk.keys.is_none() && self.gaps.gaps.is_empty())
        else {
            return Ran::Alone(chunk.len(), chunk);
        };
        let entry = self.keys.touch(&None);
        if !entry.state.fold.is_numeric() {
            return Ran::Alone(chunk.len(), chunk);
        }
        if entry.mark != 0 {
            return Ran::Alone(1, chunk);
        }
        let State {
            fold,
            trail,
            taints,
        } = &mut entry.state;
        if let Some(size) = self.size {
            let alone = trail.alone(&chunk, size);
            if alone > 0 {
                return Ran::Alone(alone, chunk);
            }
            trail.slide_over(&mut chunk, size);
        } else {
            *taints |= chunk.common.taints;
            chunk.mark(*taints);
        }
        let most = self.size.unwrap_or(usize::MAX);
        let (results, faults) = fold.push_all(&self.aggregate, &numbers, most);
        if !faults.is_empty() {
            for (row, fault) in &faults {
                out.fail_row(chunk.row(*row as usize), fault);
            }
            let failed = |row: &u32| faults.binary_search_by_key(row, |fault| fault.0).is_ok();
            chunk.values = Column::Same(Value::None);
            chunk.keep((0..chunk.len() as u32).filter(|row| !failed(row)).collect());
        }
        chunk.values = results;
        Ran::Done(chunk)
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from)
            && let Some(state) = self.keys.copy_key(&from.keys, copying.key)
        {
            state.fold.reroute(copying.routes);
        }
    }

    fn forget(&mut self, key: &FullKey, _out: &mut Out) {
        self.keys.remove(key);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.keys.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.keys)
    }
}

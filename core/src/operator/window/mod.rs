//! Windows: `window_count` over the last items, `window_time` over event time, `window_session` over periods of
//! activity.

mod block;
mod count;
mod frame;
mod panes;
mod session;
mod time;

pub(super) use count::build as count;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use self::frame::{Calendar, Frame};
use self::panes::{Pane, Void, Windowed};
use super::keyed::{Key, keys_default};
use super::watermark::{Clock, TimeSettings};
use super::{Aggregate, BuildError, Item, Operator, Out, Trail, config};
use crate::expr::Fault;
use crate::value::Value;

/// Default for the maximum number of items that a windowed operator holds.
pub(crate) const ITEMS_DEFAULT: usize = 1 << 20;

fn items_default() -> usize {
    ITEMS_DEFAULT
}

/// What a window computes from its items.
pub(crate) enum Content {
    /// A list of the values.
    Values,
    /// A number.
    Aggregate(Aggregate),
}

impl Content {
    pub(crate) fn compile(aggregate: Option<&Config>) -> Result<Self, BuildError> {
        aggregate.map_or(Ok(Self::Values), |form| {
            Aggregate::compile(form).map(Self::Aggregate)
        })
    }

    /// Return what the window stores of an item: its value, or the number that the aggregate uses.
    pub(crate) fn keep(&self, item: &Item) -> Result<Value, Fault> {
        match self {
            Self::Values => Ok(item.value.clone()),
            Self::Aggregate(aggregate) => aggregate.number(item).map(Value::from),
        }
    }

    /// Compute the result over the stored values.
    pub(crate) fn result<'a>(&self, kept: impl Iterator<Item = &'a Value>) -> Result<Value, Fault> {
        match self {
            Self::Values => Ok(Value::List(kept.cloned().collect())),
            Self::Aggregate(aggregate) => aggregate.over(kept.filter_map(Value::numeric)),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TimeWindow {
    /// The width of windows, ns. None for calendar windows.
    #[serde(default)]
    width: Option<i64>,
    /// The distance between the ends of windows. None: the width, so that each item is in one window.
    #[serde(default)]
    slide: Option<i64>,
    /// The length of calendar windows, such as `1d`.
    #[serde(default)]
    every: Option<String>,
    /// The time zone of calendar windows.
    #[serde(default = "utc")]
    zone: String,
    #[serde(default)]
    aggregate: Option<Config>,
    clock: TimeSettings,
    #[serde(default = "items_default")]
    items_max: usize,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

fn utc() -> String {
    "UTC".into()
}

/// Create windows with fixed starts and ends.
pub(super) fn time(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let given: TimeWindow = config(with)?;
    let frame = match (given.width, &given.every) {
        (Some(ns), None) => Frame::even(ns, given.slide)?,
        (None, Some(every)) if given.slide.is_none() => {
            Frame::Calendar(Calendar::compile(every, &given.zone)?)
        }
        _ => {
            return Err(BuildError(
                "a window needs either width, with or without slide, or every".into(),
            ));
        }
    };
    Ok(Box::new(Windowed::<time::Windows>::new(
        frame,
        Content::compile(given.aggregate.as_ref())?,
        Clock::compile(&given.clock)?.spanning(given.width.unwrap_or(i64::MAX)),
        given.items_max,
        given.keys_max,
    )))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SessionWindow {
    gap: i64,
    #[serde(default)]
    aggregate: Option<Config>,
    clock: TimeSettings,
    #[serde(default = "items_default")]
    items_max: usize,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

/// Create windows of items that follow each other.
pub(super) fn session(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let given: SessionWindow = config(with)?;
    if given.gap <= 0 {
        return Err(BuildError("gap must be above 0".into()));
    }
    Ok(Box::new(Windowed::<session::Sessions>::new(
        given.gap,
        Content::compile(given.aggregate.as_ref())?,
        Clock::compile(&given.clock)?.spanning(given.gap),
        given.items_max,
        given.keys_max,
    )))
}

/// An item in a window.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Kept {
    time: i64,
    /// The number of arrival. It separates items with the same time.
    order: u64,
    /// The item, with the value that the window stores.
    item: Item,
}

/// The context of a result.
struct Firing {
    /// Taints for items that were lost.
    mark: u64,
    /// The time of the steady clock, ns.
    now: i64,
}

/// Emit the result of a window. Its time is the window's end, its logical time the revision, and its parents are the
/// items.
fn emit(content: &Content, key: &Key, firing: &Firing, pane: &Pane<'_>, out: &mut Out) {
    let whole = match content {
        Content::Aggregate(aggregate) if pane.kept.is_empty() => {
            block::result(aggregate, &pane.rows)
        }
        _ => None,
    };
    let mut item = match whole.or_else(|| one_by_one(content, pane)) {
        Some(Ok(item)) => item,
        Some(Err(fault)) => return out.fail(fault),
        None => return,
    };
    item.key.clone_from(key);
    item.time = pane.end;
    item.logical = pane.revision;
    item.ingest = firing.now;
    item.mark(firing.mark);
    out.emit(item);
}

fn one_by_one(content: &Content, pane: &Pane<'_>) -> Option<Result<Item, Fault>> {
    let rows: Vec<Kept> = pane.rows.iter().flat_map(|rows| rows.kept()).collect();
    let mut all: Vec<&Kept> = pane.kept.iter().copied().chain(&rows).collect();
    if !rows.is_empty() {
        all.sort_by_key(|kept| (kept.time, kept.order));
    }
    let mut trail = Trail::default();
    for kept in &all {
        trail.push(&kept.item);
    }
    let mut item = all.last()?.item.clone();
    trail.stamp(&mut item);
    let value = content.result(all.iter().map(|kept| &kept.item.value));
    Some(value.map(|value| item.with(value)))
}

/// Retract a result. The next revision has the result of an empty window.
fn take_back(content: &Content, void: Void, out: &mut Out) {
    let mut item = void.cause.made();
    match content.result(std::iter::empty()) {
        Ok(value) => item.value = value,
        Err(fault) => return out.fail(fault),
    }
    item.time = void.end;
    item.logical = void.revision;
    out.emit(item);
}

//! Windows: `window_count` over the last items, `window_time` over event time, `window_session` over periods of
//! activity.

mod content;
mod count;
mod counter;
mod frame;
mod meter;
mod packed;
mod panes;
mod rare;
mod session;
mod slice;
mod summary;
mod time;
mod top;

pub(super) use count::build as count;

use serde::Deserialize;
use serde_json::Value as Config;

use self::content::Content;
use self::frame::Calendar;
pub(super) use self::frame::Frame;
use self::panes::{Limits, Memory, Windowed};
use super::keyed::keys_default;
use super::watermark::{Beat, Clock, TimeSettings};
use super::{BuildError, Operator, config};

/// Default for the maximum number of items that a windowed operator holds one by one.
pub(crate) const ITEMS_DEFAULT: usize = 1 << 20;

/// For so many windows without items, a key is known by default, and at most.
const EMPTY_DEFAULT: i64 = 10_000;
const EMPTY_MAX: i64 = 100_000;

fn items_default() -> usize {
    ITEMS_DEFAULT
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
    /// The local time at which their days begin, such as `06:00`.
    #[serde(default)]
    origin: Option<String>,
    /// Whether the windows of a known key have results without items.
    #[serde(default)]
    empty: bool,
    /// After how long a change of an open window is published as a provisional result, ns.
    #[serde(default)]
    update_every: Option<i64>,
    /// For how long a key is known after its last window with items, ns.
    #[serde(default)]
    expire: Option<i64>,
    /// Whether a result is `[start, end, key, value, device]`.
    #[serde(default)]
    bounds: bool,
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
        (None, Some(every)) if given.slide.is_none() => Frame::Calendar(Calendar::compile(
            every,
            &given.zone,
            given.origin.as_deref(),
        )?),
        _ => {
            return Err(BuildError(
                "a window needs either width, with or without slide, or every".into(),
            ));
        }
    };
    let mut clock = Clock::compile(&given.clock)?;
    (clock.beat, clock.is_exact) = (frame.beat(), true);
    // Between the ends of its windows, it has no results.
    clock.passes = Some(frame.beat().delayed(1));
    let content = Content::compile(given.aggregate.as_ref())?;
    if content.has_meters() && !frame.is_gapless() {
        return Err(BuildError(
            "increase and time_weighted_mean need windows without gaps: use a slide of at most the width".into(),
        ));
    }
    let span = |windows: i64| frame.step().saturating_mul(windows);
    let expire = (given.expire).or(given.empty.then(|| span(EMPTY_DEFAULT)));
    if given.empty && expire > Some(span(EMPTY_MAX)) {
        return Err(BuildError(format!(
            "expire can be at most {EMPTY_MAX} empty windows long"
        )));
    }
    let windows = Windowed::new(
        frame,
        content,
        given.bounds,
        clock,
        Limits {
            items: given.items_max,
            keys: given.keys_max,
        },
        Memory {
            has_empty: given.empty,
            expire,
            is_default: given.empty && given.expire.is_none(),
        },
    );
    Ok(Box::new(windows.updating_every(given.update_every)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SessionWindow {
    gap: i64,
    /// See `TimeWindow::expire`.
    #[serde(default)]
    expire: Option<i64>,
    #[serde(default)]
    bounds: bool,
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
    let mut clock = Clock::compile(&given.clock)?;
    clock.beat = Beat::within(given.gap).delayed(-1);
    Ok(Box::new(Windowed::new(
        session::Sessions(given.gap),
        Content::compile(given.aggregate.as_ref())?,
        given.bounds,
        clock,
        Limits {
            items: given.items_max,
            keys: given.keys_max,
        },
        Memory {
            has_empty: false,
            expire: given.expire,
            is_default: false,
        },
    )))
}

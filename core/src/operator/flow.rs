//! What each kind of stage does to origins, to their progress, and to provisional results.

use serde_json::Value as Config;

use super::{Out, Record};
use crate::gap::{Cause, Gap, Scope};
use crate::hash::digest;
use crate::key;
use crate::origin::{AHEAD, BOUNDED, NONE, Origin, OriginId, WriterId};
use crate::outage::Outage;
use crate::progress::News;

/// Stages that pass an item on at once or never, and leave its time as it is.
const PROMPT: &[&str] = &[
    "carry",
    "dedupe",
    "distinct",
    "filter",
    "final_result",
    "hysteresis",
    "key",
    "key_results",
    "map",
    "mark",
    "partition",
    "repair",
    "rolling",
    "start_with",
    "take",
    "union",
    "with_key",
];

/// Stages that have watermarks.
const TIMED: &[&str] = &[
    "announcer",
    "coalesce",
    "debounce",
    "first_result",
    "hysteresis_delay",
    "interval_join",
    "left_join",
    "lookup_join",
    "sort",
    "throttle",
    "window_session",
    "window_time",
    "with_time",
];

/// Stages that hold items until a clock, a signal or an actor releases them.
const DELAYING: &[&str] = &[
    "await_ack",
    "capacitor",
    "connection",
    "inbox",
    "next_epoch",
    "resequence",
    "resistor",
    "sample",
    "scatter",
    "shadow",
    "template",
    "tick",
    "watchdog",
    "window_count",
];

/// How the progress of origins passes a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// That of the first input passes, because its items do at once.
    Pass,
    /// The stage has watermarks, and passes its own progress on.
    Take,
    /// It would overtake the items, so their own times count instead.
    Delay,
    /// The same, because the stage gives them other times.
    Retime,
    /// Like `Delay`, for results of several inputs, of which some may change rarely. Each device is one origin.
    Merge,
    /// A join of latest values. That of all durable inputs passes. Without those, it is like `Merge`.
    Combine,
    /// A template without a state. It passes to all outputs, unless results still wait.
    Fork,
}

impl Flow {
    /// Return the flow of a stage with so many inputs. None if its kind has not declared one.
    pub(crate) fn of(kind: &str, with: &Config, ports: usize, takes_events: bool) -> Option<Self> {
        let has = |way: &str| functions(with).any(|name| name.starts_with(way));
        Some(match kind {
            "foreign" if has("time ") => Self::Retime,
            "silent_for" => Self::Retime,
            "foreign" => Self::Pass,
            "lookup_join" if with["missing"] != "wait" => Self::Pass,
            "window_count" if with["trigger"] != true => Self::Pass,
            "sample" if ports == 1 => Self::Take,
            "template" if with["behavior"] == "decode" => Self::Retime,
            "join_latest" | "switch" => Self::Combine,
            "fan_in" | "quorum" => Self::Merge,
            "template" if ports == 1 && with["behavior"] == "formulas" => {
                match with["with"]["time"] {
                    Config::Null => Self::Fork,
                    _ => Self::Retime,
                }
            }
            _ if PROMPT.contains(&kind) => Self::Pass,
            _ if TIMED.contains(&kind) => Self::Take,
            _ if !DELAYING.contains(&kind) => return None,
            _ if takes_events && ports > 1 => Self::Merge,
            _ => Self::Delay,
        })
    }

    /// Whether promises about event time pass.
    pub(crate) fn keeps_promises(self, out: &Out) -> bool {
        match self {
            Self::Pass | Self::Take | Self::Fork => true,
            Self::Combine => out.is_durable() && !out.is_live,
            Self::Delay | Self::Retime | Self::Merge => false,
        }
    }

    /// Adjust news that enters the stage.
    pub(crate) fn adjust(self, news: &mut News, out: &Out) {
        match news {
            _ if self.keeps_promises(out) => {}
            News::Clock { max_age, .. } => *max_age = max_age.without_promise(),
            News::Gap(gap) if self == Self::Retime => gap.retime(),
            News::Gap(gap) if self != Self::Delay && gap.scope == Scope::Writer => {
                gap.scope = Scope::All;
            }
            News::Outage(outage) if matches!(self, Self::Merge | Self::Combine) => {
                outage.leave_writer();
            }
            // The stored times say nothing about those that the stage will assign.
            News::Unread { since, .. } if self == Self::Retime => {
                *since = since.and(Some(i64::MIN));
            }
            _ => {}
        }
    }

    /// Adjust the origin of an item that enters the stage.
    #[inline]
    pub(crate) fn enter(self, item: &mut Record, out: &Out) {
        match self {
            Self::Pass | Self::Take => {}
            Self::Fork if item.origin.has(BOUNDED) || item.origin.is_held() => {}
            Self::Fork => item.origin.make_implicit(),
            Self::Delay if !out.is_durable() => item.origin.make_implicit(),
            Self::Delay => item.origin.delay(item.time),
            Self::Retime => {
                Self::Delay.enter(item, out);
                item.origin.id = item.origin.retimed(item.key.as_deref());
                item.origin.flags &= !AHEAD;
            }
            Self::Combine if out.is_durable() => {
                if out.is_live {
                    item.origin.flags |= NONE;
                }
            }
            Self::Merge | Self::Combine => {
                let device = key::device(item.key.as_deref());
                let name = device.map_or(0, |device| digest(&[device.as_bytes()]));
                item.origin = Origin::from(OriginId::local(name));
            }
        }
    }
}

/// Which key a stage gives the items of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keying {
    Same,
    /// The name of their device.
    Device,
    /// Any key of the same device.
    PerDevice,
    Any,
}

impl Keying {
    pub(crate) fn of(kind: &str, with: &Config, port: usize) -> Self {
        let has = |way: &str| functions(with).any(|name| name.starts_with(way));
        let expression = if kind == "key" {
            &with["expr"]
        } else {
            &with["by"][port]
        };
        match kind {
            "foreign" if has("key ") => Self::Any,
            "foreign" if has("key_per_device ") => Self::PerDevice,
            "key" if with["per_device"] == true => Self::PerDevice,
            "template" if with["behavior"] == "formulas" && with["with"]["key"].is_null() => {
                Self::Same
            }
            "inbox" | "template" => Self::PerDevice,
            "lookup_join" if port == 0 => Self::Same,
            _ if with["unsafe_cross"] == true => Self::Any,
            _ if expression.is_null() || expression["full_key"] == true => Self::Same,
            _ if expression["device"] == true => Self::Device,
            _ => Self::Any,
        }
    }

    /// Give an outage all keys that the values before it may have got. That of a backtest has no remote writer.
    pub(crate) fn adjust_outage(self, writer: WriterId, outage: &mut Outage) {
        if matches!(self, Self::Device | Self::Any) {
            outage.device = None;
        }
        match (self, &outage.gap.scope) {
            (Self::Same, _) | (_, Scope::Writer) => {}
            (_, Scope::Key(_)) if !writer.is_local() => outage.gap.scope = Scope::Writer,
            _ => outage.gap.scope = outage.device.clone().map_or(Scope::All, Scope::Device),
        }
    }

    /// Give a gap the keys that its events would have got.
    pub(crate) fn adjust(self, gap: &mut Gap) {
        gap.scope = match (self, &gap.scope, gap.scope.device()) {
            (Self::Same, ..) | (_, Scope::All, _) => return,
            (Self::Any, ..) => Scope::All,
            (Self::Device, Scope::Key(_), Some(device)) => {
                Scope::Key(Some(key::without_device(device.into())))
            }
            // Its writer has no keys, and no other scope has the names of the devices below a device.
            (Self::Device, Scope::Device(_), _) if gap.cause == Cause::Rebuild => Scope::All,
            (Self::PerDevice, _, Some(device)) => Scope::Device(device.into()),
            _ => Scope::Writer,
        };
    }
}

/// Whether the value of an item decides if a stage passes it on, or under which key.
pub(crate) fn selects(kind: &str, with: &Config) -> bool {
    let sets_key = Keying::of(kind, with, 0) != Keying::Same;
    sets_key
        || functions(with).any(drops)
        || ["distinct", "filter", "hysteresis", "inbox", "template"].contains(&kind)
}

/// Return how each function of a stage is called, followed by its name.
fn functions(with: &Config) -> impl Iterator<Item = &str> {
    let functions = with["functions"].as_array().into_iter().flatten();
    functions.filter_map(Config::as_str)
}

fn drops(name: &str) -> bool {
    name.starts_with("filter ") || name.starts_with("flat_map ")
}

/// Whether a stage that lets progress pass may drop items without failing.
pub(crate) fn may_drop(kind: &str, with: &Config) -> bool {
    match kind {
        "foreign" => functions(with).any(drops),
        _ => ![
            "carry",
            "final_result",
            "key",
            "map",
            "mark",
            "rolling",
            "union",
            "with_key",
        ]
        .contains(&kind),
    }
}

/// Whether each result of a stage still describes the window of its input. One that combines several items does not.
pub(crate) fn keeps_window(kind: &str, with: &Config) -> bool {
    Updates::of(kind, with) != Updates::Never
        || [
            "connection",
            "dedupe",
            "distinct",
            "filter",
            "final_result",
            "foreign",
            "lookup_join",
            "sort",
            "take",
        ]
        .contains(&kind)
}

/// What a stage does with the results of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Updates {
    /// It turns each into one item, which is an update of the same result.
    Pass,
    /// Each update replaces the earlier one in its own results, which are provisional then.
    Replace,
    /// It chooses among the updates.
    Choose,
    /// It gets only final results.
    Never,
}

impl Updates {
    pub(crate) fn of(kind: &str, with: &Config) -> Self {
        match kind {
            "foreign" if !functions(with).any(drops) => Self::Pass,
            "key" | "map" | "mark" | "partition" | "repair" | "union" => Self::Pass,
            "window_time" => Self::Replace,
            "first_result" | "announcer" => Self::Choose,
            _ => Self::Never,
        }
    }
}

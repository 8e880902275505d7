//! What a stage says about itself. The engine and the Python code ask this, and never judge a stage by its name.

use serde_json::Value as Config;

pub(crate) use super::flow::{Flow, Keying};
use super::reach::Reach;
use crate::gap::{Cause, Gap, Scope};
use crate::key;

/// The properties of a stage with its settings. They do not change while it runs.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Traits {
    /// See `Keeps`.
    pub keeps: Keeps,
    /// See `Reach`.
    pub reach: Reach,
    pub(crate) flow: Flow,
    pub(crate) gaps: GapEffect,
    /// See `Values`.
    pub values: Values,
    /// Names of the input ports. A pipeline uses the first.
    pub ports: &'static [&'static str],
    /// Names of the additional outputs, such as `late`.
    pub(crate) sides: &'static [&'static str],
    /// Replaces `gaps` for all ports but the first.
    pub(crate) further_gaps: Option<GapEffect>,
    /// By port. The items of a port that is not listed keep their keys.
    pub(crate) keying: Vec<Keying>,
    /// See `Broadcast`.
    pub broadcast: Broadcast,
    /// See `Drops`.
    pub drops: Drops,
    /// See `Updates`.
    pub updates: Updates,
    /// See `Dating`.
    pub dating: Dating,
    /// How it uses a value, and the setting with the expression for that. Python checks the types.
    pub reads: Option<(Use, Option<&'static str>)>,
    pub(crate) expiry: Expiry,
    /// Whether it is a `key_by`.
    pub regroups: bool,
    /// Whether it is one that keeps the writers of each key, and so gives gaps their new keys itself.
    pub tracks_writers: bool,
    /// Whether it may be added to a pipeline or removed, without a loss of the saved state.
    pub is_plain: bool,
    /// Whether its results belong to earlier events than the present one, which is then not to blame for their failures.
    pub(crate) collects: bool,
    /// Whether it may wait for time. Only then is `Operator::deadline` called.
    pub(crate) timed: bool,
    /// Whether it gets events with their envelopes, as `Value::Event`, instead of their values.
    pub(crate) takes_events: bool,
    /// Whether results start a turn of their own. Such a stage may be part of a cycle.
    pub boundary: bool,
    /// Whether it is an actor or a connection, whose results leave by its side outputs.
    pub has_side_results: bool,
    /// Whether it gets items back from a later stage, so that they must pass one by one.
    pub(crate) has_feedback: bool,
    /// How many of its last `Operator::tables` a state of format level 3 lacks.
    pub(crate) added_tables: usize,
    /// How many of those a state of level 4 lacks, too.
    pub(crate) level_5_tables: usize,
}

/// What a stage keeps of its input, and so how far in event time an item reaches. Durations are in ns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Keeps {
    /// Nothing that affects another item.
    Nothing,
    /// Only how far origins and results have come.
    Progress,
    /// What it needs to compare an item with the previous ones of its key.
    Previous,
    /// One item of a period. On live inputs, the clock ends the period.
    Period { ns: i64 },
    /// Since when a key has had its level, for at most `ns`. On live inputs, the clock ends that.
    Delay { ns: i64 },
    /// Windows of at most `ns`. A meter also uses the last value before its window, however old that is.
    Window { ns: i64, has_meters: bool },
    /// Windows that end after a pause of `gap`.
    Session { gap: i64 },
    /// Windows of a number of items.
    Count,
    /// The items that may still find a partner. A left join emits the others when `after` has passed.
    Interval {
        before: i64,
        after: i64,
        is_left: bool,
    },
    /// A table of its second port, whose items cause no results.
    Table,
    /// The latest value of each port.
    Latest,
    /// Items until it is their turn in event time.
    Sorted,
    /// A state that may depend on all earlier items.
    All,
    /// Like `All`, and its results also depend on the clock or on chance, so a replay gives others.
    Clocked,
}

/// Which results after a gap in one input depend on the missing events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapEffect {
    /// None. The stage keeps no values, only queues them, or acts on the time of their arrival.
    Nothing,
    /// The operator decides, with its `Watermarks` or `StateGaps`.
    Own,
    /// Those that are an earlier item of the input, which a missing one would have replaced.
    Held,
    /// Those until `Operator::newest` is later than the gap.
    UntilReplaced { is_keyed: bool },
    /// All of them, until the gap is filled or accepted.
    Lasting { is_keyed: bool },
}

/// What the values of its results are. Python derives their types from this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    /// Values of its first port.
    Input,
    /// Values of any of the routes that enter its one port.
    Merged,
    /// Tuples with a value of each port.
    Joined,
    /// What its setting `aggregate` computes, or else lists of its input.
    Aggregated,
    /// Anything else.
    Other,
}

/// The ports on which an item without a key applies to all keys, so that every partition needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broadcast {
    /// None.
    Never,
    /// All but the first.
    Further,
    /// All.
    All,
}

/// Whether a stage may drop an item without failing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drops {
    /// No.
    Never,
    /// Yes, whatever its value is.
    Some,
    /// Yes, and its value decides.
    ByValue,
}

/// What a stage does with the results of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Updates {
    /// It turns each into one item, which is an update of the same result.
    Pass,
    /// Each update replaces the earlier one in its own results, which are provisional then.
    Replace,
    /// It chooses among the updates.
    Choose,
    /// Like `Final`, because the user has asked for that.
    ChooseFinal,
    /// It gets only final results. Each of its own still describes the window of its input.
    Final,
    /// It gets only final results, and its own describe no such window.
    Combine,
}

/// Where the times of a stage's results come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dating {
    /// The times of its items, as `Keeps` says.
    Items,
    /// The values of its items.
    Values,
    /// That is not known.
    Unknown,
}

/// What a stage does with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// It tests whether it is true.
    Condition,
    /// It makes a key of it.
    Key,
    /// It computes with it.
    Number,
    /// It compares all of it with another.
    Whole,
}

/// Whether a stage has the setting `expire` of `expiry.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    Never,
    /// Yes: it implements `Operator::forget`.
    Keys,
    /// The same, and an item also uses the state of the keys that cover its own.
    Tables,
    /// The setting is in use, so it takes progress, and passes that on itself as `flow` says.
    Active,
}

impl Traits {
    /// Return the traits of a stage with one input and one output, which keeps keys and needs no timer.
    pub(crate) fn new(keeps: Keeps, flow: Flow, gaps: GapEffect, values: Values) -> Self {
        Self {
            keeps,
            reach: Reach::Unbounded,
            flow,
            gaps,
            values,
            ports: &["in"],
            sides: &[],
            further_gaps: None,
            keying: Vec::new(),
            broadcast: Broadcast::Never,
            drops: Drops::Some,
            updates: Updates::Combine,
            dating: Dating::Items,
            reads: None,
            expiry: Expiry::Never,
            regroups: false,
            tracks_writers: false,
            is_plain: false,
            collects: false,
            timed: false,
            takes_events: false,
            boundary: false,
            has_side_results: false,
            has_feedback: false,
            added_tables: 0,
            level_5_tables: 0,
        }
    }

    /// Like `new`, for a stage that turns each item into one result.
    pub(crate) fn stateless(values: Values) -> Self {
        Self {
            reach: Reach::instant(),
            drops: Drops::Never,
            updates: Updates::Pass,
            ..Self::new(Keeps::Nothing, Flow::Pass, GapEffect::Nothing, values)
        }
    }

    /// Like `new`, for a stage with `Watermarks`.
    pub(crate) fn on_event_time(keeps: Keeps, values: Values) -> Self {
        Self::new(keeps, Flow::Take, GapEffect::Own, values)
    }

    /// Like `new`, for a stage that only holds items until a clock, a signal or an actor releases them.
    pub(crate) fn delaying(keeps: Keeps, values: Values) -> Self {
        Self::new(keeps, Flow::Delay, GapEffect::Nothing, values)
    }

    /// Return the traits of a stage of the caller's functions. Each is listed with how it is called, and its name.
    pub(crate) fn of_functions(with: &Config) -> Self {
        let names = with["functions"].as_array().into_iter().flatten();
        let mut traits = Self::stateless(Values::Other);
        for (way, _) in names.filter_map(|name| name.as_str()?.split_once(' ')) {
            match way {
                "filter" | "flat_map" => {
                    (traits.drops, traits.updates) = (Drops::ByValue, Updates::Final);
                }
                "key" => (traits.regroups, traits.keying) = (true, vec![Keying::Any]),
                "key_per_device" => {
                    (traits.regroups, traits.keying) = (true, vec![Keying::PerDevice]);
                }
                "time" => (traits.flow, traits.dating) = (Flow::Retime, Dating::Values),
                _ => {}
            }
        }
        traits
    }

    pub(crate) fn gaps_of(&self, port: usize) -> GapEffect {
        self.further_gaps.filter(|_| port > 0).unwrap_or(self.gaps)
    }

    #[inline]
    pub(crate) fn keying_of(&self, port: usize) -> Keying {
        self.keying.get(port).copied().unwrap_or(Keying::Same)
    }

    /// Like `keying_of`, but a `key_by` never keeps the keys, because its expression may be null.
    pub(crate) fn regrouping(&self, port: usize) -> Keying {
        match self.keying_of(port) {
            Keying::Same if self.regroups => Keying::Any,
            keying => keying,
        }
    }

    /// Return the keys of the results that the items of a port with some keys can affect.
    pub fn keys_behind(&self, port: usize, scope: &Scope) -> Scope {
        let is_keyed = match self.gaps_of(port) {
            GapEffect::UntilReplaced { is_keyed } | GapEffect::Lasting { is_keyed } => is_keyed,
            _ => self.keeps != Keeps::Table || port == 0,
        };
        let is_broadcast =
            self.broadcast == Broadcast::All || (self.broadcast == Broadcast::Further && port > 0);
        let scope = match scope {
            _ if !is_keyed => Scope::All,
            Scope::Key(full) if is_broadcast && key::key(full).is_none() => {
                (scope.device()).map_or(Scope::All, |device| Scope::Device(device.into()))
            }
            _ => scope.clone(),
        };
        // Only the gap of a rebuild has no writer that stands for the devices below a device.
        let mut gap = Gap::new(Cause::Rebuild, scope, 0, 0);
        self.regrouping(port).adjust(&mut gap);
        gap.scope.without_writer()
    }

    /// Return the keys of the items of a port that results with some keys can consist of.
    pub fn keys_before(&self, port: usize, scope: &Scope) -> Scope {
        match (self.regrouping(port), scope, scope.device()) {
            (Keying::Same, ..) => scope.clone(),
            (Keying::PerDevice, _, Some(device)) => Scope::Device(device.into()),
            (Keying::Device, Scope::Key(Some(device)), None) => Scope::Device(device.clone()),
            _ => Scope::All,
        }
    }

    /// Whether it gives its items other times.
    pub fn retimes(&self) -> bool {
        let is_bounded = matches!(self.reach, Reach::Bounded(_));
        self.dating == Dating::Values || (self.flow == Flow::Retime && is_bounded)
    }

    /// Whether its results have the devices of their inputs.
    pub fn keeps_device(&self) -> bool {
        (self.keying.iter()).all(|keying| matches!(keying, Keying::Same | Keying::PerDevice))
    }

    /// Whether it is a `key_by` that may give several devices one key.
    pub fn shares_keys(&self) -> bool {
        self.regroups
            && !self.tracks_writers
            && matches!(self.keying_of(0), Keying::Same | Keying::Any)
    }

    /// Return by how much an input can be later than a result that depends on it. `i64::MAX`: by any time.
    pub fn lookahead(&self) -> i64 {
        match self.keeps {
            _ if self.dating != Dating::Items => i64::MAX,
            Keeps::Period { ns } => ns,
            Keeps::Interval { after, is_left, .. } if is_left => after,
            _ => 0,
        }
    }
}

impl Keeps {
    /// Return how far back its results depend on the input, apart from meters. `i64::MAX`: without a known limit.
    pub fn span(self) -> i64 {
        match self {
            Self::Nothing | Self::Progress => 0,
            Self::Period { ns } | Self::Delay { ns } | Self::Window { ns, .. } => ns,
            Self::Previous
            | Self::Session { .. }
            | Self::Count
            | Self::Interval { .. }
            | Self::Table
            | Self::Latest
            | Self::Sorted
            | Self::All
            | Self::Clocked => i64::MAX,
        }
    }

    /// Like `span`, with meters.
    pub fn lookback(self) -> i64 {
        match self {
            Self::Window { has_meters, .. } if has_meters => i64::MAX,
            _ => self.span(),
        }
    }

    /// Return for how long an item usually has an effect, unless it is a row of a table. A longer session, or a meter
    /// that was silent for longer, is tainted if it lacks input.
    pub fn usual_reach(self) -> i64 {
        match self {
            Self::Table | Self::Sorted => 0,
            Self::Interval { before, after, .. } => before.saturating_add(after),
            Self::Session { gap } => gap.saturating_mul(2),
            _ => self.lookback().min(self.span().saturating_mul(2)),
        }
    }
}

impl Updates {
    /// Whether the stage gets provisional results.
    #[inline]
    pub fn takes_provisional(self) -> bool {
        matches!(self, Self::Pass | Self::Replace | Self::Choose)
    }
}

//! What a stage on event time can know about the progress of its items. That depends on the stages before it.
//!
//! The id of an event names its source. The id of a result only names one of its causes, and that source may never
//! cause another result. So a stage behind a join or a window must not wait for every source that it has seen in an id.

use serde_json::Value as Config;

/// Stages that pass an item on at once or never, and leave its time as it is.
const PROMPT: &[&str] = &[
    "carry",
    "dedupe",
    "distinct",
    "filter",
    "hysteresis",
    "key",
    "map",
    "mark",
    "partition",
    "repair",
    "rolling",
    "start_with",
    "take",
    "throttle",
    "with_key",
];

/// Where the items on the first port of a stage come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Upstream {
    /// From one route. Each producer is a source.
    #[default]
    Events,
    /// From several routes, of which some may change rarely.
    Mixed,
    /// From a stage whose results count as one source.
    Results,
    /// From the stage with this index, which also passes its watermark on.
    Watermark(usize),
}

impl Upstream {
    /// Return what the stage behind one of this kind and configuration gets.
    #[must_use]
    pub(crate) fn through(self, stage: usize, kind: &str, with: &Config) -> Self {
        match (kind, self) {
            ("interval_join" | "window_time" | "window_session" | "key_results", _) => {
                Self::Watermark(stage)
            }
            ("join_latest" | "switch", _) => Self::Mixed,
            // The watermark would overtake the items, or be about other times.
            (_, Self::Watermark(_)) if !is_prompt(kind, with) => Self::Results,
            _ => self,
        }
    }
}

/// Return how each function of a stage is called, followed by its name.
fn functions(with: &Config) -> impl Iterator<Item = &str> {
    let functions = with["functions"].as_array().into_iter().flatten();
    functions.filter_map(Config::as_str)
}

/// Whether a stage passes an item on at once or never, and leaves its time as it is.
pub(crate) fn is_prompt(kind: &str, with: &Config) -> bool {
    match kind {
        "foreign" => !functions(with).any(|name| name.starts_with("time ")),
        "lookup_join" => with["missing"] != "wait",
        "window_count" => with["trigger"] != true,
        _ => PROMPT.contains(&kind),
    }
}

/// Whether such a stage drops items without failing.
pub(crate) fn may_drop(kind: &str, with: &Config) -> bool {
    let drops = |name: &str| name.starts_with("filter ") || name.starts_with("flat_map ");
    match kind {
        "foreign" => functions(with).any(drops),
        _ => !["carry", "key", "map", "mark", "rolling", "with_key"].contains(&kind),
    }
}

//! What a gap does to the state of each kind of stage. A kind that does not declare it cannot be installed.

use serde_json::Value as Config;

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

impl GapEffect {
    /// Return the effect for an input of a stage. None if its kind has not declared one.
    pub(crate) fn of(kind: &str, with: &Config, port: usize) -> Option<Self> {
        Some(match kind {
            "template" => return Self::of_template(with, port),
            // The state of the actor is added by `InputGaps`, because it may begin with any tick.
            "inbox" => return Self::of_tick(&with["tick"]),
            "tick" => return Self::of_tick(with),
            "join_latest" => Self::UntilReplaced {
                is_keyed: with["keyed"] == true && with["by"][0].is_null(),
            },
            "switch" if port == 0 => Self::UntilReplaced { is_keyed: true },
            "switch" if with["replay"] == true => Self::Held,
            "shadow" => Self::Lasting { is_keyed: false },
            "take" if port == 1 => Self::Lasting { is_keyed: true },
            "with_key" if with["filters"] == true => Self::Lasting { is_keyed: true },
            "resistor" if port == 0 => Self::Held,
            "sample" if port == 0 && with["ns"].is_null() => Self::Held,
            "window_count" if port == 0 && with["trigger"] == true => Self::Held,
            "announcer" | "carry" | "coalesce" | "debounce" | "distinct" | "first_result"
            | "hysteresis" | "hysteresis_delay" | "interval_join" | "key_results" | "left_join"
            | "lookup_join" | "rolling" | "sample" | "sort" | "take" | "throttle"
            | "window_count" | "window_session" | "window_time" | "with_time" => Self::Own,
            "await_ack" | "capacitor" | "connection" | "dedupe" | "fan_in" | "filter"
            | "final_result" | "foreign" | "key" | "map" | "mark" | "next_epoch" | "partition"
            | "quorum" | "repair" | "resequence" | "resistor" | "scatter" | "silent_for"
            | "start_with" | "switch" | "union" | "watchdog" | "with_key" => Self::Nothing,
            _ => return None,
        })
    }

    fn of_tick(with: &Config) -> Option<Self> {
        match with["wait"].as_str() {
            None | Some("any" | "by_cause") => Some(Self::Nothing),
            Some("latest") => Some(Self::UntilReplaced { is_keyed: false }),
            // The later events get other partners.
            Some("zip" | "by_key") => Some(Self::Lasting { is_keyed: false }),
            Some(_) => None,
        }
    }

    fn of_template(with: &Config, port: usize) -> Option<Self> {
        Some(match with["behavior"].as_str()? {
            "gate" if port == 1 => Self::UntilReplaced { is_keyed: false },
            "collect" => Self::Lasting { is_keyed: true },
            "formulas" if with["with"]["once"] == true => Self::Lasting { is_keyed: false },
            "cron" | "interval" | "machine" | "within" => Self::Lasting { is_keyed: false },
            // They count their parts, and fail if one is missing.
            "from_stream" | "gather" | "measure" | "rebatch" => Self::Own,
            "decode" | "delay" | "each" | "filter_items" | "formulas" | "gate" | "match"
            | "now" | "pace" | "query_items" | "random" | "sequence" | "to_stream" => Self::Nothing,
            _ => return None,
        })
    }
}

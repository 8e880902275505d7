//! `shadow`: tracks the requested value, the reported value, and the value that is in effect.
//!
//! A request sets `desired` in the same turn. A report that names the request as its cause makes the reported value
//! effective, even if it differs, for example because the device limited it. So does the first response to an earlier
//! request, unless the device has responded to a later one. Once there was a request, reports with
//! another or unknown cause no longer change the effective value. If they differ from it, the shadow is marked
//! `ECHO_UNMATCHED` until both agree, or until the owner decides.
//!
//! If a device cannot name causes, turn `write_ids` off. Only equality of values then counts.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::traits::{GapEffect, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, config, load, save};
use crate::event::EventId;
use crate::format_level::FormatLevel;
use crate::registry::{
    COHERENCE_ECHO_UNMATCHED, COHERENCE_STABLE, COHERENCE_STALE_REPORTED, COHERENCE_WRITE_PENDING,
};
use crate::value::Value;

const REQUEST: usize = 1;
const ACK: usize = 2;
const OVERRIDE: usize = 3;
const DESIRED: usize = 0;
/// The number of earlier requests to which a response is still recognized.
const UNANSWERED_MAX: usize = 4096;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    write_ids: bool,
    /// Whether nothing reports or acknowledges. The desired value then counts as effective, and stays marked.
    fire_and_forget: bool,
    /// A report that takes longer than this counts as stale, ns. 0: never.
    report_within: i64,
}

struct Shadow {
    settings: Settings,
    state: State,
}

#[derive(Default, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
struct State {
    write: Option<EventId>,
    /// The requests between the last one that a report answered and the newest, oldest first.
    unanswered: VecDeque<EventId>,
    desired: Value,
    reported: Option<Item>,
    effective: Value,
    has_effective: bool,
    /// A report answered the newest request.
    echoed: bool,
    /// An acknowledgement answered the newest request.
    acked: bool,
    /// A report arrived after the acknowledgement, and does not answer one of `unanswered`.
    report_behind: bool,
    /// The newest report answers neither the newest request nor one of `unanswered`.
    foreign: bool,
    due: i64,
    overdue: bool,
    requests: u64,
    unmatched: u64,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings = config(with)?;
    let state = State::default();
    Ok(Box::new(Shadow { settings, state }))
}

impl Shadow {
    /// Return the current coherence taints.
    fn marks(&self) -> u64 {
        let s = &self.state;
        if self.settings.fire_and_forget {
            return s.write.map_or(0, |_| COHERENCE_WRITE_PENDING);
        }
        if !self.settings.write_ids {
            return self.marks_by_value();
        }
        if s.write.is_none() {
            return if s.has_effective { COHERENCE_STABLE } else { 0 };
        }
        let mut marks = 0;
        if !s.echoed && !s.acked {
            marks |= COHERENCE_WRITE_PENDING;
        }
        if !s.echoed && ((s.acked && !s.report_behind) || s.overdue) {
            marks |= COHERENCE_STALE_REPORTED;
        }
        if s.foreign && self.differs() {
            marks |= COHERENCE_ECHO_UNMATCHED;
        }
        if marks == 0 { COHERENCE_STABLE } else { marks }
    }

    fn marks_by_value(&self) -> u64 {
        let s = &self.state;
        if s.write.is_none() {
            return if s.has_effective { COHERENCE_STABLE } else { 0 };
        }
        let reported = s.reported.as_ref().map(|item| &item.value);
        let mut marks = 0;
        if !s.has_effective || !s.effective.same(&s.desired) {
            marks |= COHERENCE_WRITE_PENDING;
        }
        if reported.is_none_or(|reported| !reported.same(&s.desired)) {
            marks |= COHERENCE_STALE_REPORTED;
        }
        if self.differs() {
            marks |= COHERENCE_ECHO_UNMATCHED;
        }
        if marks == 0 { COHERENCE_STABLE } else { marks }
    }

    fn differs(&self) -> bool {
        let reported = self.state.reported.as_ref();
        reported.is_some_and(|item| !item.value.same(&self.state.effective))
    }

    fn request(&mut self, mut item: Item, out: &mut Out) {
        let s = &mut self.state;
        let has_causes = self.settings.write_ids && !self.settings.fire_and_forget;
        let earlier = s.write.replace(item.as_cause());
        if s.unanswered.len() == UNANSWERED_MAX {
            s.unanswered.pop_front();
        }
        (s.unanswered).extend(earlier.filter(|_| has_causes && !s.echoed));
        s.desired = item.value.clone();
        (s.echoed, s.acked, s.report_behind, s.overdue) = (false, false, false, false);
        s.due = match self.settings.report_within {
            0 => 0,
            within => item.ingest.saturating_add(within),
        };
        s.requests += 1;
        if self.settings.fire_and_forget {
            s.effective = item.value.clone();
            s.has_effective = true;
        }
        item.mark(self.marks());
        out.side(DESIRED, item.clone());
        if self.settings.fire_and_forget {
            out.emit(item.made());
        }
    }

    fn report(&mut self, item: Item, out: &mut Out) {
        let s = &mut self.state;
        let ours = s.write.is_some() && s.write == item.cause;
        let earlier = (s.unanswered.iter()).position(|write| Some(*write) == item.cause);
        s.report_behind = s.acked && earlier.is_none();
        s.foreign = s.write.is_some() && !ours && earlier.is_none();
        if ours {
            (s.echoed, s.overdue) = (true, false);
            s.unanswered.clear();
        } else if let Some(place) = earlier {
            s.unanswered.drain(..=place);
        }
        let adopt = !s.foreign
            || !s.has_effective
            || (!self.settings.write_ids && item.value.same(&s.desired));
        s.reported = Some(item.clone());
        if adopt {
            self.adopt(item, out);
        } else if !item.value.same(&s.effective) {
            s.unmatched += 1;
        }
    }

    fn adopt(&mut self, mut item: Item, out: &mut Out) {
        self.state.effective = item.value.clone();
        self.state.has_effective = true;
        item.mark(self.marks());
        out.emit(item);
    }
}

impl Operator for Shadow {
    fn traits(&self) -> Traits {
        Traits {
            ports: &["reported", "request", "ack", "override"],
            sides: &["desired"],
            timed: true,
            gaps: GapEffect::Lasting { is_keyed: false },
            ..Traits::delaying(Keeps::Clocked, Values::Other)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        match port {
            REQUEST => self.request(item, out),
            ACK => {
                // An acknowledgement of an older write does not count for this one.
                if self.state.write.is_some() && self.state.write == item.cause {
                    (self.state.acked, self.state.report_behind) = (true, false);
                }
            }
            OVERRIDE => {
                self.state.foreign = false;
                self.adopt(item, out);
            }
            _ => self.report(item, out),
        }
    }

    fn deadline(&self) -> Option<i64> {
        let s = &self.state;
        (s.due > 0 && !s.echoed && !s.overdue).then_some(s.due)
    }

    fn on_time(&mut self, now: i64, _out: &mut Out) {
        if self.deadline().is_some_and(|due| now >= due) {
            self.state.overdue = true;
        }
    }

    fn resume(&mut self, now: i64) {
        let within = self.settings.report_within;
        self.state.due = self.state.due.min(now.saturating_add(within));
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("coherence", self.marks()),
            ("requests", self.state.requests),
            ("unmatched", self.state.unmatched),
        ]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        Ok(())
    }
}

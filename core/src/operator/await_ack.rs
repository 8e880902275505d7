//! `await_ack`: passes one write at a time. The next one passes when this write was acknowledged.
//!
//! The operator also reads the request route. There it sees which event a write became, and which event an
//! acknowledgement must therefore name as its cause. An acknowledgement of an earlier write has no effect.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::traits::{Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, config, load, save};
use crate::event::EventId;
use crate::format_level::FormatLevel;
use crate::registry::{DELIVERY_COALESCED, DropReason, SCHED_GATED};

const ACK: usize = 1;
const SENT: usize = 2;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    waiting_max: usize,
}

struct AwaitAck {
    waiting_max: usize,
    state: State,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    /// The write that has passed, and the request event that it became.
    passed: Option<(EventId, Option<EventId>)>,
    held: VecDeque<Item>,
    owed: u64,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings { waiting_max } = config(with)?;
    let state = State::default();
    Ok(Box::new(AwaitAck {
        waiting_max: waiting_max.max(1),
        state,
    }))
}

impl AwaitAck {
    fn pass(&mut self, item: Item, out: &mut Out) {
        self.state.passed = Some((item.as_cause(), None));
        out.emit(item);
    }
}

impl Operator for AwaitAck {
    fn traits(&self) -> Traits {
        Traits {
            ports: &["in", "ack", "sent"],
            boundary: true,
            ..Traits::delaying(Keeps::Clocked, Values::Other)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if port == SENT {
            if let Some((source, request)) = &mut self.state.passed
                && item.cause.unwrap_or_default() == *source
            {
                *request = Some(item.as_cause());
            }
            return;
        }
        if port == ACK {
            let request = self.state.passed.and_then(|(_, request)| request);
            if request != Some(item.cause.unwrap_or_default()) {
                return;
            }
            self.state.passed = None;
            if let Some(mut next) = self.state.held.pop_front() {
                out.release(&next);
                next.ingest = next.ingest.max(item.ingest);
                next.mark(SCHED_GATED | std::mem::take(&mut self.state.owed));
                self.pass(next, out);
            }
            return;
        }
        if self.state.passed.is_none() {
            self.pass(item, out);
            return;
        }
        if self.state.held.len() >= self.waiting_max
            && let Some(lost) = self.state.held.pop_back()
        {
            out.drop_held(DropReason::Coalesced, &lost);
            self.state.owed |= DELIVERY_COALESCED;
        }
        out.hold(&item);
        self.state.held.push_back(item);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("waits", u64::from(self.state.passed.is_some())),
            ("depth", self.state.held.len() as u64),
        ]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        for item in &mut self.state.held {
            item.edge = 0;
        }
        Ok(())
    }
}

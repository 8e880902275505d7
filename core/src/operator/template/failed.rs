//! A tick of a template that has failed, and the ticks that wait behind it. Their events are pending.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::event::EventId;
use crate::operator::tick::inputs_of;
use crate::operator::{Fate, Item, Move, Out};
use crate::value::Value;

// Ticks that no event has caused have these numbers instead of a port. They are part of saved states.
pub(super) const START: usize = 1000;
pub(super) const TIMER: usize = 1001;
pub(super) const DRAIN: usize = 1002;

/// A tick that is not complete.
#[derive(Serialize, Deserialize)]
pub(super) struct Waiting {
    /// The port by which the item has entered the stage.
    pub(super) port: usize,
    pub(super) item: Item,
    /// One bit for each input whose event is pending while the tick waits.
    pub(super) pending: u64,
    pub(super) failures: u32,
}

impl Waiting {
    /// The events that are pending, as (input, id).
    pub(super) fn events(&self) -> impl Iterator<Item = (usize, EventId)> + '_ {
        let (last, joined) = inputs_of(&self.item.value);
        let alone = (last.is_none() && self.port < START).then_some((self.port, self.item.id));
        let all = joined
            .map(|(input, event)| (input, event.id()))
            .chain(alone);
        all.filter(|(input, _)| self.pending >> input & 1 == 1)
    }

    /// Count the events as held or released. `wires` has the (edge, route) of each input.
    pub(super) fn count(&self, what: Fate, wires: &[(u32, usize)], out: &mut Out) {
        out.moves.extend(self.events().filter_map(|(input, id)| {
            let edge = wires.get(input)?.0;
            Some(Move { edge, id, what })
        }));
    }
}

/// The first tick has failed. Without a pause, it waits for a verdict.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Failed {
    pub(super) ticks: VecDeque<Waiting>,
    /// The steady time of the next attempt, and how long the pause is.
    pub(super) pause: Option<(i64, i64)>,
}

/// Return the events of a tick with the routes that their inputs have now. A loaded state has those of another graph.
pub(super) fn rewired(events: &[Value], wires: &[(u32, usize)]) -> impl Iterator<Item = Value> {
    events.iter().zip(wires).map(|(event, wire)| match event {
        Value::Event(event, codec, _) => Value::Event(event.clone(), *codec, wire.1 as u32),
        other => other.clone(),
    })
}

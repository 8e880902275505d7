//! Spreads the results that one input makes due over several steps, so that neither a step nor a checkpoint grows with
//! the state. That matters when an origin returns after a day, or the windows of a million keys end together.
//!
//! Invariants
//! - A pause changes no result. The inputs that arrive meanwhile wait, and are then taken in order, each with its own
//!   time of storage.
//! - The pause and those inputs are a part of the state.

use serde::{Deserialize, Serialize};

use super::{Shape, Windowed};
use crate::operator::watermark::Pending;
use crate::operator::{Item, Out};
use crate::progress::Progress;

/// When an input has arrived; see the same fields of `Out`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Arrived {
    stored: Option<(i64, i64)>,
    is_live: bool,
}

impl Arrived {
    fn of(out: &Out) -> Self {
        let (stored, is_live) = (out.stored, out.is_live);
        Self { stored, is_live }
    }

    fn apply(self, out: &mut Out) {
        (out.stored, out.is_live) = (self.stored, self.is_live);
    }
}

/// What a stage takes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Input {
    Item(Item),
    Progress(Progress),
}

/// An input that waits for the end of a pause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Deferred {
    port: usize,
    input: Input,
    arrived: Arrived,
}

/// A sweep that has not ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pause {
    arrived: Arrived,
    pending: Pending,
}

impl<S: Shape> Windowed<S> {
    #[inline]
    pub(super) fn has_unfinished_work(&self) -> bool {
        self.pause.is_some() || self.deferred.len() > 0
    }

    /// Pause the present sweep if the step has had enough results. Returns whether it does.
    #[inline]
    pub(super) fn pauses(&mut self, out: &Out) -> bool {
        let is_full = out.step_results.is_some_and(|most| self.swept >= most);
        if is_full {
            let (arrived, pending) = (Arrived::of(out), self.watermarks.pending());
            self.pause = Some(Pause { arrived, pending });
        }
        is_full
    }

    /// Keep an input until the earlier ones are done.
    #[cold]
    pub(super) fn defer(&mut self, port: usize, mut input: Input, out: &Out) {
        if let Input::Item(item) = &mut input {
            // Its edge has counted it as delivered.
            item.edge = 0;
        }
        let last = self.deferred.range(..).next_back();
        let (number, arrived) = (last.map_or(0, |(number, _)| number + 1), Arrived::of(out));
        let deferred = Deferred {
            port,
            input,
            arrived,
        };
        self.deferred.insert(number, deferred);
    }

    /// Continue the sweep, and then take the inputs that wait, until the step has had enough results.
    #[cold]
    pub(super) fn proceed(&mut self, now: i64, out: &mut Out) {
        let present = Arrived::of(out);
        if let Some(pause) = self.pause.take() {
            pause.arrived.apply(out);
            self.watermarks.continue_with(pause.pending);
            self.emit_due(now, out);
        }
        while self.pause.is_none() {
            let first = self.deferred.range(..).next().map(|(number, _)| number);
            let Some(deferred) = first.and_then(|number| self.deferred.remove(&number)) else {
                break;
            };
            deferred.arrived.apply(out);
            match deferred.input {
                Input::Item(item) => self.take_item(deferred.port, item, out),
                Input::Progress(progress) => self.take_progress(deferred.port, progress, out),
            }
        }
        present.apply(out);
    }
}

/// Run an action that cannot be continued in a later step.
pub(super) fn without_pause(out: &mut Out, act: impl FnOnce(&mut Out)) {
    let step_results = out.step_results.take();
    act(out);
    out.step_results = step_results;
}

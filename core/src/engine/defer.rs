//! Deferred events: they are published and numbered, but processed later, as a batch.
//!
//! If a route reaches only retained routes and operators without callbacks or timers, nobody can see when an event is
//! processed. There, consecutive plain events are collected and processed as one run as soon as somebody uses the
//! engine for anything else. The results are the same as with one turn for each event. Two kinds of callbacks are still
//! called with each event at once:
//! - direct observers, if nothing else reads the route
//! - a single callback of an operator, perhaps after a join, if nothing else is reached; its result is deferred with
//!   the event. A chain of actors that are plain functions counts as one callback: the ports between them get their
//!   events when somebody looks
//!
//! Invariants
//! - While events are deferred, the engine is idle. No thread runs a turn, except to call such a callback.
//! - Every other use of the engine calls `settle` first. So nothing can be attached, changed or read while events are
//!   deferred, and a callback that reads the graph sees its event in its turn.
//! - At most `DEFERRED_MAX` events are deferred, each with a payload small enough to be stored inline.

use std::mem::{replace, take};

use super::path::{Intake, Link, Path};
use super::vectorized::{Execution, Load};
use super::{Call, Engine, Made, Moment, Outcome, Step};
use crate::operator::chunk::Times;
use crate::operator::{Batch, Chunk, Column, Item};
use crate::payload::Payload;
use crate::taint;
use crate::value::{Codec, Value};

/// Maximum number of deferred events.
pub const DEFERRED_MAX: usize = 1024;

/// An event whose turn is deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waits {
    /// The number of the event.
    pub seq: u64,
    /// The taints of the event.
    pub taints: u64,
    /// The callback to call with the event's value, as (node, function). Pass its result to `called`. If None, the
    /// event is deferred now.
    pub function: Option<(u32, usize)>,
    /// Whether to call the direct observers of the route with the event.
    pub observed: bool,
}

/// The deferred events of one route.
#[derive(Default)]
pub(super) struct Deferred {
    /// The route whose events may be deferred. The fields below, such as the next number, are copied from it.
    route: Option<usize>,
    next: u64,
    taints: u64,
    /// The callback that is called with each event.
    function: Option<(u32, usize)>,
    /// Whether only direct observers read the route. They are called with each event.
    observed: bool,
    /// Whether `settle` was called since `expect_looks`.
    looked: bool,
    payloads: Vec<Payload>,
    times: Vec<i64>,
    ingests: Vec<i64>,
    /// The results of the callback, and the rows that they belong to.
    results: Vec<Value>,
    rows: Vec<u32>,
    /// In a chain of actors: all of them, and the results of each but the last.
    chain: Vec<Link>,
    between: Vec<Vec<Value>>,
    /// How many actors of the chain have returned a result for the event `called`.
    passed: usize,
    /// The event with which the callback is being called.
    called: Option<(Payload, Moment)>,
    /// Set if the callback uses the engine: its event then gets a turn, which waits for the callback's result.
    call: Option<Box<Call>>,
    /// Whether the caller still has to do something, such as encode a result or report a failure.
    unfinished: bool,
}

impl Engine {
    /// Allow plain events of a route to be deferred until the next `settle`, if nobody can notice. Returns whether they
    /// may be. Call this only if the engine is idle or about to be, and no event is deferred.
    pub fn allow_deferring(&mut self, route: usize) -> bool {
        let Path::Deferred(function) = self.path_of(route, Intake::Following, self.now) else {
            return false;
        };
        self.deferred.route = Some(route);
        self.deferred.function = function;
        if let Some(reach) = &self.routes[route].reach {
            self.deferred.chain.clone_from(&reach.chain);
            self.deferred
                .between
                .resize(reach.chain.len().saturating_sub(1), Vec::new());
        }
        self.deferred.observed = self.only_observed(route) && !self.edges_of(route).is_empty();
        self.deferred.next = self.routes[route].next_seq;
        self.deferred.taints = taint::normalize(self.routes[route].marks);
        true
    }

    /// Accept a plain event of a route and process it later. Returns None, and does nothing, if the event must be
    /// processed now.
    #[inline]
    pub fn defer(&mut self, route: usize, payload: &Payload, now: Moment) -> Option<Waits> {
        let due = self.due;
        let waiting = &mut self.deferred;
        if waiting.route != Some(route) || due <= now.steady || !payload.is_inline() {
            return None;
        }
        let waits = Waits {
            seq: waiting.next,
            taints: waiting.taints,
            function: waiting.function,
            observed: waiting.observed,
        };
        waiting.next += 1;
        if waits.function.is_some() {
            waiting.called = Some((payload.clone(), now));
            return Some(waits);
        }
        waiting.payloads.push(payload.clone());
        waiting.times.push(now.wall);
        waiting.ingests.push(now.steady);
        if waiting.payloads.len() >= DEFERRED_MAX {
            self.work_off(route);
        }
        Some(waits)
    }

    /// The other side of a join, which is the second argument of the callback that `defer` returned.
    pub fn beside(&self) -> Option<&Value> {
        let (id, _) = self.deferred.function?;
        self.nodes.get(&id)?.beside()
    }

    /// Whether the callback that `defer` returned is the first actor of a chain.
    #[inline]
    pub fn defers_chain(&self) -> bool {
        !self.deferred.chain.is_empty()
    }

    /// Keep the result of an actor in a chain. Return the next actor, and the value to call it with unless that is the
    /// same number. If this returns None, pass the result to `called`.
    #[inline]
    pub fn pass_on(&mut self, outcome: &Outcome) -> Option<(u32, Option<Value>)> {
        let waiting = &mut self.deferred;
        let (next, _) = *waiting.chain.get(waiting.passed + 1)?;
        let (Outcome::Value(value), Some(_)) = (outcome, &waiting.called) else {
            return None;
        };
        let sink = waiting.chain[waiting.passed].1;
        let (kept, converted) = match (self.routes[sink].codec, value) {
            (Codec::Float, Value::Float(float)) => (Value::Float(*float), None),
            (Codec::Int, Value::Int(int)) => (Value::Int(*int), None),
            (codec, _) => {
                let payload = value.encode(codec, sink).filter(Payload::is_inline)?;
                let value = Value::decode(codec, Some(&payload), sink);
                (value.clone(), Some(value))
            }
        };
        waiting.between[waiting.passed].push(kept);
        waiting.passed += 1;
        Some((next, converted))
    }

    /// Handle the result of the callback that `defer` returned. If this returns a call, the event is in its turn now:
    /// continue with `resume`.
    #[inline]
    pub fn called(&mut self, outcome: Outcome) -> Option<(Call, Outcome)> {
        if let Some(call) = self.deferred.call.take() {
            return Some((*call, outcome));
        }
        let last = self.deferred.passed == self.deferred.between.len();
        let result = match outcome {
            Outcome::Value(value) if last && self.fits(&value) => Some(value),
            Outcome::Discard if last => None,
            outcome => {
                // A failure, or a result that does not fit into a column.
                self.settle();
                return Some((*self.deferred.call.take()?, outcome));
            }
        };
        let waiting = &mut self.deferred;
        let (payload, now) = waiting.called.take()?;
        waiting.passed = 0;
        if let Some(value) = result {
            waiting.rows.push(waiting.payloads.len() as u32);
            waiting.results.push(value);
        }
        waiting.payloads.push(payload);
        waiting.times.push(now.wall);
        waiting.ingests.push(now.steady);
        if waiting.payloads.len() >= DEFERRED_MAX
            && let Some(route) = waiting.route
        {
            self.work_off(route);
        }
        None
    }

    /// Whether the engine can encode a result of the callback for its route.
    #[inline]
    fn fits(&self, value: &Value) -> bool {
        let last = self.deferred.chain.last().map(|(_, sink)| *sink);
        let sink = last.or_else(|| self.nodes.get(&self.deferred.function?.0)?.outputs().next());
        sink.is_some_and(|sink| match (self.routes[sink].codec, value) {
            (Codec::Float, Value::Float(_)) | (Codec::Int, Value::Int(_)) => true,
            (codec, _) => value.encode(codec, sink).is_some(),
        })
    }

    /// Whether only direct observers read a route.
    pub(super) fn only_observed(&self, route: usize) -> bool {
        self.routes[route].others == 0
    }

    /// Reset `looked`.
    pub fn expect_looks(&mut self) {
        self.deferred.looked = false;
    }

    /// Whether `settle` was called since `expect_looks`. If an observer uses the graph for each event, deferring saves
    /// nothing.
    pub fn looked(&self) -> bool {
        self.deferred.looked
    }

    /// Process all deferred events. Returns false if the caller has to run the turn before anybody reads the graph.
    #[inline]
    pub fn settle(&mut self) -> bool {
        self.deferred.looked = true;
        let open = self.deferred.route.is_some() || self.deferred.unfinished;
        !open || self.settle_open()
    }

    fn settle_open(&mut self) -> bool {
        if let Some(route) = self.deferred.route.take() {
            let passed = self
                .deferred
                .between
                .iter_mut()
                .take(take(&mut self.deferred.passed));
            let passed: Vec<Value> = passed.filter_map(Vec::pop).collect();
            if !self.deferred.payloads.is_empty() {
                self.work_off(route);
            }
            if let Some((payload, now)) = self.deferred.called.take() {
                self.publish_plain(route, payload, now);
                for value in passed {
                    if let Step::Apply(call) = self.step() {
                        self.resume(*call, Outcome::Value(value));
                    }
                }
                // There is no other work, so this call is the next step.
                if let Step::Apply(call) = self.step() {
                    self.deferred.call = Some(call);
                }
            }
        }
        !take(&mut self.deferred.unfinished)
    }

    fn work_off(&mut self, route: usize) {
        let payloads = replace(
            &mut self.deferred.payloads,
            Vec::with_capacity(DEFERRED_MAX),
        );
        let times = replace(&mut self.deferred.times, Vec::with_capacity(DEFERRED_MAX));
        let ingests = replace(&mut self.deferred.ingests, Vec::with_capacity(DEFERRED_MAX));
        self.now = ingests
            .iter()
            .fold(self.now, |now, ingest| now.max(*ingest));
        let len = payloads.len();
        let landing = self.landing(route, None, len);
        let mut chunk = Chunk::published(
            landing.first,
            Column::decoded(&payloads, self.routes[route].codec, route),
            len,
            Times::Each(times),
            None,
            Item::default(),
        );
        chunk.ingests = Some(ingests);
        if self.only_observed(route) {
            return self.land_observed(route, chunk, landing);
        }
        let mut execution = Execution::default();
        self.land_loads(&mut execution, route, vec![Load::Chunk(chunk, landing)]);
        self.travel(execution);
        for link in 0..self.deferred.between.len() {
            let results = replace(&mut self.deferred.between[link], Vec::with_capacity(len));
            if let Some(Step::ApplyRun(call)) = self.next.take() {
                let made = made_of(&call.batches, len, (0..len as u32).collect(), results);
                self.resume_run(*call, made);
            }
        }
        if self.deferred.function.is_some()
            && let Some(Step::ApplyRun(call)) = self.next.take()
        {
            let rows = take(&mut self.deferred.rows);
            let results = take(&mut self.deferred.results);
            let made = made_of(&call.batches, len, rows, results);
            self.resume_run(*call, made);
        }
        if !self.idle() {
            // The next event must wait for this work.
            self.deferred.route = None;
            self.deferred.unfinished = true;
        }
    }
}

/// Sort the results of a callback into the batches that the rows arrived in. `rows` are those that have a result, of
/// `len`.
fn made_of(batches: &[Batch], len: usize, rows: Vec<u32>, results: Vec<Value>) -> Vec<Made> {
    if let [Batch::Chunk(_)] = batches {
        let picks = (rows.len() < len).then_some(rows);
        return vec![Made::Column(picks, Column::of(results), Vec::new())];
    }
    let mut outcomes: Vec<_> = (0..len).map(|_| Outcome::Discard).collect();
    for (row, result) in rows.into_iter().zip(results) {
        outcomes[row as usize] = Outcome::Value(result);
    }
    let mut outcomes = outcomes.into_iter();
    let mut each = |batch: &Batch| Made::Each(outcomes.by_ref().take(batch.len()).collect());
    batches.iter().map(&mut each).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Kind, Step};
    use crate::node::Spec;

    const TAG: [u8; 8] = [1; 8];

    fn number(value: f64) -> Payload {
        Payload::eight(value.to_le_bytes())
    }

    fn at(ns: i64) -> Moment {
        Moment {
            wall: ns,
            steady: ns,
        }
    }

    fn publish(engine: &mut Engine, route: usize, ns: i64) {
        engine.publish_plain(route, number(0.0), at(ns));
        engine.allow_deferring(route);
        while !matches!(engine.step(), Step::Idle) {}
    }

    fn pipe(engine: &mut Engine, source: usize, kind: &str, with: &str) -> usize {
        let sink = engine.route([2; 8], Codec::Float);
        let spec = format!(
            r#"{{"name": "n", "stages": [{{"kind": "{kind}", "with": {with}}}], "inputs": [{{"route": 0}}], "sink": 1}}"#
        );
        let spec: Spec = serde_json::from_str(&spec).expect("a spec");
        engine.install(&spec, &[source, sink]).expect("a node");
        sink
    }

    #[test]
    fn events_wait_behind_a_plain_one_and_are_numbered_at_once() {
        let mut engine = Engine::new(TAG, TAG);
        let source = engine.route(TAG, Codec::Float);
        let sink = pipe(&mut engine, source, "capacitor", CAPACITOR);
        assert_eq!(
            engine.defer(source, &number(1.0), at(1)),
            None,
            "not yet allowed"
        );
        publish(&mut engine, source, 1);
        for seq in 2..2 + DEFERRED_MAX as u64 - 1 {
            assert_eq!(
                engine.defer(source, &number(1.0), at(2)),
                Some(Waits {
                    seq,
                    taints: 0,
                    function: None,
                    observed: false
                })
            );
        }
        assert_eq!(engine.published(sink), 1, "they wait");
        assert!(engine.defer(source, &number(1.0), at(2)).is_some());
        assert_eq!(
            engine.published(sink),
            1 + DEFERRED_MAX as u64,
            "no more may"
        );
        assert!(engine.defer(source, &number(1.0), at(3)).is_some());
        assert!(engine.settle());
        assert_eq!(engine.published(sink), 2 + DEFERRED_MAX as u64);
        assert_eq!(engine.defer(source, &number(1.0), at(4)), None, "settled");
    }

    #[test]
    fn nothing_waits_where_somebody_could_tell() {
        let mut engine = Engine::new(TAG, TAG);
        let source = engine.route(TAG, Codec::Float);
        let observer = engine.attach(source, "o".into(), "observer", Kind::Direct, false);
        publish(&mut engine, source, 1);
        let waits = engine.defer(source, &number(1.0), at(2));
        assert!(
            waits.is_some_and(|waits| waits.observed),
            "its observer is called at once"
        );
        assert!(engine.settle());
        let row = engine.edge(observer).expect("an edge").ledger.total();
        assert_eq!((row.offered, row.delivered), (2, 2));
        engine.detach(observer);
        publish(&mut engine, source, 3);
        assert!(engine.defer(source, &number(1.0), at(4)).is_some());
        let long = Payload::copy(&[0; 64]);
        assert_eq!(engine.defer(source, &long, at(5)), None, "many bytes");
        assert!(engine.settle());
        engine.due_by(6);
        publish(&mut engine, source, 5);
        assert_eq!(
            engine.defer(source, &number(1.0), at(6)),
            None,
            "something is due"
        );
        pipe(&mut engine, source, "debounce", r#"{"ns": 5}"#);
        publish(&mut engine, source, 7);
        assert_eq!(
            engine.defer(source, &number(1.0), at(8)),
            None,
            "an operator waits for time"
        );
    }

    const CAPACITOR: &str =
        r#"{"capacity": 1, "overflow": "reject", "demand": false, "immediate": true}"#;
}

//! Runs: many events that are published at once and go through the graph as columns, in one turn.
//!
//! A run has the same results as single events: numbers, envelopes, lineage, taints, counters, retention, and the order
//! of callbacks. `path.rs` decides when a run is possible. Event objects are created only for retention and
//! for readers that take them one by one.

use std::sync::Arc;

use super::path::{Intake, Path};
use super::vectorized::{Execution, Load};
use super::{Engine, Receipt};
use crate::batch;
use crate::chunk::{Chunk, Column, Landing, Packed};
use crate::event::{Event, EventId, Tag};
use crate::inlet::Track;
use crate::item::Item;
use crate::payload::Payload;
use crate::rows::Times;
use crate::taint;
use crate::value::{Codec, Value};

/// Maximum number of values in a run.
pub const RUN_MAX: usize = 4096;

/// Values that are published at once.
#[derive(Debug)]
pub struct RunInput {
    /// The values, in the form that the route uses.
    pub values: Column,
    /// The number of values, at most `RUN_MAX`.
    pub len: usize,
    /// The encoded size of the values.
    pub bytes: usize,
    /// Device times.
    pub times: Times,
    /// Partition keys.
    pub keys: Option<Vec<Arc<str>>>,
    /// The time of the steady clock, ns.
    pub ingest: i64,
}

impl Engine {
    /// Publish many values as one run and return the number of the first. Returns None, and does nothing, if they must
    /// be published one by one. Call `step` next.
    pub fn publish_run(&mut self, route: usize, input: &mut Option<RunInput>) -> Option<u64> {
        let given = input.as_ref()?;
        let whole = Path::Columns(given.len);
        let path = self.path_of(route, Intake::Values(given.len), given.ingest);
        if given.len == 0 || given.len > RUN_MAX || path != whole {
            return None;
        }
        if !self.spend_run(route, given.len, given.bytes) {
            return None;
        }
        let input = input.take()?;
        self.tracer.pass_over(input.len, input.ingest);
        self.now = self.now.max(input.ingest);
        let landing = self.landing(route, None, input.len);
        let mut common = Item::default();
        common.ingest = input.ingest;
        let first = landing.first;
        let chunk = Chunk::published(
            first,
            input.values,
            input.len,
            input.times,
            input.keys,
            common,
        );
        let mut execution = Execution::default();
        self.land_loads(&mut execution, route, vec![Load::Chunk(chunk, landing)]);
        self.travel(execution);
        Some(first.seq)
    }

    /// Queue numbered events as a run.
    pub(super) fn line_up_run(&mut self, route: usize, ingest: i64, made: Vec<Arc<Event>>) {
        if !made.is_empty() {
            let load = Load::Events((0..).zip(made).collect());
            self.execution = Some(Box::new(Execution::waiting(route, ingest, load)));
        }
    }

    /// Accept a batch of a remote producer as one run of columns. Returns None, and does nothing, if its events must be
    /// checked one by one. `push` does that and reports errors.
    pub(super) fn push_run(
        &mut self,
        route: usize,
        (meta, payload): (&[u8], Option<&[u8]>),
        (producer, incarnation): (Tag, Tag),
        taints: u64,
        ingest: i64,
    ) -> Option<Receipt> {
        // Columns cannot say that their events are in a mirror.
        let section = payload.filter(|_| self.routes[route].home == self.routes[route].tag)?;
        let columns = batch::columns(meta, section)?;
        let (first, count) = (columns.first, columns.times.len());
        let taints = taint::join(columns.taints, taints);
        let path = self.path_of(route, Intake::Events(count), ingest);
        if path == Path::Queue || self.above(route, taints) != 0 {
            return None;
        }
        let known = |t: &&Track| t.producer == producer && t.incarnation == incarnation;
        let seen = self.routes[route].tracks.iter().find(known);
        if seen.is_some_and(|seen| first <= seen.last) {
            return None;
        }
        let at = super::remote::track(&mut self.routes[route], producer, incarnation, first)?;
        let column = column_of(self.routes[route].codec, route, section, columns.values);
        let r = &mut self.routes[route];
        let missing = r.tracks[at].accept_run(first, count as u64);
        let landing = Landing {
            is_intermediate: false,
            first: EventId {
                producer,
                incarnation,
                route: r.tag,
                seq: first,
            },
            index: route,
            codec: r.codec,
            // The graph of the route's owner has already added the taints of the route.
            marks: 0,
            epoch: 0,
            operator: None,
            link: Some(r.next_link),
        };
        r.next_link += count as u64;
        let mut common = Item::default();
        (common.ingest, common.taints) = (ingest, taints);
        let times = Times::Each(columns.times);
        let chunk = Chunk::published(landing.first, column, count, times, None, common);
        let load = Load::Chunk(chunk, landing);
        self.execution = Some(Box::new(Execution::waiting(route, ingest, load)));
        Some(Receipt {
            delivered: count as u64,
            duplicates: 0,
            lost: missing,
            first_seq: first,
            last_seq: first + count as u64 - 1,
        })
    }

    /// The time of the steady clock of a run that has not started yet.
    pub(super) fn run_waits(&self) -> Option<i64> {
        let start = self.execution.as_ref()?.start.as_ref();
        start.map(|start| start.1)
    }

    /// Start the waiting run. Returns false if there is none.
    pub(super) fn begin_run(&mut self) -> bool {
        let Some(mut execution) = self.execution.take() else {
            return false;
        };
        if let Some((route, ingest, load)) = execution.start.take() {
            self.now = self.now.max(ingest);
            self.out.now = ingest;
            self.land_loads(&mut execution, route, vec![load]);
        }
        self.travel(*execution);
        true
    }
}

/// Build a column from the values of a batch. Numbers are decoded, all other values stay encoded.
fn column_of(codec: Codec, route: usize, section: &[u8], places: Vec<(usize, usize)>) -> Column {
    if matches!(codec, Codec::Float | Codec::Int) {
        let value = |(start, len): (usize, usize)| {
            let payload = Payload::copy(&section[start..start + len]);
            Value::decode(codec, Some(&payload), route)
        };
        return Column::of(places.into_iter().map(value).collect());
    }
    Column::Packed(Packed {
        buffer: Arc::new(section.to_vec()),
        places,
        codec,
        route,
    })
}

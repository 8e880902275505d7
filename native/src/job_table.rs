//! A mailbox outside of any graph, for work queues. The caller passes the time, and saves the state.

use std::sync::Arc;

use meshfold_core::event::Event as Inner;
use meshfold_core::mailbox::{Mailbox, Policy};
use meshfold_core::registry::DropReason;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors::error;
use crate::event::Event;
use crate::route::RouteBase;

/// (name, members, waiting, leased, (deliveries, redeliveries, acks, nacks, dead letters)).
type GroupRow = (String, Vec<String>, usize, usize, [u64; 5]);

/// The start of the guard that delays a job. The rest is a wall time in ns.
const NOT_BEFORE: &str = "not_before ";

/// The jobs of a queue. Times are ns of one steady clock.
#[pyclass(module = "meshfold_native")]
pub(crate) struct JobTable {
    mailbox: Mailbox,
    route: Py<RouteBase>,
}

fn wrong(py: Python<'_>, what: &str) -> PyErr {
    error(py, "WiringError", what, "", ("item", "queue"))
}

fn arriving(event: &Event, now: i64) -> Arc<Inner> {
    Arc::new(Inner {
        ingest: now,
        ..event.inner.clone()
    })
}

/// The wall time before which a job must not be delivered.
fn not_before(job: &Inner) -> Option<i64> {
    let guards = job.guards.iter();
    guards
        .filter_map(|guard| guard.strip_prefix(NOT_BEFORE)?.parse().ok())
        .max()
}

#[pymethods]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
impl JobTable {
    #[new]
    fn new(py: Python<'_>, route: Py<RouteBase>, policy: &str) -> PyResult<Self> {
        let policy: Policy =
            serde_json::from_str(policy).map_err(|why| wrong(py, &why.to_string()))?;
        policy.check().map_err(|why| wrong(py, &why))?;
        let mailbox = Mailbox::new(policy);
        Ok(Self { mailbox, route })
    }

    /// Add jobs until one does not fit. Return how many were added. `wall` is the wall time at `now`.
    fn offer(&mut self, jobs: Vec<PyRef<'_, Event>>, now: i64, wall: i64) -> usize {
        let added = jobs.iter().take_while(|job| {
            let bytes = job.inner.payload.as_ref().map_or(0, |p| p.len());
            let added =
                self.mailbox.fits(bytes) && self.mailbox.offer(arriving(job, now), now, true);
            if added && let Some(due) = not_before(&job.inner).filter(|due| *due > wall) {
                self.mailbox
                    .delay_newest(now.saturating_add(due.saturating_sub(wall)));
            }
            added
        });
        added.count()
    }

    fn redrive(&mut self, group: &str, job: &Event, now: i64) -> bool {
        self.mailbox.redrive(group, arriving(job, now))
    }

    fn keep_group(&mut self, py: Python<'_>, group: &str) -> PyResult<()> {
        self.mailbox
            .keep_group(group)
            .map_err(|why| wrong(py, &why))
    }

    fn join(&mut self, py: Python<'_>, group: &str, member: &str) -> PyResult<()> {
        self.mailbox
            .join(group, member)
            .map_err(|why| wrong(py, &why))
    }

    fn leave(&mut self, group: &str, member: &str, now: i64) {
        self.mailbox.leave(group, member, now);
    }

    /// Lease up to `count` jobs, and no further one once they have `bytes` payload bytes. Return how many.
    fn lease(&mut self, group: &str, member: &str, count: usize, bytes: usize, now: i64) -> usize {
        let (mut leased, mut size) = (0, 0);
        while leased < count
            && size < bytes
            && let Some(found) = self.mailbox.receive(group, member, now)
        {
            leased += 1;
            size += found.event.payload.as_ref().map_or(0, |p| p.len());
        }
        leased
    }

    /// Return the leases of a member as (ticket, attempt, doubtful, job).
    fn held(&self, py: Python<'_>, group: &str, member: &str) -> Vec<(u64, u32, bool, Event)> {
        let held = self.mailbox.held(group, member).into_iter();
        held.map(|one| {
            let job = Event::new(one.event, self.route.clone_ref(py));
            (one.ticket, one.attempt, one.doubtful, job)
        })
        .collect()
    }

    fn ack(&mut self, ticket: u64) {
        self.mailbox.ack(ticket);
    }

    fn nack(&mut self, ticket: u64, retryable: bool, why: &str, now: i64) {
        self.mailbox.nack(ticket, retryable, now, why);
    }

    fn retry_after(&mut self, ticket: u64, pause: i64, why: &str, now: i64) {
        self.mailbox.retry_after(ticket, pause, now, why);
    }

    fn release(&mut self, ticket: u64, pause: i64, doubtful: bool, now: i64) {
        self.mailbox.release(ticket, pause, doubtful, now);
    }

    /// Return all jobs as (arrival, job).
    fn jobs(&self, py: Python<'_>) -> Vec<(u64, Event)> {
        let all = self.mailbox.entries();
        all.map(|(arrival, job)| (arrival, Event::new(job.clone(), self.route.clone_ref(py))))
            .collect()
    }

    fn replace_payload(&mut self, arrival: u64, payload: &[u8]) {
        self.mailbox.replace_payload(arrival, payload);
    }

    fn remove(&mut self, arrival: u64) -> Vec<String> {
        self.mailbox.remove(arrival)
    }

    fn shorten_pauses(&mut self, by: i64) {
        self.mailbox.shorten_pauses(by);
    }

    #[getter]
    fn set_aside(&self) -> usize {
        self.mailbox.set_aside()
    }

    /// End expired leases and waits. Return when to call this next.
    fn tick(&mut self, now: i64) -> Option<i64> {
        self.mailbox.tick(now);
        self.mailbox.deadline()
    }

    /// Remove the dead letters, and return them as (job, group, reason).
    fn take_dead_letters(&mut self, py: Python<'_>) -> Vec<(Event, String, String)> {
        let all = self.mailbox.dead_letters.drain(..);
        all.map(|one| {
            let job = Event::new(one.event, self.route.clone_ref(py));
            (job, one.group, one.reason)
        })
        .collect()
    }

    #[getter]
    fn changes(&self) -> u64 {
        self.mailbox.changes()
    }

    #[getter]
    fn depth(&self) -> usize {
        self.mailbox.depth()
    }

    /// How many jobs outlived their time to live since this table was created.
    #[getter]
    fn expired(&self) -> u64 {
        self.mailbox.ledger.total().dropped[DropReason::Deadline as usize]
    }

    fn oldest_age(&self, now: i64) -> i64 {
        self.mailbox.oldest_age(now)
    }

    fn groups(&self) -> Vec<GroupRow> {
        let all = self.mailbox.groups().into_iter();
        all.map(|(name, members, waiting, leased, c)| {
            let counts = [
                c.deliveries,
                c.redeliveries,
                c.acks,
                c.nacks,
                c.dead_letters,
            ];
            (name, members, waiting, leased, counts)
        })
        .collect()
    }

    fn blocks(&self) -> Vec<(u64, u64)> {
        self.mailbox.blocks()
    }

    fn save_block(&self, py: Python<'_>, number: u64) -> PyResult<Vec<u8>> {
        self.mailbox
            .save_block(number)
            .map_err(|why| wrong(py, &why.0))
    }

    fn save_progress(&self, py: Python<'_>) -> PyResult<Vec<u8>> {
        self.mailbox
            .save_progress()
            .map_err(|why| wrong(py, &why.0))
    }

    fn load(
        &mut self,
        py: Python<'_>,
        progress: &[u8],
        blocks: Vec<Bound<'_, PyBytes>>,
    ) -> PyResult<()> {
        let blocks: Vec<_> = blocks.iter().map(PyBytesMethods::as_bytes).collect();
        self.mailbox
            .load(progress, &blocks)
            .map_err(|why| wrong(py, &why.0))
    }
}

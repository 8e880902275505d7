//! Wakes a sleeping thread when the next deadline of an operator is reached.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use pyo3::prelude::*;

use crate::clock::{Clock, Steady};
use crate::graph::{GraphBase, locked};

/// How long an operator with an initial value waits for the first event, in ns. Its saved state may be restored before
/// that.
const BEGIN_AFTER: i64 = 1_000_000_000;

#[derive(Default)]
struct Due {
    /// The next deadline on the steady clock, in ns. None if nothing waits for time.
    at: Option<i64>,
    closed: bool,
}

/// The next deadline, shared by the graph, which sets it, and the thread that sleeps until then.
#[derive(Default)]
pub(crate) struct Wakeup {
    due: Mutex<Due>,
    changed: Condvar,
}

impl Wakeup {
    /// Set the earliest deadline.
    pub(crate) fn set(&self, at: Option<i64>) {
        let mut due = locked(&self.due);
        if due.at != at {
            due.at = at;
            self.changed.notify_all();
        }
    }

    pub(crate) fn close(&self) {
        locked(&self.due).closed = true;
        self.changed.notify_all();
    }
}

/// The handle of the sleeping thread. It does not keep the graph alive: dropping the graph closes it.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Alarm {
    pub(crate) wakeup: Arc<Wakeup>,
    pub(crate) clock: Steady,
}

#[pymethods]
impl Alarm {
    /// Sleep until the next deadline. Return False once the graph is gone.
    fn wait(&self, py: Python<'_>) -> bool {
        py.detach(|| {
            let mut due = locked(&self.wakeup.due);
            while !due.closed {
                let left = due.at.map(|at| at.saturating_sub(self.clock.now()));
                if left.is_some_and(|left| left <= 0) {
                    return true;
                }
                let changed = &self.wakeup.changed;
                due = match left {
                    Some(left) => {
                        let left = Duration::from_nanos(left.unsigned_abs());
                        let waited = changed.wait_timeout(due, left);
                        waited.unwrap_or_else(PoisonError::into_inner).0
                    }
                    None => changed.wait(due).unwrap_or_else(PoisonError::into_inner),
                };
            }
            false
        })
    }
}

impl GraphBase {
    /// Make sure that the engine runs no later than `deadline`.
    pub(crate) fn due_by(&self, py: Python<'_>, deadline: i64) -> PyResult<()> {
        let mut state = self.state();
        if deadline >= state.engine.due() {
            return Ok(());
        }
        state.engine.due_by(deadline);
        drop(state);
        self.ring_at(py, deadline)
    }

    /// Publish the initial values of operators before somebody reads the graph.
    pub(crate) fn begin(&self, py: Python<'_>) -> PyResult<()> {
        if self.state().engine.begins() {
            let now = self.clock.now(py)?;
            let mut state = self.state();
            state.engine.read_clocks(now);
            state.engine.advance(now.steady);
            drop(state);
            self.run(py)?;
        }
        Ok(())
    }

    /// Set the alarm to a deadline. The first call starts the thread that sleeps until then.
    pub(crate) fn ring_at(&self, py: Python<'_>, due: i64) -> PyResult<()> {
        let at = match due {
            i64::MIN => self.now(py)?.saturating_add(BEGIN_AFTER),
            _ => due,
        };
        if let (Some(host), Clock::Given(clock, _)) = (self.changed.host(), &self.clock)
            && host.is(clock)
        {
            let now = self.now(py)?;
            let left = (due < i64::MAX).then_some(at.saturating_sub(now));
            return host.call_method1(py, "set_alarm", (left,)).map(drop);
        }
        self.wakeup.set((due < i64::MAX).then_some(at));
        if due < i64::MAX && !self.alarmed.swap(true, Ordering::AcqRel) {
            let start = locked(&self.starter)
                .as_ref()
                .map(|start| start.clone_ref(py));
            if let Some(start) = start {
                start.call0(py)?;
            }
        }
        Ok(())
    }
}

/// Publish the initial values of operators, such as those of `start_with`.
#[pyfunction]
pub(crate) fn begin(py: Python<'_>, graph: &GraphBase) -> PyResult<()> {
    graph.begin(py)
}

impl Drop for GraphBase {
    fn drop(&mut self) {
        self.wakeup.close();
    }
}

/// Set the function that is called once, when the first operator waits for time. It must not refer to the graph.
#[pyfunction]
pub(crate) fn on_timed(graph: &GraphBase, start: Py<PyAny>) {
    *locked(&graph.starter) = Some(start);
}

/// Return the time of the graph's steady clock in ns. It starts at the wall-clock time and is never adjusted, so
/// differences are durations.
#[pyfunction]
pub(crate) fn now_ns(graph: &GraphBase, py: Python<'_>) -> PyResult<i64> {
    graph.now(py)
}

/// Return the alarm that tells a thread when to call `advance`. None if the graph does not use the system clock.
#[pyfunction]
pub(crate) fn alarm_of(graph: &GraphBase) -> Option<Alarm> {
    match graph.clock {
        Clock::System(clock, _) => Some(Alarm {
            wakeup: graph.wakeup.clone(),
            clock,
        }),
        Clock::Given(..) => None,
    }
}

//! The host of a graph: an object that does its waiting in place of the operating system. See
//! `meshfold_core.ports.graph_host.GraphHost`. A graph on a real machine has none.

use std::sync::{Condvar, LazyLock, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use crate::graph::{GraphBase, State};

#[allow(
    clippy::disallowed_methods,
    reason = "the binding is where waiting is measured"
)]
static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Where threads wait until a turn has changed something.
pub(crate) enum Changed {
    System(Condvar),
    Host(Py<PyAny>),
}

impl Changed {
    pub(crate) fn of(host: Option<Py<PyAny>>) -> Self {
        host.map_or_else(|| Self::System(Condvar::new()), Self::Host)
    }

    pub(crate) fn host(&self) -> Option<&Py<PyAny>> {
        match self {
            Self::System(_) => None,
            Self::Host(host) => Some(host),
        }
    }

    /// Wake all threads that wait.
    pub(crate) fn notify_all(&self) {
        match self {
            Self::System(condition) => condition.notify_all(),
            Self::Host(host) => Python::attach(|py| {
                if let Err(error) = host.call_method0(py, "notify") {
                    error.write_unraisable(py, None);
                }
            }),
        }
    }

    /// Return the time since some fixed moment. Waits are measured by it, whichever clock dates the events.
    pub(crate) fn now(&self, py: Python<'_>) -> PyResult<Duration> {
        let Self::Host(host) = self else {
            return Ok(BEGAN.elapsed());
        };
        let (_, monotonic): (i64, u64) = host.call_method0(py, "now")?.extract(py)?;
        Ok(Duration::from_nanos(monotonic))
    }
}

impl GraphBase {
    /// Release the state until a turn has changed something, or for `most`. Call it without the interpreter lock.
    pub(crate) fn sleep(&self, mut state: MutexGuard<'_, State>, most: Duration) -> PyResult<()> {
        state.sleepers = true;
        match &self.changed {
            Changed::System(condition) => {
                drop(
                    condition
                        .wait_timeout(state, most)
                        .unwrap_or_else(PoisonError::into_inner),
                );
                Ok(())
            }
            Changed::Host(host) => {
                // A host runs one thread at a time, so no notification can come before the wait.
                drop(state);
                Python::attach(|py| {
                    host.call_method1(py, "wait", (most.as_secs_f64(),))
                        .map(drop)
                })
            }
        }
    }
}

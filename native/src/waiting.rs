//! Waits for the engine without the interpreter lock, and lets Ctrl-C interrupt the wait.

use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use crate::graph::{GraphBase, State};

/// How often a waiting main thread checks for signals.
const MOMENT: Duration = Duration::from_millis(100);
/// The longest single wait of other threads, which signals do not reach. They then wait again.
const FOREVER: Duration = Duration::from_secs(3600);

impl GraphBase {
    /// Wait until `ready` returns true, for at most `timeout` seconds (None: without limit). `ready` is called whenever
    /// a turn has changed something.
    ///
    /// The interpreter lock is released. Signals are handled, so `KeyboardInterrupt` can be raised.
    #[allow(
        clippy::disallowed_methods,
        reason = "the binding is where waiting is measured"
    )]
    pub(crate) fn wait_until(
        &self,
        py: Python<'_>,
        seconds: Option<f64>,
        mut ready: impl FnMut(&mut State) -> bool + Send,
    ) -> PyResult<()> {
        let limit =
            seconds.map(|s| Duration::try_from_secs_f64(s.max(0.0)).unwrap_or(Duration::MAX));
        let end = limit.and_then(|limit| Instant::now().checked_add(limit));
        // Signals interrupt only the main thread, so other threads need not wake up for them.
        let nap = if is_main_thread(py)? { MOMENT } else { FOREVER };
        loop {
            let done = py.detach(|| {
                let mut state = self.state();
                if ready(&mut state) {
                    return true;
                }
                let left = end.map(|end| end.saturating_duration_since(Instant::now()));
                if left.is_some_and(|left| left.is_zero()) {
                    return true;
                }
                drop(self.sleep(state, left.map_or(nap, |left| left.min(nap))));
                false
            });
            if done {
                return Ok(());
            }
            py.check_signals()?;
        }
    }

    /// Wait until a turn has changed something, but only for a short time, so that signals are handled.
    pub(crate) fn nap<'a>(&'a self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.sleep(state, MOMENT)
    }

    fn sleep<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        most: Duration,
    ) -> MutexGuard<'a, State> {
        state.sleepers = true;
        let waited = self.changed.wait_timeout(state, most);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// Whether signals reach this thread.
fn is_main_thread(py: Python<'_>) -> PyResult<bool> {
    let threading = py.import("threading")?;
    let main = threading.call_method0("main_thread")?;
    Ok(threading.call_method0("current_thread")?.is(&main))
}

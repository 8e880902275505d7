//! Waits for the engine without the interpreter lock, and lets Ctrl-C interrupt the wait.

use std::sync::MutexGuard;
use std::time::Duration;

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
    pub(crate) fn wait_until(
        &self,
        py: Python<'_>,
        seconds: Option<f64>,
        mut ready: impl FnMut(&mut State) -> bool + Send,
    ) -> PyResult<()> {
        let limit = seconds.map_or(Duration::MAX, |s| {
            Duration::try_from_secs_f64(s.max(0.0)).unwrap_or(Duration::MAX)
        });
        let end = self.changed.now(py)?.saturating_add(limit);
        // Signals interrupt only the main thread, so other threads need not wake up for them.
        let nap = if is_main_thread(py)? { MOMENT } else { FOREVER };
        loop {
            let left = end.saturating_sub(self.changed.now(py)?);
            let done = py.detach(|| {
                let mut state = self.state();
                if ready(&mut state) || left.is_zero() {
                    return Ok(true);
                }
                self.sleep(state, left.min(nap)).map(|()| false)
            })?;
            if done {
                return Ok(());
            }
            py.check_signals()?;
        }
    }

    /// Wait until a turn has changed something, but only for a short time, so that signals are handled.
    pub(crate) fn nap(&self, state: MutexGuard<'_, State>) -> PyResult<()> {
        self.sleep(state, MOMENT)
    }
}

/// Whether signals reach this thread.
fn is_main_thread(py: Python<'_>) -> PyResult<bool> {
    let threading = py.import("threading")?;
    let main = threading.call_method0("main_thread")?;
    Ok(threading.call_method0("current_thread")?.is(&main))
}

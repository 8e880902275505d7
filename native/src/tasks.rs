//! Identifies who reads and publishes: a thread, or the asyncio task that runs in it.

use std::sync::{Arc, Weak};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::deadlock::Threads;
use crate::graph::{GraphBase, life, me, number};

/// Number of remembered tasks from which on finished ones are removed.
const TASKS_MIN: usize = 64;

/// A thread, or a task and the thread in which it was seen.
#[derive(Clone)]
pub(crate) struct Runner {
    pub(crate) number: u64,
    /// The thread. While it waits, its tasks wait, too.
    pub(crate) thread: u64,
    /// Whether it still runs.
    pub(crate) life: Weak<()>,
}

/// Stored with the done callbacks of a task, so that it is dropped when the task ends.
#[pyclass(frozen, module = "meshfold_native")]
struct TaskLife {
    _life: Arc<()>,
}

#[pymethods]
impl TaskLife {
    #[allow(clippy::unused_self, reason = "Python calls the object")]
    fn __call__(&self, _task: &Bound<'_, PyAny>) {}
}

/// The asyncio task that runs in this thread.
fn current_task(py: Python<'_>) -> PyResult<Option<Bound<'_, PyAny>>> {
    static MODULES: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    static RUNNING_LOOP: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let modules = || Ok::<_, PyErr>(py.import("sys")?.getattr("modules")?.unbind());
    let modules = MODULES.get_or_try_init(py, modules)?.bind(py);
    // If asyncio was never imported, there is no task.
    let Ok(asyncio) = modules.get_item(intern!(py, "asyncio")) else {
        return Ok(None);
    };
    let running = || Ok::<_, PyErr>(asyncio.getattr("_get_running_loop")?.unbind());
    let running = RUNNING_LOOP
        .get_or_try_init(py, running)?
        .bind(py)
        .call0()?;
    if running.is_none() {
        return Ok(None);
    }
    let task = asyncio.call_method1(intern!(py, "current_task"), (running,))?;
    Ok(Some(task).filter(|task| !task.is_none()))
}

impl GraphBase {
    /// Return the current thread or task.
    pub(crate) fn runner(&self, py: Python<'_>) -> PyResult<Runner> {
        let thread = me();
        let Some(task) = current_task(py)? else {
            let life = life();
            return Ok(Runner {
                number: thread,
                thread,
                life,
            });
        };
        let at = task.as_ptr() as usize;
        let known = self.state().threads.task(at);
        if let Some((number, life)) = known {
            return Ok(Runner {
                number,
                thread,
                life,
            });
        }
        let number = number();
        let life = self.add_task(&task, number)?;
        Ok(Runner {
            number,
            thread,
            life,
        })
    }

    /// Remember the number of a task. Return a reference that ends with the task.
    fn add_task(&self, task: &Bound<'_, PyAny>, number: u64) -> PyResult<Weak<()>> {
        let alive = Arc::new(());
        let life = Arc::downgrade(&alive);
        let name = intern!(task.py(), "add_done_callback");
        task.call_method1(name, (TaskLife { _life: alive },))?;
        let threads = &mut self.state().threads;
        threads.add_task(task.as_ptr() as usize, number, life.clone());
        Ok(life)
    }
}

/// Return the number of the current thread.
#[pyfunction]
pub(crate) fn this_thread() -> u64 {
    me()
}

/// Treat the current task as part of a thread that waits for it. While the task waits for room, that thread counts as
/// waiting.
#[pyfunction]
pub(crate) fn work_for(py: Python<'_>, graph: &GraphBase, thread: u64) -> PyResult<()> {
    if let Some(task) = current_task(py)? {
        graph.add_task(&task, thread)?;
    }
    Ok(())
}

impl Threads {
    /// The number of a task, by its memory address, which is unique while the task exists.
    fn task(&self, at: usize) -> Option<(u64, Weak<()>)> {
        let known = self.tasks.get(&at);
        known.filter(|task| task.1.strong_count() > 0).cloned()
    }

    fn add_task(&mut self, at: usize, number: u64, life: Weak<()>) {
        if self.tasks.len() >= self.tasks_max.max(TASKS_MIN) {
            self.tasks.retain(|_, task| task.1.strong_count() > 0);
            self.tasks_max = 2 * self.tasks.len();
        }
        self.tasks.insert(at, (number, life));
    }
}

//! The ticks of one thread: an iterator that commits each tick when the next one is asked for.
//!
//! Python calls the actor. So a thread that is left behind in a tick has no Rust code on its stack when the interpreter
//! ends.

use std::mem::take;
use std::sync::Mutex;
use std::time::Instant;

use meshfold_core::operator::inbox::Cause;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;

use super::tick::is_unshared;
use super::{StepBase, TickBase};
use crate::graph::locked;
use crate::held::show;

#[derive(Default)]
struct Running {
    /// Whoever takes the tick settles it.
    tick: Option<Py<TickBase>>,
    began: Option<Instant>,
    abandoned: bool,
}

/// Leases ticks until none is left, one is not for the method `run`, or one needs more than a commit. `take` returns
/// such a tick. Then it can be iterated again.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Leases {
    step: Py<StepBase>,
    /// False if every tick needs more than a commit.
    commits: bool,
    /// Whether `age` is needed.
    timed: bool,
    running: Mutex<Running>,
}

impl Running {
    fn age(&self) -> f64 {
        let began = self.began.filter(|_| self.tick.is_some());
        began.map_or(0.0, |began| began.elapsed().as_secs_f64())
    }
}

#[pymethods]
impl Leases {
    #[new]
    fn new(step: Py<StepBase>, commits: bool, timed: bool) -> Self {
        Self {
            step,
            commits,
            timed,
            running: Mutex::default(),
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.step)?;
        show(&self.running, |running| visit.call(&running.tick))
    }

    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "the binding is where waiting is measured"
    )]
    fn __next__<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, TickBase>>> {
        let (step, mut running) = (self.step.bind(py), locked(&self.running));
        let (mut done, mut results) = (None, Vec::new());
        if let Some(tick) = &running.tick {
            let mut tick = tick.try_borrow_mut(py)?;
            if !self.commits || !tick.is_simply_done() {
                return Ok(None);
            }
            (done, results) = (
                Some((tick.lease, tick.memory.take())),
                take(&mut tick.results),
            );
        } else if running.abandoned {
            return Ok(None);
        }
        let before = running.tick.take().map(|tick| tick.into_bound(py));
        drop(running);
        if let Some((lease, memory)) = done {
            step.get().complete(py, lease, &mut results, memory, None)?;
        }
        let Some((tick, cause)) = StepBase::lease_into(step, before.filter(is_unshared), results)?
        else {
            return Ok(None);
        };
        let mut running = locked(&self.running);
        running.tick = Some(tick.clone().unbind());
        running.began = self.timed.then(Instant::now);
        Ok((cause == Cause::Events).then_some(tick))
    }

    /// The tick that was leased and not committed, if there is one.
    #[getter]
    fn current(&self, py: Python<'_>) -> Option<Py<TickBase>> {
        locked(&self.running)
            .tick
            .as_ref()
            .map(|tick| tick.clone_ref(py))
    }

    /// Take the tick that was not committed, if there is one. The caller has to settle it.
    fn take(&self) -> Option<Py<TickBase>> {
        locked(&self.running).tick.take()
    }

    /// Take the tick if it has run for so many seconds. No more ticks are leased then.
    fn abandon(&self, after: f64) -> Option<Py<TickBase>> {
        let mut running = locked(&self.running);
        let overdue = running.tick.is_some() && running.age() >= after;
        running.abandoned |= overdue;
        running.tick.take_if(|_| overdue)
    }

    /// Whether `abandon` has taken a tick.
    #[getter]
    fn abandoned(&self) -> bool {
        locked(&self.running).abandoned
    }

    /// How long the tick has run, in seconds. 0 without a tick.
    #[getter]
    fn age(&self) -> f64 {
        locked(&self.running).age()
    }
}

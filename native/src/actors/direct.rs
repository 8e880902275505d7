//! Runs a tick in the turn of its events.

use std::mem::take;
use std::slice;
use std::sync::MutexGuard;

use meshfold_core::operator::inbox::{Cause, Emit};
use meshfold_core::operator::inputs::Inputs;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;

use super::tick::is_unshared;
use super::{StepBase, TickBase};
use crate::callbacks::Callback;
use crate::fresh_context::FreshContext;
use crate::graph::{GraphBase, State};

/// What the next tick can use again: the object of the last one, unless the actor kept it, and the room for results.
#[derive(Default)]
pub(crate) struct SpareTick {
    /// It refers to no other object, so the garbage collector need not see it.
    tick: Option<Py<TickBase>>,
    results: Vec<Emit>,
    has_used_state: bool,
}

/// The most results that `SpareTick` keeps room for.
const SPARE_RESULTS_MAX: usize = 64;

impl GraphBase {
    /// Run a tick without the lock, keep its state and publish its results. Returns the lock.
    pub(crate) fn run_tick<'a>(
        &'a self,
        py: Python<'_>,
        mut state: MutexGuard<'a, State>,
        (id, inputs): (u32, &Inputs),
        interrupted: &mut Option<PyErr>,
    ) -> MutexGuard<'a, State> {
        let Some(Callback::Node(functions)) = state.callbacks.get(&id).map(|known| &**known) else {
            return state;
        };
        let Some(step) = functions.step().map(|step| step.bind(py).clone()) else {
            return state;
        };
        let refused = state.engine.refused_outputs(id, inputs.taints());
        let mut spare = take(&mut state.spare_tick);
        drop(state);
        if let Err(error) = run(step, inputs, refused, &mut spare) {
            self.note(py, id, Err(error), interrupted);
        }
        let mut state = self.state();
        if take(&mut spare.has_used_state) {
            state.engine.note_actor_state(id);
        }
        state.engine.resume_tick(id, inputs, &mut spare.results);
        spare.results.shrink_to(SPARE_RESULTS_MAX);
        state.spare_tick = spare;
        state
    }
}

/// Call the actor, and leave its results in `spare`.
fn run(
    step: Bound<'_, PyAny>,
    inputs: &Inputs,
    refused: u128,
    spare: &mut SpareTick,
) -> PyResult<()> {
    let (py, step) = (step.py(), step.cast_into::<StepBase>()?);
    let tick = step
        .get()
        .blank(py, spare.tick.take().map(|tick| tick.into_bound(py)))?;
    let mut fields = tick.try_borrow_mut()?;
    (fields.step, fields.inputs) = (Some(step.clone().unbind()), inputs.clone());
    (fields.cause, fields.refused, fields.over) = (Cause::Events, refused, false);
    fields.results = take(&mut spare.results);
    drop(fields);
    let result = FreshContext::new(py).and_then(|context| {
        if inputs.sampled().is_none() {
            return context.call(&step.get().run, slice::from_ref(tick.as_any()));
        }
        let args = [step.get().run.bind(py).clone(), tick.as_any().clone()];
        context.call(step.getattr("run_in_span")?.as_unbound(), &args)
    });
    let raised = match result {
        Err(error) if !error.is_instance_of::<PyException>(py) => {
            tick.try_borrow_mut()?.over = true;
            return Err(error);
        }
        result => result.err(),
    };
    let reusable = raised.is_none() && is_unshared(&tick);
    let mut fields = tick.try_borrow_mut()?;
    let usual = raised.is_none() && fields.is_simply_done();
    if !usual {
        drop(fields);
        if !step
            .call_method1("conclude", (&tick, raised))?
            .is_truthy()?
        {
            return Ok(());
        }
        fields = tick.try_borrow_mut()?;
    }
    let memory = fields.memory.take();
    spare.results = take(&mut fields.results);
    if usual && reusable {
        (fields.step, fields.inputs) = (None, Inputs::None);
        spare.tick = Some(tick.unbind());
    }
    drop(fields);
    if let Some(memory) = memory {
        spare.has_used_state = true;
        step.get().set_memory(memory);
    }
    Ok(())
}

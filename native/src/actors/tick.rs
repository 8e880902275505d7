//! The base class of `Tick`: the methods that an actor calls for every event.

use std::sync::Arc;

use meshfold_core::event::{Event as Inner, EventId};
use meshfold_core::operator::inbox::{Cause, Emit};
use meshfold_core::operator::tick::inputs_of;
use meshfold_core::value::Value;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use super::StepBase;
use crate::codec::{decode, encode};
use crate::event::{Event, id_text};
use crate::turn::tainted;

/// Maximum number of values that one tick emits.
const EMITS_MAX: usize = 1 << 20;

/// The base class of `meshfold.core.actors.Tick`.
#[pyclass(subclass, module = "meshfold._native")]
#[derive(Default)]
pub(crate) struct TickBase {
    #[pyo3(get, name = "_step")]
    pub(super) step: Option<Py<StepBase>>,
    /// The state and pools as this tick has changed them. None: it has not used them.
    #[pyo3(get, set, name = "_memory")]
    pub(super) memory: Option<Py<PyAny>>,
    /// What few ticks have, such as a failure or a timer. A tick without it can end without Python.
    #[pyo3(get, set, name = "_extras")]
    pub(super) extras: Option<Py<PyAny>>,
    #[pyo3(get, set, name = "_over")]
    pub(super) over: bool,
    pub(super) cause: Cause,
    /// The events, as the operator `tick` lists them.
    pub(super) inputs: Value,
    pub(super) id: EventId,
    pub(super) taints: u64,
    /// One bit for each output whose bound the taints exceed.
    pub(super) refused: u128,
    pub(super) failures: u32,
    pub(super) lease: u64,
    pub(super) results: Vec<Emit>,
}

/// Return the exception that a method of the Python class `Step` builds.
fn complaint(step: &Bound<'_, StepBase>, method: &str, about: &Bound<'_, PyAny>) -> PyErr {
    step.call_method1(method, (about,))
        .map_or_else(|error| error, PyErr::from_value)
}

impl TickBase {
    fn step<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, StepBase>> {
        let step = self.step.as_ref().map(|step| step.bind(py).clone());
        step.ok_or_else(|| PyValueError::new_err("only a network can make a tick"))
    }

    /// Return the step, unless the tick has ended.
    fn open<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, StepBase>> {
        let this = slf.borrow();
        let (step, over) = (this.step(slf.py())?, this.over);
        drop(this);
        if over {
            return Err(complaint(&step, "ended", slf));
        }
        Ok(step)
    }

    fn input<'py>(
        slf: &Bound<'py, Self>,
        port: &Bound<'py, PyAny>,
    ) -> PyResult<(Bound<'py, StepBase>, usize, Arc<Inner>)> {
        let this = slf.borrow();
        let step = this.step(slf.py())?;
        let wanted = step.get().input(port);
        let found = inputs_of(&this.inputs)
            .1
            .find(|(at, _)| Some(*at) == wanted);
        let found = found.map(|(at, event)| (at, event.clone()));
        drop(this);
        match found {
            Some((at, event)) => Ok((step, at, event)),
            None => Err(complaint(&step, "no_input", port)),
        }
    }

    /// Check and encode a value for an output.
    pub(super) fn encoded(
        slf: &Bound<'_, Self>,
        step: &Bound<'_, StepBase>,
        port: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
    ) -> PyResult<Emit> {
        let output = step
            .get()
            .output(port)
            .ok_or_else(|| complaint(step, "no_output", port))?;
        let route = step.get().outputs[output].route.get();
        let this = slf.borrow();
        let (refused, taints, count) = (
            this.refused >> output & 1 == 1,
            this.taints,
            this.results.len(),
        );
        drop(this);
        if refused {
            return Err(tainted(slf.py(), &route.text, taints));
        }
        if count >= EMITS_MAX {
            return Err(complaint(
                step,
                "too_many",
                count.into_pyobject(slf.py())?.as_any(),
            ));
        }
        Ok(Emit {
            output,
            payload: encode(route, value)?,
            key: None,
        })
    }

    fn keep(&mut self, step: &StepBase, result: Emit) {
        if step.outputs[result.output].collapse
            && let Some(at) = self
                .results
                .iter()
                .rposition(|known| known.output == result.output)
        {
            self.results.remove(at);
        }
        self.results.push(result);
    }
}

#[pymethods]
impl TickBase {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.step)?;
        visit.call(&self.memory)?;
        visit.call(&self.extras)
    }

    /// The id of the event that completed the tick. It stays the same if the tick is repeated. Empty without events.
    #[getter]
    fn id(&self) -> String {
        if self.cause == Cause::Events {
            id_text(&self.id)
        } else {
            String::new()
        }
    }

    /// How often the tick was tried, including this time.
    #[getter]
    fn attempt(&self) -> u64 {
        u64::from(self.failures) + 1
    }

    /// The method of the actor that gets the tick: `run`, `start`, `on_timer` or `on_drain`.
    #[getter]
    fn method<'py>(&self, py: Python<'py>) -> &Bound<'py, pyo3::types::PyString> {
        match self.cause {
            Cause::Events => pyo3::intern!(py, "run"),
            Cause::Start => pyo3::intern!(py, "start"),
            Cause::Timer => pyo3::intern!(py, "on_timer"),
            Cause::Drain => pyo3::intern!(py, "on_drain"),
        }
    }

    /// The name of the input whose event completed the tick. Empty without events.
    #[getter]
    fn port(&self, py: Python<'_>) -> PyResult<String> {
        let step = self.step(py)?;
        let port = inputs_of(&self.inputs)
            .0
            .and_then(|at| step.get().inputs.get(at));
        Ok(port.map(|port| port.name.clone()).unwrap_or_default())
    }

    /// The names of the inputs that have an event in this tick.
    #[getter]
    fn ports(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let step = self.step(py)?;
        let ports = inputs_of(&self.inputs)
            .1
            .filter_map(|(at, _)| step.get().inputs.get(at));
        Ok(ports.map(|port| port.name.clone()).collect())
    }

    /// Return the event of an input, with its envelope.
    ///
    /// :param port: the input, or its name
    /// :raises `WiringError`: if the actor has no such input, or the input has no event in this tick
    fn event(slf: &Bound<'_, Self>, port: &Bound<'_, PyAny>) -> PyResult<Event> {
        let (step, at, event) = Self::input(slf, port)?;
        Ok(Event::new(
            event,
            step.get().inputs[at].route.clone_ref(slf.py()),
        ))
    }

    fn __getitem__(slf: &Bound<'_, Self>, port: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let (step, at, event) = Self::input(slf, port)?;
        let payload = event
            .payload
            .as_ref()
            .ok_or_else(|| crate::values::gone(slf.py()))?;
        decode(slf.py(), step.get().inputs[at].route.get(), payload)
    }

    /// Emit a value. It is sent when the tick is complete, in the order of the calls.
    ///
    /// :param port: the output, or its name
    /// :param key: the partition key of the event. None: that of the input
    /// :raises `EncodeError`: if the value does not fit the type of the output
    /// :raises `TaintExceeded`: if the taints of the inputs exceed the declared bound of the output
    /// :raises `QueueFull`: if the tick has emitted 1,048,576 values
    /// :raises `WiringError`: if the actor has no such output, or the tick has ended
    #[pyo3(signature = (port, value, *, key = None))]
    fn emit(
        slf: &Bound<'_, Self>,
        port: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        key: Option<&str>,
    ) -> PyResult<()> {
        let step = Self::open(slf)?;
        let mut result = Self::encoded(slf, &step, port, value)?;
        result.key = key.map(Arc::from);
        slf.borrow_mut().keep(step.get(), result);
        Ok(())
    }

    /// End the tick. Raises the same errors as `emit`; the tick has then not ended.
    ///
    /// :param outputs: values to emit before the end, by the names of their outputs
    #[pyo3(signature = (**outputs))]
    fn done(slf: &Bound<'_, Self>, outputs: Option<&Bound<'_, PyDict>>) -> PyResult<()> {
        let step = Self::open(slf)?;
        let mut results = Vec::new();
        for (port, value) in outputs.into_iter().flatten() {
            results.push(Self::encoded(slf, &step, &port, &value)?);
        }
        let mut this = slf.borrow_mut();
        if this.results.is_empty() {
            this.results = results;
        } else {
            for result in results {
                this.keep(step.get(), result);
            }
        }
        this.over = true;
        Ok(())
    }
}

//! The base class of `Tick`: the methods that an actor calls for every event.

use meshfold_core::inheritance::Inherited;
use meshfold_core::operator::inbox::{Cause, Emit, Further};
use meshfold_core::operator::inputs::Inputs;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;

use super::StepBase;
use crate::codec::{decode, encode};
use crate::convert::{id, taint_bits, texts};
use crate::event::{Event, id_text};
use crate::turn::tainted;

/// Maximum number of values that one tick emits.
const EMITS_MAX: usize = 1 << 20;

/// The base class of `meshfold.actors.Tick`.
#[pyclass(subclass, module = "meshfold_native")]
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
    pub(super) inputs: Inputs,
    /// One bit for each output whose bound the taints exceed.
    pub(super) refused: u128,
    pub(super) failures: u32,
    pub(super) lease: u64,
    pub(super) results: Vec<Emit>,
}

/// Return the exception that a method of the Python class `ActorStep` builds.
fn complaint(step: &Bound<'_, StepBase>, method: &str, about: &Bound<'_, PyAny>) -> PyErr {
    step.call_method1(method, (about,))
        .map_or_else(|error| error, PyErr::from_value)
}

/// Whether nothing else refers to a tick, so that its object can be used for another one. Ticks cannot have weak
/// references, and the module needs the interpreter lock, so the count is exact.
#[allow(unsafe_code, reason = "there is no safe way to read the count")]
pub(super) fn is_unshared(tick: &Bound<'_, TickBase>) -> bool {
    // SAFETY: `tick` keeps the object alive, and proves that this thread holds the interpreter lock.
    unsafe { pyo3::ffi::Py_REFCNT(tick.as_ptr()) == 1 }
}

/// Read the further causes of a result. None if there are none.
fn further(
    taints: Option<&Bound<'_, PyAny>>,
    labels: Option<&Bound<'_, PyAny>>,
    parents: Option<&Bound<'_, PyAny>>,
) -> PyResult<Option<Box<Further>>> {
    let mut further = Further::default();
    let mut all = Inherited::default();
    if let Some(taints) = taints {
        all.taints = taint_bits(taints.py(), taints)?;
    }
    if let Some(labels) = labels {
        all.labels = texts(labels.py(), labels, "labels")?;
    }
    if let Some(parents) = parents {
        for parent in parents.try_iter()? {
            let parent = parent?;
            let event = parent.cast::<Event>().ok().map(|event| &event.get().inner);
            if let Some(event) = event {
                all.add_parent(event);
            }
            match event.filter(|event| event.is_intermediate) {
                Some(event) => further.parents.extend_from_slice(&event.parents),
                None => further.parents.push(id(&parent)?.range()),
            }
        }
    }
    further.taints = all.taints;
    further.labels = all.labels;
    further.correlation = all.correlation.agreed();
    let any = further.taints != 0 || !further.labels.is_empty() || !further.parents.is_empty();
    Ok(any.then(|| Box::new(further)))
}

/// What a tick may emit. It is a copy, because no tick is borrowed while Python code encodes a value.
pub(super) struct Limits {
    refused: u128,
    taints: u64,
    emitted: usize,
}

impl Limits {
    /// Check and encode a value for an output.
    #[inline]
    pub(super) fn encode(
        &self,
        step: &Bound<'_, StepBase>,
        port: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
    ) -> PyResult<Emit> {
        let Some(output) = step.get().output(port) else {
            return Err(complaint(step, "no_output", port));
        };
        let route = step.get().outputs[output].route.get();
        if self.refused >> output & 1 == 1 {
            return Err(tainted(step.py(), &route.text, self.taints));
        }
        if self.emitted >= EMITS_MAX {
            let count = self.emitted.into_pyobject(step.py())?;
            return Err(complaint(step, "too_many", &count));
        }
        let payload = encode(route, value)?;
        Ok(Emit {
            output,
            payload,
            key: None,
            further: None,
        })
    }
}

impl TickBase {
    #[inline]
    fn step<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, StepBase>> {
        let step = self.step.as_ref().map(|step| step.bind(py).clone());
        step.ok_or_else(|| PyValueError::new_err("only a network can make a tick"))
    }

    pub(super) fn limits(&self) -> Limits {
        Limits {
            refused: self.refused,
            taints: self.inputs.taints(),
            emitted: self.results.len(),
        }
    }

    /// Whether the tick has ended with `done`, and needs nothing but a commit.
    pub(super) fn is_simply_done(&self) -> bool {
        self.over && self.extras.is_none()
    }

    /// Return the step and the limits, unless the tick has ended.
    #[inline]
    fn open<'py>(slf: &Bound<'py, Self>) -> PyResult<(Bound<'py, StepBase>, Limits)> {
        let this = slf.try_borrow()?;
        let (step, limits, over) = (this.step(slf.py())?, this.limits(), this.over);
        drop(this);
        if over {
            return Err(complaint(&step, "ended", slf));
        }
        Ok((step, limits))
    }

    /// Borrow the tick to add results. It may have ended while Python code encoded them, also in another thread.
    #[inline]
    fn still_open<'py>(
        slf: &Bound<'py, Self>,
        step: &Bound<'py, StepBase>,
    ) -> PyResult<PyRefMut<'py, Self>> {
        let this = slf.try_borrow_mut()?;
        if this.over {
            drop(this);
            return Err(complaint(step, "ended", slf));
        }
        Ok(this)
    }

    /// Emit all values, given as (output, value), and end the tick. On an error, nothing has changed.
    pub(super) fn done<'a, 'py: 'a>(
        slf: &Bound<'py, Self>,
        outputs: impl Iterator<Item = (Borrowed<'a, 'py, PyAny>, Borrowed<'a, 'py, PyAny>)>,
    ) -> PyResult<()> {
        let (step, limits) = Self::open(slf)?;
        // A single result needs no allocation.
        let (mut earlier, mut last) = (Vec::new(), None);
        for (port, value) in outputs {
            if let Some(result) = last.replace(limits.encode(&step, &port, &value)?) {
                earlier.push(result);
            }
        }
        let mut this = Self::still_open(slf, &step)?;
        for result in earlier {
            this.keep(step.get(), result);
        }
        if let Some(result) = last {
            this.keep(step.get(), result);
        }
        this.over = true;
        Ok(())
    }

    #[inline]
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
            id_text(&self.inputs.id())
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
        let port = self.inputs.port().and_then(|at| step.get().inputs.get(at));
        Ok(port.map_or_default(|port| port.name.clone()))
    }

    /// The names of the inputs that have an event in this tick.
    #[getter]
    fn ports(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let step = self.step(py)?;
        let ports = self
            .inputs
            .ids()
            .filter_map(|(at, _)| step.get().inputs.get(at));
        Ok(ports.map(|port| port.name.clone()).collect())
    }

    /// Return the event of an input, with its envelope. A lazy payload is fetched when its `value` is read.
    ///
    /// :param port: the input, or its name
    /// :raises `WiringError`: if the actor has no such input, or the input has no event in this tick
    fn event(slf: &Bound<'_, Self>, port: &Bound<'_, PyAny>) -> PyResult<Event> {
        let step = slf.try_borrow()?.step(slf.py())?;
        let found = step
            .get()
            .input(port)
            .and_then(|at| Some((at, slf.borrow().inputs.event(at)?)));
        let (at, event) = found.ok_or_else(|| complaint(&step, "no_input", port))?;
        let mut event = Event::new(event, step.get().inputs[at].route.clone_ref(slf.py()));
        if event.inner.is_lazy() {
            event.fetcher = Some(step.into_any().unbind());
        }
        Ok(event)
    }

    fn __getitem__(slf: &Bound<'_, Self>, port: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let this = slf.try_borrow()?;
        let step = this.step(slf.py())?;
        let found = step
            .get()
            .input(port)
            .and_then(|at| Some((at, this.inputs.payload(at)?.clone())));
        drop(this);
        let Some((at, payload)) = found else {
            return Self::event(slf, port)?.value(slf.py());
        };
        decode(slf.py(), step.get().inputs[at].route.get(), &payload)
    }

    /// Emit a value. It is sent when the tick is complete, in the order of the calls.
    ///
    /// :param port: the output, or its name
    /// :param key: replaces the key of the tick. The `full_key` of an event with a device also replaces the device
    /// :param taints: taints besides those of the inputs, such as those of earlier events in the state
    /// :param labels: labels besides those of the inputs
    /// :param parents: earlier events, or their ids, that the value also depends on. An event adds its taints and
    ///     labels, and its correlation id if the tick has none. In a pipeline, prefer events: an id leads to the
    ///     stored inputs only while the port retains its event
    /// :raises `EncodeError`: if the value does not fit the type of the output
    /// :raises `TaintExceeded`: if the taints of the inputs exceed the declared bound of the output
    /// :raises `QueueFull`: if the tick has emitted 1,048,576 values
    /// :raises `WiringError`: if the actor has no such output, or the tick has ended
    #[pyo3(signature = (port, value, *, key = None, taints = None, labels = None, parents = None))]
    fn emit(
        slf: &Bound<'_, Self>,
        port: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        key: Option<&Bound<'_, PyAny>>,
        taints: Option<&Bound<'_, PyAny>>,
        labels: Option<&Bound<'_, PyAny>>,
        parents: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let (step, limits) = Self::open(slf)?;
        let mut result = limits.encode(&step, port, value)?;
        result.key = key.map(crate::keys::given_key).transpose()?.flatten();
        result.further = further(taints, labels, parents)?;
        Self::still_open(slf, &step)?.keep(step.get(), result);
        Ok(())
    }
}

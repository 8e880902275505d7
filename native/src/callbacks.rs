//! Python functions that the graph calls: observers, functions of stages, and wakeups of readers.

use std::slice;

use meshfold_core::engine::{Outcome, SideItem};
use meshfold_core::event::Event;
use meshfold_core::item::Item;
use meshfold_core::item::Regrouping;
use meshfold_core::value::{UNVALIDATED, Value};
use pyo3::exceptions::{PyException, PyValueError};
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyTuple};

use crate::codec::{decode, encode};
use crate::fresh_context::FreshContext;
use crate::graph::GraphBase;
use crate::observers::call_observer;
use crate::route::RouteBase;
use crate::values::{give, instant, take, take_key};

/// What to call for an edge or a node.
pub(crate) enum Callback {
    Observe(Py<PyAny>),
    Node(Functions),
    Wake(Option<Py<PyAny>>),
    /// A mailbox: the function that wakes its consumers, and the file for events that do not fit into memory.
    Mail(Py<PyAny>, Option<crate::mailbox::Spill>),
}

impl Callback {
    /// The function that wakes a reader or a worker.
    pub(crate) fn wake(&self) -> Option<&Py<PyAny>> {
        match self {
            Self::Wake(wake) => wake.as_ref(),
            Self::Mail(wake, _) => Some(wake),
            Self::Node(functions) => functions.hook(CallKind::Wake),
            Self::Observe(_) => None,
        }
    }

    /// Show every reference to a Python object to the garbage collector.
    pub(crate) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        match self {
            Self::Observe(call) => visit.call(call),
            Self::Wake(call) => visit.call(call),
            Self::Mail(call, spill) => {
                visit.call(call)?;
                spill.iter().try_for_each(|spill| visit.call(&spill.log))
            }
            Self::Node(functions) => {
                for function in functions.stages.iter().flatten() {
                    visit.call(&function.call)?;
                }
                if let Some((_, sink)) = &functions.sink {
                    visit.call(sink)?;
                }
                visit.call(&functions.observer)
            }
        }
    }
}

/// The Python functions of a node: those of each stage that calls Python, and the receiver of the results.
pub(crate) struct Functions {
    /// The functions of each stage, in the order of calls. If a stage has several, they map and filter; only the first
    /// may be a `Spread`.
    pub(crate) stages: Vec<Vec<Function>>,
    pub(crate) sink: Option<(u32, Py<RouteBase>)>,
    pub(crate) observer: Option<Py<PyAny>>,
}

/// How a function is called and what its result means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// The result replaces the value.
    Map,
    /// The value passes if the result is true.
    Filter,
    /// The result is iterated, and each item passes.
    FlatMap,
    /// The result becomes the key, and the device is removed. The value stays.
    Key,
    /// Like `Key`, but the device stays.
    KeyPerDevice,
    /// The result is paired with the value, and the next stage makes it the key.
    KeyOfWriters,
    /// The result becomes the device time in ns. The value stays.
    Time,
    /// Like `Map`, but called with the sides of a join as arguments.
    Spread,
    /// An `ActorStep`, which runs a tick of an actor.
    Tick,
    /// In no stage. Called when the inbox of an actor has work.
    Wake,
    /// In no stage. Called with the message and the event id of each failure of a stage.
    Failed,
    /// In no stage, and never called. It holds state for checkpoints.
    State,
}

pub(crate) struct Function {
    pub(crate) way: CallKind,
    pub(crate) call: Py<PyAny>,
}

impl CallKind {
    pub(crate) fn named(name: &str) -> PyResult<Self> {
        match name {
            "map" => Ok(Self::Map),
            "filter" => Ok(Self::Filter),
            "flat_map" => Ok(Self::FlatMap),
            "spread" => Ok(Self::Spread),
            "tick" => Ok(Self::Tick),
            "wake" => Ok(Self::Wake),
            "failed" => Ok(Self::Failed),
            "state" => Ok(Self::State),
            "key" => Ok(Self::Key),
            "key_per_device" => Ok(Self::KeyPerDevice),
            "key_of_writers" => Ok(Self::KeyOfWriters),
            "time" => Ok(Self::Time),
            _ => Err(PyValueError::new_err(format!(
                "unknown way to call a function: {name}"
            ))),
        }
    }
}

/// Turn an exception into a failure of its item. Exceptions that end the program, such as `KeyboardInterrupt`, are kept
/// in `interrupted`.
pub(crate) fn failed(
    py: Python<'_>,
    failure: PyErr,
    interrupted: &mut Option<PyErr>,
) -> Option<String> {
    if failure.is_instance_of::<PyException>(py) {
        return Some(failure.to_string());
    }
    crate::lazy::interrupt(py, failure, interrupted);
    None
}

/// The outcome of a call that raised an exception.
pub(crate) fn raised(why: Option<String>) -> Outcome {
    why.map_or(Outcome::Discard, Outcome::Failed)
}

/// The outcome of a call. Exceptions that are not an `Exception`, such as `KeyboardInterrupt`, are kept until the turn
/// is over.
pub(crate) fn outcome_of(
    py: Python<'_>,
    result: PyResult<Outcome>,
    interrupted: &mut Option<PyErr>,
) -> Outcome {
    result.unwrap_or_else(|failure| raised(failed(py, failure, interrupted)))
}

/// Whether the functions of a stage take the sides of a join as arguments.
pub(crate) fn takes_sides(stage: &[Function]) -> bool {
    stage
        .first()
        .is_some_and(|function| function.way == CallKind::Spread)
}

/// Pass a value, or the sides of a join, through the functions of a stage. Return None if a filter dropped it.
#[inline]
pub(crate) fn pass<'py>(
    py: Python<'py>,
    stage: &[Function],
    args: &[Bound<'py, PyAny>],
) -> PyResult<Option<Bound<'py, PyAny>>> {
    let mut made = None;
    if args.len() > 1 && !takes_sides(stage) {
        made = Some(PyTuple::new(py, args)?.into_any());
    }
    for function in stage {
        let args = made.as_ref().map_or(args, slice::from_ref);
        let context = FreshContext::new(py)?;
        let result = context.call(&function.call, args)?;
        if function.way == CallKind::FlatMap {
            // The body of a generator runs only now.
            let collect = py.get_type::<PyTuple>().into_any().unbind();
            made = Some(context.call(&collect, &[result])?);
        } else if function.way != CallKind::Filter {
            made = Some(result);
        } else if !result.is(PyBool::new(py, true)) && !result.is_truthy()? {
            return Ok(None);
        }
    }
    Ok(made.or_else(|| args.first().cloned()))
}

impl GraphBase {
    /// Convert a value of the engine to a Python object.
    pub(crate) fn given<'py>(&self, py: Python<'py>, value: &Value) -> PyResult<Bound<'py, PyAny>> {
        let value = give(py, value, self)?;
        Ok(value.into_bound(py))
    }

    /// Whether the lazy payload of an event can go to a route unopened, which needs the same schema.
    fn can_forward(&self, py: Python<'_>, event: &Event, sink: &RouteBase) -> bool {
        let source = self.state().route_of(py, event);
        source.is_some_and(|source| source.get().schema_id == sink.schema_id)
    }

    /// Encode an item of a side output with the schema of its route. `Err` holds the exception.
    pub(crate) fn encode_side(&self, py: Python<'_>, side: &SideItem) -> PyResult<Outcome> {
        let Some(route) = self.route_at(py, side.route as u32) else {
            return Ok(Outcome::Discard);
        };
        let payload = match &side.item.value {
            Value::Encoded(payload, UNVALIDATED, _) => {
                decode(py, route.get(), payload)?;
                payload.clone()
            }
            Value::Lazy(event) if self.can_forward(py, event, route.get()) => {
                return Ok(Outcome::Value(Value::Forwarded(event.clone())));
            }
            value => encode(route.get(), &self.given(py, value)?)?,
        };
        Ok(Outcome::Value(Value::encoded(payload)))
    }
}

impl Functions {
    /// Like `run`, in a span if the item is sampled. `at` has the node and the stage.
    #[inline]
    pub(crate) fn run_item(
        &self,
        py: Python<'_>,
        graph: &GraphBase,
        function: Option<usize>,
        at: (u32, usize),
        item: &Item,
    ) -> PyResult<Outcome> {
        let run = || self.run(py, graph, function, &item.value);
        if !item.lineage.sampled {
            run()
        } else if function.is_some() || self.observer.is_some() {
            graph.in_span(py, at, item, run)
        } else {
            // Encoding a result is worth a span only if it fails.
            run().or_else(|error| graph.in_span(py, at, item, || Err(error)))
        }
    }

    /// Run a function on a value. Without a function, encode the value for the sink or pass it to the observer. `Err`
    /// holds the exception.
    pub(crate) fn run(
        &self,
        py: Python<'_>,
        graph: &GraphBase,
        function: Option<usize>,
        value: &Value,
    ) -> PyResult<Outcome> {
        let Some(function) = function else {
            return self.end(py, graph, value);
        };
        match (value, self.stages.get(function)) {
            (Value::List(sides), Some(stage)) if takes_sides(stage) => {
                let sides: PyResult<Vec<_>> =
                    sides.iter().map(|side| graph.given(py, side)).collect();
                self.call(py, graph, function, &sides?)
            }
            _ => self.call(py, graph, function, &[graph.given(py, value)?]),
        }
    }

    /// Run the functions of a stage on a value, or on the sides of a join. `Err` holds the exception.
    pub(crate) fn call<'py>(
        &self,
        py: Python<'py>,
        graph: &GraphBase,
        function: usize,
        args: &[Bound<'py, PyAny>],
    ) -> PyResult<Outcome> {
        let Some(stage) = self.stages.get(function) else {
            return Ok(Outcome::Discard);
        };
        let Some(made) = pass(py, stage, args)? else {
            return Ok(Outcome::Discard);
        };
        Ok(match stage.last().map(|function| function.way) {
            Some(way @ (CallKind::Key | CallKind::KeyPerDevice | CallKind::KeyOfWriters)) => {
                let key = take_key(&made, &graph.deferred_drops)?;
                let how = match way {
                    CallKind::KeyPerDevice => Regrouping::PerDevice,
                    CallKind::KeyOfWriters => Regrouping::Paired,
                    _ => Regrouping::Shared,
                };
                Outcome::Key(key, how)
            }
            Some(CallKind::Time) => Outcome::Time(instant(&made)?),
            Some(CallKind::FlatMap) => {
                let items = made
                    .try_iter()?
                    .map(|item| Ok(take(&item?, &graph.deferred_drops)));
                Outcome::Values(items.collect::<PyResult<_>>()?)
            }
            _ => Outcome::Value(take(&made, &graph.deferred_drops)),
        })
    }

    /// Return the function of an actor that is called in this way.
    pub(crate) fn hook(&self, way: CallKind) -> Option<&Py<PyAny>> {
        let found = self
            .stages
            .iter()
            .flatten()
            .find(|function| function.way == way);
        found.map(|function| &function.call)
    }

    /// Return the `ActorStep`, if this node is an actor that has one.
    pub(crate) fn step(&self) -> Option<&Py<PyAny>> {
        let first = self.stages.first()?.first()?;
        (first.way == CallKind::Tick).then_some(&first.call)
    }

    fn end(&self, py: Python<'_>, graph: &GraphBase, value: &Value) -> PyResult<Outcome> {
        if let (Value::Lazy(event), Some((_, sink)), None) = (value, &self.sink, &self.observer)
            && graph.can_forward(py, event, sink.get())
        {
            return Ok(Outcome::Value(Value::Forwarded(event.clone())));
        }
        let value = &graph.given(py, value)?;
        if let Some(observer) = &self.observer {
            call_observer(observer, value)?;
        }
        match &self.sink {
            Some((index, sink)) => {
                let payload = encode(sink.get(), value)?;
                Ok(Outcome::Value(Value::Encoded(payload, *index, false)))
            }
            None => Ok(Outcome::Discard),
        }
    }
}

//! Operators of the graph: install them from a description and functions, and list them.

use meshfold_core::engine::Uninstallable;
use meshfold_core::node::{Description, Spec};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};

use crate::callbacks::{CallKind, Callback, Function, Functions};
use crate::convert::{cycle, reasons};
use crate::errors::error;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::rows::{InputInfo, OperatorInfo, OutputInfo, StageInfo, StageTraits};
use crate::turn::closed;

impl GraphBase {
    pub(crate) fn install_node(
        &self,
        py: Python<'_>,
        spec: &str,
        routes: &[Bound<'_, RouteBase>],
        functions: Vec<Vec<(String, Py<PyAny>)>>,
        observer: Option<Py<PyAny>>,
    ) -> PyResult<u32> {
        let wrong = |why: &str| {
            error(
                py,
                "WiringError",
                why,
                "see the operator's documentation",
                ("item", why),
            )
        };
        let spec: Spec = serde_json::from_str(spec).map_err(|why| wrong(&why.to_string()))?;
        let indices: PyResult<Vec<_>> = routes.iter().map(|route| self.index(py, route)).collect();
        let indices = indices?;
        let mut stages = Vec::with_capacity(functions.len());
        for run in functions {
            let named = |(way, call): (String, Py<PyAny>)| {
                Ok(Function {
                    way: CallKind::named(&way)?,
                    call,
                })
            };
            let functions: PyResult<Vec<_>> = run.into_iter().map(named).collect();
            stages.push(functions?);
        }
        let sink = spec
            .sink
            .and_then(|place| routes.get(place).zip(indices.get(place)));
        let sink = sink.map(|(route, index)| (*index as u32, route.clone().unbind()));
        let functions = Functions {
            stages,
            sink,
            observer,
        };
        let now = self.clock.now(py)?;
        let mut state = self.state();
        if state.engine.is_closed() {
            drop(state);
            return Err(closed(py, &spec.name));
        }
        state.engine.read_clocks(now);
        let installed = state.engine.install(&spec, &indices);
        match installed {
            Ok(id) => {
                self.set_callback(&mut state, id, Callback::Node(functions));
                drop(state);
                self.run(py)?;
                let due = self.state().engine.due();
                self.ring_at(py, due)?;
                Ok(id)
            }
            Err(why) => {
                drop(state);
                Err(match why {
                    Uninstallable::Build(why) => wrong(&format!("{}: {}", spec.name, why.0)),
                    Uninstallable::Cycle(source) => {
                        let place = indices.iter().position(|index| *index == source);
                        cycle(py, &routes[place.unwrap_or(0)].get().text)
                    }
                })
            }
        }
    }
}

fn describe(py: Python<'_>, graph: &GraphBase, node: Description) -> PyResult<OperatorInfo> {
    let route = |index: usize| {
        let found = graph.route_at(py, index as u32);
        found.ok_or_else(|| PyValueError::new_err("an operator refers to an unknown route"))
    };
    let load = py.import("json")?.getattr("loads")?;
    let mut stages = Vec::with_capacity(node.stages.len());
    for stage in &node.stages {
        let gauges = PyDict::new(py);
        for (name, metric) in &stage.gauges {
            gauges.set_item(name, metric)?;
        }
        let config = load.call1((&stage.with,))?;
        stages.push(StageInfo {
            kind: stage.kind.clone(),
            // A stage without configuration has `null`.
            config: config
                .cast_into::<PyDict>()
                .unwrap_or_else(|_| PyDict::new(py))
                .unbind(),
            gauges: gauges.unbind(),
            received: stage.received,
            keeps_device: stage.traits.keeps_device(),
            traits: Py::new(py, StageTraits::from(&stage.traits))?,
        });
    }
    let input = |(at, stage, port): &(usize, usize, &str)| {
        let port = (*port).to_owned();
        Ok(InputInfo {
            route: route(*at)?,
            stage: *stage,
            port,
        })
    };
    let side = |(stage, name, at): &(usize, &str, usize)| {
        let name = (*name).to_owned();
        Ok(OutputInfo {
            stage: *stage,
            name,
            route: route(*at)?,
        })
    };
    let inputs: PyResult<Vec<_>> = node.inputs.iter().map(input).collect();
    let sides: PyResult<Vec<_>> = node.sides.iter().map(side).collect();
    Ok(OperatorInfo {
        id: node.id,
        name: node.name.to_string(),
        label: node.label.to_string(),
        stages: PyTuple::new(py, stages)?.unbind(),
        inputs: PyTuple::new(py, inputs?)?.unbind(),
        sink: node.sink.map(route).transpose()?,
        sides: PyTuple::new(py, sides?)?.unbind(),
        emitted: node.emitted,
        failed: node.failed,
        dropped: reasons(py, &node.dropped)?.unbind(),
        edges: node.edges,
    })
}

/// Start a transcript of the graph, a hash over all its events.
#[pyfunction]
pub(crate) fn keep_transcript(graph: &GraphBase) {
    graph.state().engine.keep_transcript();
}

/// Return the transcript of a graph as (hash, number of events), or None if `keep_transcript` was not called.
#[pyfunction]
pub(crate) fn transcript<'py>(
    py: Python<'py>,
    graph: &GraphBase,
) -> Option<(Bound<'py, PyBytes>, u64)> {
    let (hash, events) = graph.state().engine.transcript()?.state();
    Some((PyBytes::new(py, &hash), events))
}

/// Install an operator from its JSON description and return its number. `functions` has one list of (kind of call,
/// callable) for each stage that calls Python.
#[pyfunction]
#[pyo3(signature = (graph, spec, routes, functions, observer))]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn install_operator(
    py: Python<'_>,
    graph: &GraphBase,
    spec: &str,
    routes: Vec<Bound<'_, RouteBase>>,
    functions: Vec<Vec<(String, Py<PyAny>)>>,
    observer: Option<Py<PyAny>>,
) -> PyResult<u32> {
    graph.install_node(py, spec, &routes, functions, observer)
}

/// Start or pause the timers of an operator. After starting them, call `advance`.
#[pyfunction]
pub(crate) fn run_timers(py: Python<'_>, graph: &GraphBase, id: u32, run: bool) -> PyResult<()> {
    let now = graph.clock.now(py)?;
    let engine = &mut graph.state().engine;
    engine.read_clocks(now);
    engine.run_timers(id, run);
    Ok(())
}

/// Return all operators with their stages, routes and counters, in the order they were installed.
#[pyfunction]
pub(crate) fn operators(py: Python<'_>, graph: &GraphBase) -> PyResult<Vec<OperatorInfo>> {
    let nodes = graph.state().engine.describe();
    nodes
        .into_iter()
        .map(|node| describe(py, graph, node))
        .collect()
}

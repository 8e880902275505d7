//! Saves and restores the state of one operator.

use std::collections::BTreeMap;

use meshfold_core::operator::{Extent, Rewrite};
use meshfold_core::payload::Payload;
use meshfold_core::value::object::{Object, unsaved_during};
use meshfold_core::value::translation::{Target, Translation};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::actors::in_turn;
use crate::buffer::content_of;
use crate::errors::error;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::values::prepare_saving;

/// Other threads run while a larger state is encoded.
const LARGE_BYTES: usize = 1 << 20;

/// What has become of a saved route: the route, and the function that converts its payloads if they need that.
type Successor<'py> = (Bound<'py, RouteBase>, Option<Bound<'py, PyAny>>);

/// Return the state of an operator, as bytes for each of its stages.
#[pyfunction]
pub(crate) fn save_operator<'py>(
    graph: &GraphBase,
    py: Python<'py>,
    id: u32,
) -> PyResult<Vec<Bound<'py, PyBytes>>> {
    graph.begin(py)?;
    let states = save(graph, py, id, "an operator", Extent::Whole)?;
    Ok(states.iter().map(|state| PyBytes::new(py, state)).collect())
}

/// Add the next rows of a round to the next layer of an operator. Returns the rest of the budget, and whether the
/// operator has finished the round.
#[pyfunction]
pub(crate) fn rewrite_operator(
    graph: &GraphBase,
    id: u32,
    begins: bool,
    budget: usize,
) -> (usize, bool) {
    let mut rewrite = Rewrite {
        begins,
        budget,
        is_finished: true,
    };
    graph.state().engine.rewrite_state(id, &mut rewrite);
    (rewrite.budget, rewrite.is_finished)
}

/// Note that the state of an operator is saved, and return its size. Its next layer of changes begins here. If it
/// `is_whole`, that takes long, and other threads run meanwhile.
#[pyfunction]
pub(crate) fn settle_operator(graph: &GraphBase, py: Python<'_>, id: u32, is_whole: bool) -> usize {
    let settle = || graph.state().engine.settle_state(id);
    if is_whole {
        py.detach(settle)
    } else {
        settle()
    }
}

/// Return the error for the state of the operator with this name.
pub(crate) fn unsavable(py: Python<'_>, name: &str, why: &str) -> PyErr {
    let what = format!("the state of {name} cannot be saved: {why}");
    let fix = "let the functions before it return numbers, texts, times, records, and lists or dicts of them";
    error(py, "WiringError", &what, fix, ("item", "state"))
}

/// Give Python objects in the state of an operator their bytes.
pub(crate) fn prepare_all(py: Python<'_>, name: &str, objects: &[Object]) -> PyResult<()> {
    objects.iter().try_for_each(|object| {
        prepare_saving(py, object).map_err(|why| {
            if why.is_instance_of::<PyTypeError>(py) {
                unsavable(py, name, &why.value(py).to_string())
            } else {
                why
            }
        })
    })
}

/// Return a layer of each stage of an operator. Python objects in it get their bytes first.
pub(crate) fn save(
    graph: &GraphBase,
    py: Python<'_>,
    id: u32,
    name: &str,
    extent: Extent,
) -> PyResult<Vec<Vec<u8>>> {
    let attempt = || {
        let encode = || unsaved_during(|| graph.state().engine.save(id, extent));
        let is_large = extent == Extent::Whole
            && (graph.state().engine.node(id)).is_some_and(|node| node.saved_bytes > LARGE_BYTES);
        let (saved, unsaved) = if is_large {
            py.detach(encode)
        } else {
            encode()
        };
        prepare_all(py, name, &unsaved)?;
        let states = saved.map_err(|why| unsavable(py, name, &why.0))?;
        PyResult::Ok(unsaved.is_empty().then_some(states))
    };
    if let Some(states) = attempt()? {
        return Ok(states);
    }
    let complete = || loop {
        if let Some(states) = attempt()? {
            return Ok(states);
        }
    };
    // Another thread could add objects as fast as they are prepared.
    if in_turn(graph) {
        complete()
    } else {
        graph.between_turns(py, complete)
    }
}

/// Return the index by which saved values name a route.
#[pyfunction]
pub(crate) fn route_index(graph: &GraphBase, r: &Bound<'_, RouteBase>) -> PyResult<usize> {
    graph.index(r.py(), r)
}

/// Restore the state of an operator from the layers of each stage, in pieces. `routes` has the saved routes by their
/// saved index. If a conversion raises, the state is unchanged.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn load_operator(
    graph: &GraphBase,
    py: Python<'_>,
    id: u32,
    states: Vec<Vec<PyBuffer<u8>>>,
    routes: BTreeMap<u32, Successor<'_>>,
) -> PyResult<()> {
    let states = states
        .iter()
        .map(|pieces| pieces.iter().map(content_of).collect());
    let states: Vec<Vec<&[u8]>> = states.collect::<PyResult<_>>()?;
    let mut translation = Translation::default();
    for (saved, (route, convert)) in &routes {
        let target = Target {
            index: graph.index(py, route)? as u32,
            codec: route.get().codec,
            changed: convert.is_some(),
        };
        translation.routes.insert(*saved, target);
    }
    load(graph, py, id, &states, &mut translation)?;
    if !translation.missing.is_empty() {
        for (saved, payload) in std::mem::take(&mut translation.missing) {
            if let Some((_, Some(convert))) = routes.get(&saved) {
                let data = convert.call1((PyBytes::new(py, &payload),))?;
                let converted = Payload::copy(data.cast::<PyBytes>()?.as_bytes());
                translation.converted.insert((saved, payload), converted);
            }
        }
        load(graph, py, id, &states, &mut translation)?;
    }
    // A restored actor may have ticks to run.
    graph.run(py)?;
    let due = graph.state().engine.due();
    graph.ring_at(py, due)
}

fn load(
    graph: &GraphBase,
    py: Python<'_>,
    id: u32,
    states: &[Vec<&[u8]>],
    translation: &mut Translation,
) -> PyResult<()> {
    let now = graph.clock.now(py)?;
    // A large state takes a second, in which other threads keep their leases.
    let loaded = py.detach(|| {
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        engine.load_translated(id, states, translation)
    });
    graph.deferred_drops.empty();
    let fix = "restore into the same operator";
    loaded.map_err(|why| error(py, "WiringError", &why.0, fix, ("item", "state")))
}

//! Publishes many values in one call, and calls functions for many values.
//!
//! A slice of values goes through the engine as a run of columns if the result is the same as with single events.
//! Otherwise its events are queued one by one. Each value passes all functions of a stage before the next value starts.
//! An exception drops only its own value.

use std::slice;
use std::sync::atomic::Ordering;

use meshfold_core::chunk::{Batch, Chunk, Column};
use meshfold_core::engine::{
    Input, Intake, Made, Moment, Outcome, Path, RUN_MAX, RunCall, RunInput,
};
use meshfold_core::key::without_device;
use meshfold_core::rows::Times;
use meshfold_core::value::Value;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyFloat;

use crate::callbacks::{
    CallKind, Callback, Function, Functions, failed, outcome_of, pass, takes_sides,
};
use crate::graph::{GraphBase, me};
use crate::many::Many;
use crate::route::RouteBase;
use crate::turn::Full;
use crate::values::take;

/// The part of a `publish_many` that is passed to the engine at once.
struct Slice<'a> {
    many: &'a Many,
    from: usize,
    to: usize,
    times: Option<&'a [i64]>,
    keys: Option<&'a [String]>,
    now: Moment,
}

impl Slice<'_> {
    fn time(&self, at: usize) -> i64 {
        self.times.map_or(self.now.wall, |times| times[at])
    }

    fn one(&self, at: usize) -> Input {
        Input {
            payload: Some(self.many.payload(at)),
            time: self.time(at),
            ingest: self.now.steady,
            key: self
                .keys
                .map(|keys| without_device(keys[at].as_str().into())),
            ..Input::default()
        }
    }

    fn run(&self, route: &RouteBase, index: usize, from: usize, to: usize) -> RunInput {
        let (values, bytes) = self.many.column(from, to, route.codec, index);
        let key = |key: &String| without_device(key.as_str().into());
        RunInput {
            values,
            len: to - from,
            bytes,
            times: self.times.map_or(Times::Same(self.now.wall), |times| {
                Times::Each(times[from..to].to_vec())
            }),
            keys: self
                .keys
                .map(|keys| keys[from..to].iter().map(key).collect()),
            ingest: self.now.steady,
        }
    }
}

impl GraphBase {
    /// Publish many values in order. Return the numbers of the first and the last event.
    pub(crate) fn publish_slices(
        &self,
        py: Python<'_>,
        r: &Bound<'_, RouteBase>,
        values: &Bound<'_, PyAny>,
        times: Option<&[i64]>,
        keys: Option<&[String]>,
    ) -> PyResult<(u64, u64)> {
        let route = r.get();
        let mut many = Many::take(py, route, values)?;
        let count = many.len();
        for given in [times.map(<[_]>::len), keys.map(<[_]>::len)]
            .into_iter()
            .flatten()
        {
            if given != count {
                return Err(PyValueError::new_err(
                    "times and keys need one entry for each value",
                ));
            }
        }
        let now = self.clock.now(py)?;
        let number = self.number.load(Ordering::Acquire);
        let index = if let Some(index) = route.place(number) {
            index
        } else {
            let (index, _) = self.admit(py, r, |upcast| {
                let payloads = (0..count).map(|at| upcast(&many.payload(at)));
                many = Many::Payloads(payloads.collect::<PyResult<_>>()?);
                Ok(())
            })?;
            index
        };
        if times.is_some() {
            self.state().engine.note_given_times(index);
        }
        let mut numbers = None;
        for from in (0..count).step_by(RUN_MAX) {
            let slice = Slice {
                many: &many,
                from,
                to: count.min(from + RUN_MAX),
                times,
                keys,
                now,
            };
            let (first, last) = self.publish_slice(py, route, index, &slice)?;
            numbers = Some((numbers.map_or(first, |(first, _)| first), last));
        }
        Ok(numbers.unwrap_or((0, 0)))
    }

    fn publish_slice(
        &self,
        py: Python<'_>,
        route: &RouteBase,
        index: usize,
        slice: &Slice<'_>,
    ) -> PyResult<(u64, u64)> {
        let mut numbers = None;
        let mut note = |first, last| {
            numbers = Some((numbers.map_or(first, |(first, _)| first), last));
        };
        let mut at = slice.from;
        while at < slice.to {
            let started = py.detach(|| self.start_run(route, index, slice, at));
            if let Some((first, count)) = started.filter(|started| started.1 > 0) {
                note(first, first + count as u64 - 1);
                at += count;
                self.turn(py, self.state(), None)?;
                continue;
            }
            // Publish single events: the next one if its trace is recorded, else the rest of the slice.
            let until = if started.is_some() { at + 1 } else { slice.to };
            self.submit(py, &route.text, Full::Wait, |engine| {
                while at < until {
                    engine.read_clocks(slice.now);
                    let seq = engine.publish(index, slice.one(at))?.seq;
                    note(seq, seq);
                    at += 1;
                }
                Ok(())
            })?;
        }
        Ok(numbers.unwrap_or((0, 0)))
    }

    /// Start a run with the rest of a slice, or with its first part. Return the first number and the number of values.
    /// This thread then owns the turn. A count of 0 means that the next event must be published alone.
    fn start_run(
        &self,
        route: &RouteBase,
        index: usize,
        slice: &Slice<'_>,
        from: usize,
    ) -> Option<(u64, usize)> {
        let mut state = self.state();
        if state.owner != 0 {
            return None;
        }
        let intake = Intake::Values(slice.to - from);
        let Path::Columns(count) = state.engine.path_of(index, intake, slice.now.steady) else {
            return None;
        };
        if count == 0 {
            return Some((0, 0));
        }
        state.engine.read_clocks(slice.now);
        let mut input = Some(slice.run(route, index, from, from + count));
        let first = state.engine.publish_run(index, &mut input)?;
        state.owner = me();
        Some((first, count))
    }

    /// Call a function for the items of a run.
    pub(crate) fn apply_run(
        &self,
        py: Python<'_>,
        callback: Option<&Callback>,
        call: RunCall,
        interrupted: &mut Option<PyErr>,
    ) {
        let discard =
            |batch: &Batch| Made::Each((0..batch.len()).map(|_| Outcome::Discard).collect());
        let made = match callback {
            Some(Callback::Node(functions)) => {
                let work = |batch| functions.run_batch(py, self, &call, batch, interrupted);
                call.batches.iter().map(work).collect()
            }
            _ => call.batches.iter().map(discard).collect(),
        };
        self.state().engine.resume_run(call, made);
        self.deferred_drops.empty();
    }
}

impl Functions {
    fn run_batch(
        &self,
        py: Python<'_>,
        graph: &GraphBase,
        call: &RunCall,
        batch: &Batch,
        interrupted: &mut Option<PyErr>,
    ) -> Made {
        let (function, at) = (call.function, (call.node, call.stage));
        let stage = function.and_then(|function| self.stages.get(function));
        if let (Batch::Chunk(chunk), Some(stage)) = (batch, stage)
            && let Some(columns) = columns(py, graph, chunk, stage)
        {
            return through(py, graph, stage, (&columns, chunk.len()), interrupted);
        }
        let mut one = |result| outcome_of(py, result, interrupted);
        Made::Each(match batch {
            Batch::Chunk(chunk) => (0..chunk.len())
                .map(|row| one(self.run(py, graph, function, &chunk.values.get(row))))
                .collect(),
            Batch::Items(items) => items
                .iter()
                .map(|(_, item)| one(self.run_item(py, graph, function, at, item)))
                .collect(),
            Batch::Mark(_) => Vec::new(),
        })
    }
}

/// One column of a chunk, whose entries can be converted to Python objects.
enum Part<'a, 'py> {
    Floats(&'a [f64]),
    Ints(&'a [i64]),
    Same(Bound<'py, PyAny>),
}

impl<'a, 'py> Part<'a, 'py> {
    fn of(py: Python<'py>, graph: &GraphBase, values: &'a Column) -> Option<Self> {
        match values {
            Column::Floats(floats) => Some(Self::Floats(floats)),
            Column::Ints(ints) => Some(Self::Ints(ints)),
            Column::Same(value) => graph.given(py, value).ok().map(Self::Same),
            _ => None,
        }
    }

    fn get(&self, py: Python<'py>, row: usize) -> PyResult<Bound<'py, PyAny>> {
        Ok(match self {
            Self::Floats(floats) => PyFloat::new(py, floats[row]).into_any(),
            Self::Ints(ints) => ints[row].into_pyobject(py)?.into_any(),
            Self::Same(same) => same.clone(),
        })
    }
}

/// The columns of a chunk as arguments for the functions of a stage. None if each row must be passed as a single item.
fn columns<'a, 'py>(
    py: Python<'py>,
    graph: &GraphBase,
    chunk: &'a Chunk,
    stage: &[Function],
) -> Option<Vec<Part<'a, 'py>>> {
    let (columns, joined) = match &chunk.values {
        Column::Zip(columns) => (&columns[..], true),
        column => (slice::from_ref(column), false),
    };
    let sides = takes_sides(stage);
    let maps = |function: &Function| matches!(function.way, CallKind::Map | CallKind::Filter);
    if (sides && !joined) || !stage[usize::from(sides)..].iter().all(maps) {
        return None;
    }
    let columns = columns.iter().map(|column| Part::of(py, graph, column));
    columns.collect()
}

/// Pass rows through the functions of a stage.
fn through<'py>(
    py: Python<'py>,
    graph: &GraphBase,
    stage: &[Function],
    (columns, len): (&[Part<'_, 'py>], usize),
    interrupted: &mut Option<PyErr>,
) -> Made {
    let (mut picks, mut faults) = (Vec::with_capacity(len), Vec::new());
    let mut made = Results::Floats(Vec::with_capacity(len));
    let mut args = Vec::with_capacity(columns.len());
    for row in 0..len {
        let result = if let [only] = columns {
            only.get(py, row).and_then(|arg| pass(py, stage, &[arg]))
        } else {
            args.clear();
            let put = |part: &Part<'_, 'py>| part.get(py, row).map(|arg| args.push(arg));
            let filled = columns.iter().try_for_each(put);
            filled.and_then(|()| pass(py, stage, &args))
        };
        match result {
            Ok(Some(value)) => {
                picks.push(row as u32);
                made.push(&value, graph);
            }
            Ok(None) => {}
            Err(failure) => {
                let why = failed(py, failure, interrupted);
                faults.extend(why.map(|why| (row as u32, why)));
            }
        }
    }
    let picks = (picks.len() < len).then_some(picks);
    Made::Column(picks, made.column(), faults)
}

/// The results of functions: floats as long as all results are floats.
enum Results {
    Floats(Vec<f64>),
    Values(Vec<Value>),
}

impl Results {
    fn push(&mut self, value: &Bound<'_, PyAny>, graph: &GraphBase) {
        match self {
            Self::Floats(floats) => {
                if let Ok(float) = value.cast_exact::<PyFloat>() {
                    floats.push(float.value());
                } else {
                    let mut values: Vec<_> = floats.drain(..).map(Value::Float).collect();
                    values.push(take(value, &graph.deferred_drops));
                    *self = Self::Values(values);
                }
            }
            Self::Values(values) => values.push(take(value, &graph.deferred_drops)),
        }
    }

    fn column(self) -> Column {
        match self {
            Self::Floats(floats) => Column::Floats(floats),
            Self::Values(values) => Column::of(values),
        }
    }
}

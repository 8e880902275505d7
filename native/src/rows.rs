//! The rows of a graph's listings: frozen objects with named fields.

use meshfold_core::counters::Counters;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple};

use crate::convert::reasons;
use crate::route::RouteBase;

/// Define a frozen class. Two objects are equal if all their fields are equal.
macro_rules! row {
    ($(#[$about:meta])* $name:ident { $($(#[$says:meta])* $field:ident: $kind:ty,)* } $($more:tt)*) => {
        $(#[$about])*
        #[pyclass(frozen, get_all, module = "meshfold_native")]
        pub(crate) struct $name { $($(#[$says])* pub(crate) $field: $kind,)* }

        #[pymethods]
        impl $name {
            fn __eq__(slf: &Bound<'_, Self>, other: &Bound<'_, PyAny>) -> PyResult<bool> {
                if !other.is_instance_of::<Self>() {
                    return Ok(false);
                }
                $(if !slf.getattr(stringify!($field))?.eq(other.getattr(stringify!($field))?)? {
                    return Ok(false);
                })*
                Ok(true)
            }

            fn __repr__(slf: &Bound<'_, Self>) -> PyResult<String> {
                let fields: Vec<Bound<'_, PyString>> = vec![$(slf.getattr(stringify!($field))?.repr()?,)*];
                let names = [$(stringify!($field),)*];
                let shown = names.iter().zip(&fields).map(|(name, field)| format!("{name}={field}"));
                Ok(format!("{}({})", stringify!($name), shown.collect::<Vec<_>>().join(", ")))
            }

            $($more)*
        }
    };
}

row! {
    /// The counters of one edge: `offered = delivered + sum(dropped) + pending`. `replayed` is counted separately.
    EdgeCounters {
        offered: u64,
        delivered: u64,
        /// lost events, by reason
        dropped: Py<PyDict>,
        pending: u64,
        replayed: u64,
    }

    #[new]
    #[pyo3(signature = (offered=0, delivered=0, dropped=None, pending=0, replayed=0))]
    fn new(
        py: Python<'_>,
        offered: u64,
        delivered: u64,
        dropped: Option<Py<PyDict>>,
        pending: u64,
        replayed: u64,
    ) -> Self {
        let dropped = dropped.unwrap_or_else(|| PyDict::new(py).unbind());
        Self { offered, delivered, dropped, pending, replayed }
    }

    /// The difference between both sides of the equation above. Anything but 0 is a bug.
    #[getter]
    fn unexplained(&self, py: Python<'_>) -> PyResult<i64> {
        let dropped = self.dropped.bind(py).values().iter();
        let dropped: i64 = dropped.map(|count| count.extract::<i64>()).sum::<PyResult<i64>>()?;
        Ok(self.offered.cast_signed() - self.delivered.cast_signed() - dropped - self.pending.cast_signed())
    }
}

row! {
    /// One edge of a graph: an observer, a stream, a connection, a tap, or an input of an operator.
    EdgeInfo {
        id: u32,
        name: String,
        kind: String,
        /// the route that it reads
        route: Py<RouteBase>,
        counters: Py<EdgeCounters>,
        /// the number of the operator that reads it, or None
        operator: Option<u32>,
    }
}

row! {
    /// One stage of an operator: its kind, its configuration, and current metrics such as depth or credit.
    StageInfo {
        kind: String,
        config: Py<PyDict>,
        gauges: Py<PyDict>,
        /// the events that it has received, from routes and from the stage before it
        received: u64,
        /// whether its results have the devices of their inputs
        keeps_device: bool,
        traits: Py<StageTraits>,
    }
}

row! {
    /// What a stage says about itself. See `meshfold_core::operator::traits`.
    StageTraits {
        keeps: String,
        values: String,
        broadcast: String,
        reads: Option<(String, Option<&'static str>)>,
        span_ns: i64,
        lookback_ns: i64,
        usual_reach_ns: i64,
        lookahead_ns: i64,
        is_stateless: bool,
        is_plain: bool,
        is_event_window: bool,
        waits_for_origins: bool,
        sets_time: bool,
        sets_key: bool,
        shares_keys: bool,
        selects: bool,
        takes_provisional: bool,
        chooses_results: bool,
        never_blocks: bool,
    }
}

row! {
    /// A route that an operator reads, with the stage and port that it enters.
    InputInfo {
        route: Py<RouteBase>,
        stage: usize,
        port: String,
    }
}

row! {
    /// An additional output of a stage, with the route that it writes.
    OutputInfo {
        stage: usize,
        name: String,
        route: Py<RouteBase>,
    }
}

row! {
    /// An installed operator, as shown in listings, manifests and diagrams.
    OperatorInfo {
        id: u32,
        name: String,
        label: String,
        /// a `StageInfo` for each stage, in order
        stages: Py<PyTuple>,
        /// an `InputInfo` for each input
        inputs: Py<PyTuple>,
        /// the route for results, or None if a function gets them
        sink: Option<Py<RouteBase>>,
        /// an `OutputInfo` for each additional output
        sides: Py<PyTuple>,
        emitted: u64,
        failed: u64,
        /// items lost inside the operator, by reason
        dropped: Py<PyDict>,
        /// numbers of the edges that it reads
        edges: Vec<u32>,
    }
}

row! {
    /// A remote producer of a route.
    ProducerInfo {
        producer: Py<pyo3::types::PyBytes>,
        incarnation: Py<pyo3::types::PyBytes>,
        counters: Py<EdgeCounters>,
        /// the number of the last event received
        last: u64,
        /// the first number that is counted, which is where this reader attached
        first: u64,
    }
}

row! {
    /// The credit of one edge with a limited window.
    CreditRow {
        edge: u32,
        /// the window in events
        capacity: usize,
        /// the window in payload bytes, or None if bytes are not counted
        bytes_max: Option<usize>,
        available: usize,
        available_bytes: Option<usize>,
        /// whether producers wait when nothing is available
        gate: bool,
        /// the overflow rule, or empty if there is none
        overflow: String,
        /// total number of events returned, and spent
        returned: u64,
        spent: u64,
        on_the_way: usize,
        /// producers that wait now, and how often a producer had to wait
        waiting: usize,
        waits: u64,
        rejected: u64,
    }
}

impl EdgeCounters {
    pub(crate) fn of(py: Python<'_>, c: &Counters) -> PyResult<Py<Self>> {
        let dropped = reasons(py, &c.dropped)?.unbind();
        let (offered, delivered, pending, replayed) =
            (c.offered, c.delivered, c.pending, c.replayed);
        Py::new(
            py,
            Self {
                offered,
                delivered,
                dropped,
                pending,
                replayed,
            },
        )
    }
}

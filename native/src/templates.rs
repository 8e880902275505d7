//! Failed ticks of native templates.

use meshfold_core::operator::inbox::Verdict;
use pyo3::prelude::*;

use crate::actors::in_turn;
use crate::graph::GraphBase;

/// Say what becomes of the failed tick of a template: `skip`, `dead`, `retry` after `pause` ns, `stop` or `resume`.
/// `failure` is counted first.
#[pyfunction]
#[pyo3(signature = (graph, id, verdict, pause=0, failure=None))]
pub(crate) fn settle_template(
    py: Python<'_>,
    graph: &GraphBase,
    id: u32,
    verdict: &str,
    pause: i64,
    failure: Option<&str>,
) -> PyResult<()> {
    if let Some(why) = failure {
        graph.state().engine.count_failure(id);
        graph.keep_failure(py, id, why);
    }
    let settle = || {
        let now = graph.clock.now(py)?;
        let verdict = match verdict {
            "skip" => Verdict::Done,
            "dead" => Verdict::Dead,
            "retry" => Verdict::Retry(now.steady.saturating_add(pause)),
            "stop" => Verdict::Stop,
            _ => Verdict::Return,
        };
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        engine.settle_template(id, verdict);
        Ok(())
    };
    if in_turn(graph) {
        settle()
    } else {
        graph.between_turns(py, settle)
    }
}

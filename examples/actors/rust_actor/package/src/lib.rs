//! Rainflow counting of load cycles, as in section 5.4.4 of ASTM E1049-85.

#[pyo3::pymodule]
mod _native {
    use pyo3::exceptions::PyValueError;
    use pyo3::prelude::*;

    const REVERSALS_MAX: usize = 4096;

    /// A range, and its count: 1 for a full cycle, or 0.5 for a half.
    type Cycle = (f64, f64);

    /// Adds a load to the uncounted reversals. Returns the remaining ones, and the completed cycles.
    #[pyfunction]
    fn count(mut reversals: Vec<f64>, load: f64) -> PyResult<(Vec<f64>, Vec<Cycle>)> {
        if !load.is_finite() {
            return Err(PyValueError::new_err("the load must be finite"));
        }
        match reversals[..] {
            [.., last] if last == load => {}
            [.., before, ref mut last] if (before < *last) == (*last < load) => *last = load,
            _ => reversals.push(load),
        }
        let mut cycles = Vec::new();
        while let [.., first, second, third] = reversals[..] {
            let range = (second - first).abs();
            if (third - second).abs() < range {
                break;
            }
            let start = reversals.len() - 3;
            let (points, count) = if start == 0 { (1, 0.5) } else { (2, 1.0) };
            reversals.drain(start..start + points);
            cycles.push((range, count));
        }
        if reversals.len() > REVERSALS_MAX {
            return Err(PyValueError::new_err("too many cycles are incomplete"));
        }
        Ok((reversals, cycles))
    }
}

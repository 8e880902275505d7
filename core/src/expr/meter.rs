//! Measures what an evaluation costs, so that a caller can limit it.

use super::document::json_of;
use super::{Expr, Fault, PathSegment};
use crate::item::Item;
use crate::value::Value;

/// The size of a value that is neither text nor bytes.
const SCALAR_BYTES: usize = 8;

/// Accounts for the steps of evaluations. A fault stops the evaluation.
pub(crate) trait Meter {
    /// Account for one step, without its operands. `result` is None if it has failed.
    fn step(&self, expr: &Expr, item: &Item, result: Option<&Value>) -> Result<(), Fault>;

    /// Account for the bytes that the next step will handle.
    fn reserve(&self, bytes: impl FnOnce() -> usize) -> Result<(), Fault>;

    /// Record that a local time was parsed. If clocks go back within hours of it, the function returns the distance
    /// to its other occurrence, which is 0 if it occurs only once. Return whether the caller chooses the occurrence.
    fn record_clock_change(&self, _distance_ns: impl FnOnce() -> Option<i64>) -> bool {
        false
    }
}

/// The meter that measures nothing.
pub(super) struct Unlimited;

impl Meter for Unlimited {
    #[inline]
    fn step(&self, _: &Expr, _: &Item, _: Option<&Value>) -> Result<(), Fault> {
        Ok(())
    }

    #[inline]
    fn reserve(&self, _: impl FnOnce() -> usize) -> Result<(), Fault> {
        Ok(())
    }
}

/// Return about how many bytes a copy of a value has.
pub(crate) fn size(value: &Value) -> usize {
    match value {
        Value::Str(text) => text.len(),
        Value::Bytes(bytes) | Value::Json(bytes) | Value::Encoded(bytes, ..) => bytes.len(),
        Value::List(values) => values.iter().map(|item| 1 + size(item)).sum(),
        _ => SCALAR_BYTES,
    }
}

/// Return about how many values a value has on all levels, including itself.
pub(crate) fn count_values(value: &Value) -> usize {
    if let Value::List(values) = value {
        return 1 + values.iter().map(count_values).sum::<usize>();
    }
    let mut count = 1;
    let (mut in_string, mut is_escaped) = (false, false);
    for byte in json_of(value).unwrap_or_default() {
        count += usize::from(!in_string && matches!(byte, b',' | b'[' | b'{'));
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
    }
    count
}

/// Return how many bytes of JSON are scanned to find the field at a path.
pub(crate) fn scanned_bytes(value: &Value, path: &[PathSegment]) -> usize {
    match (value, path) {
        (_, []) => 0,
        (Value::List(values), [PathSegment::Place(place), rest @ ..]) => values
            .get(*place)
            .map_or(0, |inner| scanned_bytes(inner, rest)),
        _ => json_of(value).map_or(0, <[u8]>::len),
    }
}

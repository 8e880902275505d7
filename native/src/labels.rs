//! Checks the labels of a batch of stored messages.

use meshfold_security::Label;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};

/// The text of a label, the secret of its route, and the subject and the size of its message.
type Labelled<'py> = (
    Bound<'py, PyString>,
    Bound<'py, PyBytes>,
    Bound<'py, PyString>,
    u64,
);
type Fields = ([u8; 8], u64, u64, u32, [u8; 32], [u8; 8], [u8; 4]);
type Rows = (u64, u64, u32, i64, i64, u64, u16, u16);

fn check(message: &Labelled<'_>) -> Option<(Fields, Option<Rows>)> {
    let (text, secret, subject, size_bytes) = message;
    let text = text.to_str().ok()?;
    let label = Label::check(text, secret.as_bytes(), subject.to_str().ok()?, *size_bytes)?;
    let fields = (
        label.writer,
        label.run,
        label.number,
        label.events,
        label.digest,
        label.incarnation,
        label.schema_tag,
    );
    let rows = label.rows.map(|rows| {
        (
            rows.first,
            rows.last,
            rows.events,
            rows.first_ms,
            rows.last_ms,
            rows.outbox,
            rows.part,
            rows.last_part,
        )
    });
    Some((fields, rows))
}

/// Return the fields and the rows of each valid label, and None for each other one.
#[pyfunction]
pub(crate) fn check_labels(
    messages: Vec<Option<Labelled<'_>>>,
) -> Vec<Option<(Fields, Option<Rows>)>> {
    messages
        .into_iter()
        .map(|message| check(&message?))
        .collect()
}

//! The durable stores. Waiting for the disk never holds the interpreter lock.

mod keyspace;
mod log;
mod replay;

pub(crate) use keyspace::KeyspaceBase;
pub(crate) use log::EventLogBase;
pub(crate) use replay::{derive_all, restore};

use meshfold_core::format_level::FormatLevel;
use meshfold_stores::error::StoreError;
use meshfold_stores::record;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors::raise;
use crate::event::Event;

/// Encode an event as bytes that `restore` accepts.
#[pyfunction]
pub(crate) fn pack_event<'py>(py: Python<'py>, event: &Event) -> Bound<'py, PyBytes> {
    let body = record::body(&Arc::new(event.inner.clone()), FormatLevel::FIRST);
    PyBytes::new(py, &body)
}

/// Convert an error of a store to an exception of `meshfold.core.errors`.
pub(crate) fn refused(py: Python<'_>, error: &StoreError) -> PyErr {
    let unavailable = |path: &std::path::Path, because: &str, what: String, fix: &str| {
        let path = path.display().to_string();
        raise(
            py,
            "StoreUnavailable",
            &what,
            fix,
            &[("path", &path), ("because", &because)],
        )
    };
    match error {
        StoreError::Full(path) => unavailable(
            path,
            "full",
            format!(
                "no space left to write {}; nothing of this call was stored",
                path.display()
            ),
            "free some space and call again",
        ),
        StoreError::Locked(path) => unavailable(
            path,
            "locked",
            format!("another writer has {} open", path.display()),
            "close it, or open an event log with take_over=True",
        ),
        StoreError::Unreadable(path, why) => unavailable(
            path,
            "unreadable",
            format!("{} cannot be used: {why}", path.display()),
            "check that it exists and belongs to this user",
        ),
        StoreError::Unsure(path, why) => unavailable(
            path,
            "unsure",
            format!(
                "it is unknown whether {} has the last write: {why}",
                path.display()
            ),
            "open it again, and read what it has",
        ),
        StoreError::Closed(path) => unavailable(
            path,
            "closed",
            format!("{} is not open for writing", path.display()),
            "open it with mode=\"write\"",
        ),
        StoreError::Damaged(path, offset, what) => raise(
            py,
            "StoreDamaged",
            &format!("{} is damaged at byte {offset}: {what}", path.display()),
            "restore it from a backup; nothing was changed",
            &[("path", &path.display().to_string()), ("offset", offset)],
        ),
        StoreError::Fenced(path, token, highest) => raise(
            py,
            "Fenced",
            &format!(
                "a newer writer of {} exists: token {highest}, ours is {token}",
                path.display()
            ),
            "stop writing; nothing of this call was acknowledged",
            &[
                ("name", &path.display().to_string()),
                ("token", token),
                ("highest", highest),
            ],
        ),
        StoreError::TooLarge(item, size, most) => raise(
            py,
            "TooLarge",
            &format!("a {item} of {size} exceeds the limit of {most}"),
            "store it in parts",
            &[("item", item), ("size_bytes", size), ("limit_bytes", most)],
        ),
        StoreError::TooMany(path, most) => unavailable(
            path,
            "files",
            format!(
                "{} has more than {most} files of an event log",
                path.display()
            ),
            "move the files away that do not belong to the log",
        ),
        StoreError::Schema(path, id, version, name) => raise(
            py,
            "SchemaMismatch",
            &format!(
                "{} has events of the schema {name} version {version}",
                path.display()
            ),
            "open it with that schema, or start another log",
            &[
                ("route", &path.display().to_string()),
                ("found", name),
                ("found_id", id),
            ],
        ),
    }
}

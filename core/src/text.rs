//! The limit of the texts in an event's envelope, such as its full key and its correlation id.
//!
//! A caller that states a longer text gets an error. The engine shortens those that it composes or finds in stored data,
//! in the same way everywhere, so that one text cannot make a batch or a report unreadable.

use std::borrow::Cow;
use std::sync::Arc;

use crate::hash::digest;

/// Maximum length of a text in bytes.
pub const TEXT_BYTES_MAX: usize = 4096;
/// The length of the end of a shortened text: `~` and 16 hex digits.
const SUFFIX_BYTES: usize = 17;

/// Return a text that is within the limit. A longer one ends with its digest, so different texts stay different.
#[inline]
pub fn fitted(text: &str) -> Cow<'_, str> {
    if text.len() <= TEXT_BYTES_MAX {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(shortened(text))
    }
}

/// Like `fitted`, in place.
pub fn fit(text: &mut Arc<str>) {
    if let Cow::Owned(short) = fitted(text) {
        *text = short.into();
    }
}

#[cold]
fn shortened(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(TEXT_BYTES_MAX - SUFFIX_BYTES)];
    format!("{start}~{:016x}", digest(&[text.as_bytes()]))
}

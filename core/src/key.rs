//! The full key of an event: its device and its key, as one text. So whatever keeps state or order for each full key
//! keeps it for each pair.
//!
//! | device | key | full key |
//! |---|---|---|
//! | none | `k` | `k`, or `␟␟k` if `k` begins with `␟` |
//! | `d` | none | `␟d` |
//! | `d` | `k` | `␟d␟k` |
//!
//! `␟` is U+001F. A device is not empty, and does not contain it. Every text is a valid full key.
//!
//! With one text, every table of states is per device and key without knowing it, so a new stage cannot forget the
//! device.

use std::sync::Arc;

use crate::text::fitted;

/// A full key. None stands for an event that has neither part.
pub type FullKey = Option<Arc<str>>;

/// Comes before each part.
pub const SEPARATOR: char = '\u{1f}';

/// Return the device and the key.
pub fn split(full: Option<&str>) -> (Option<&str>, Option<&str>) {
    let Some(parts) = full.and_then(|full| full.strip_prefix(SEPARATOR)) else {
        return (None, full);
    };
    match parts.split_once(SEPARATOR) {
        Some(("", key)) => (None, Some(key)),
        Some((device, key)) => (Some(device), Some(key)),
        None if parts.is_empty() => (None, full),
        None => (Some(parts), None),
    }
}

/// Return the full key of a device and a key.
pub fn join(device: Option<&str>, key: FullKey) -> FullKey {
    match (device, key) {
        (None, key) => key.map(without_device),
        (Some(device), None) => Some(format!("{SEPARATOR}{device}").into()),
        (Some(device), Some(key)) => Some(pair(device, &key)),
    }
}

/// Return the full key that has both parts.
pub fn pair(device: &str, key: &str) -> Arc<str> {
    format!("{SEPARATOR}{device}{SEPARATOR}{key}").into()
}

/// Return the full key of a key that has no device.
#[inline]
pub fn without_device(key: Arc<str>) -> Arc<str> {
    if key.starts_with(SEPARATOR) {
        format!("{SEPARATOR}{SEPARATOR}{key}").into()
    } else {
        key
    }
}

/// Return the device.
pub fn device(full: Option<&str>) -> Option<&str> {
    split(full).0
}

/// Return the key. Without a device, this allocates nothing.
pub fn key(full: &FullKey) -> FullKey {
    match full {
        Some(parts) if parts.starts_with(SEPARATOR) => split(Some(parts)).1.map(Arc::from),
        _ => full.clone(),
    }
}

/// Return a full key with the same device and another key.
pub fn replace_key(full: Option<&str>, key: FullKey) -> FullKey {
    join(device(full), key)
}

/// Whether a full key has both parts.
pub fn is_pair(full: Option<&str>) -> bool {
    matches!(split(full), (Some(_), Some(_)))
}

/// Whether a value of a table or a trigger with the full key `wide` applies to `full`. A missing part matches any.
pub fn covers(wide: Option<&str>, full: Option<&str>) -> bool {
    let (wide, full) = (split(wide), split(full));
    (wide.0.is_none() || wide.0 == full.0) && (wide.1.is_none() || wide.1 == full.1)
}

/// Iterate over the full keys that cover one, in order of precedence: itself, its device, its key, and None.
pub fn covering(full: &FullKey) -> impl Iterator<Item = FullKey> {
    let pair = match split(full.as_deref()) {
        (Some(device), Some(key)) => Some((device, key)),
        _ => None,
    };
    let parts = pair
        .into_iter()
        .flat_map(|(device, key)| [join(Some(device), None), join(None, Some(key.into()))]);
    let own = full.iter().cloned().map(Some);
    own.chain(parts).chain([None])
}

/// Describe a full key in a message.
pub fn describe(full: &str) -> String {
    match split(Some(full)) {
        (Some(device), Some(key)) => format!("key {key:?} of device {device:?}"),
        (Some(device), None) => format!("device {device:?}"),
        (None, key) => format!("key {:?}", key.unwrap_or_default()),
    }
}

/// Return a full key with the device that a placeholder stands for. A device that its producer has stated follows behind a
/// `/`, unless it begins like that already. So a producer cannot pose as another, and its own devices stay apart.
pub fn with_device(given: FullKey, device: &str) -> FullKey {
    let (own, key) = split(given.as_deref());
    let mut full = match own {
        // A task sets the device before the event enters its graph.
        Some(own) if begins_with(own, device) => return given,
        Some(own) => format!("{SEPARATOR}{device}/{own}"),
        None => format!("{SEPARATOR}{device}"),
    };
    if let Some(key) = key {
        full.push(SEPARATOR);
        full.push_str(key);
    }
    Some(fitted(&full).into())
}

fn begins_with(own: &str, device: &str) -> bool {
    own.strip_prefix(device)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

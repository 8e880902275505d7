//! The inputs of a template: which values they take, and in what form.

use serde::Deserialize;

use crate::expr::{document, plain};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Input {
    pub(super) name: String,
    /// The types of the values that the input takes, as `type_of` names them. Empty: all.
    takes: Vec<String>,
    /// Whether the value is the payload in base64, which is how JSON holds bytes.
    #[serde(default)]
    base64: bool,
}

impl Input {
    /// Return the value of an event.
    pub(super) fn open(&self, event: &Value) -> Result<Value, String> {
        let value = event.open();
        if self.base64
            && let Value::Bytes(payload) | Value::Encoded(payload, ..) = &value
        {
            return Ok(Value::text(&base64(payload)));
        }
        if !self.takes.is_empty() {
            let found = document::type_of(&plain(&value));
            if !self.takes.iter().any(|taken| taken == found) {
                let named = self.takes.iter().filter(|taken| *taken != "none");
                let takes = named.cloned().collect::<Vec<_>>().join(" or ");
                let name = &self.name;
                return Err(format!("the input {name} takes {takes}, not {found}"));
            }
        }
        Ok(value)
    }
}

/// RFC 4648, section 4.
fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let byte = |at| usize::from(group.get(at).copied().unwrap_or(0));
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        text.extend((0..=group.len()).map(|at| char::from(DIGITS[bits >> (18 - 6 * at) & 0x3f])));
        text.push_str(&"=="[group.len() - 1..]);
    }
    text
}

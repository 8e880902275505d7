//! Parses a payload as JSON, as text or as bytes.

use crate::expr::plain;
use crate::json;
use crate::payload::Payload;
use crate::value::Value;

/// Return the value of a payload, and why it is not JSON, if it is not.
pub(super) fn parse(payload: &[u8]) -> (Value, Option<json::Fault>) {
    let Ok(text) = std::str::from_utf8(payload) else {
        return (Value::Bytes(payload.into()), json::check(payload).err());
    };
    // Firmware adds byte order marks, and the terminators of C strings.
    let text = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches('\0')
        .trim();
    let Err(fault) = json::check(text.as_bytes()) else {
        return (plain(&Value::Json(Payload::copy(text.as_bytes()))), None);
    };
    if text.starts_with(['{', '[']) {
        let repaired = repair(text);
        if json::check(&repaired).is_ok() {
            return (Value::Json(repaired.into()), None);
        }
    }
    (Value::text(text), Some(fault))
}

/// Replace NaN and the infinities, which `printf` and Python write although JSON lacks them, by null.
/// Escape the control characters in strings.
fn repair(text: &str) -> Vec<u8> {
    let mut repaired = Vec::with_capacity(text.len());
    let (mut in_string, mut is_escaped) = (false, false);
    let in_word = |byte: &u8| byte.is_ascii_alphabetic() || *byte == b'-';
    for token in text.as_bytes().chunk_by(|a, b| in_word(a) && in_word(b)) {
        let word = token.strip_prefix(b"-").unwrap_or(token);
        let is_number = ["nan", "inf", "infinity"]
            .iter()
            .any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
        match token {
            [control @ 0..0x20] if in_string && !is_escaped => {
                repaired.extend_from_slice(format!("\\u{control:04x}").as_bytes());
            }
            _ if is_number && !in_string => repaired.extend_from_slice(b"null"),
            _ => repaired.extend_from_slice(token),
        }
        in_string ^= token == b"\"" && !is_escaped;
        is_escaped = token == b"\\" && !is_escaped;
    }
    repaired
}

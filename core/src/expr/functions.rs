//! The functions of expressions. To add one, add a line to `named`, and its name to `expression_text.py`.

use std::ops::RangeInclusive;

use super::document::{self, fields, items, type_of};
use super::meter::{count_values, size};
use super::ops::equal;
use super::rounding::{self, Mode};
use super::{Fault, MISSING, Op, aggregates, plain, strings, unfit};
use crate::number::Number;
use crate::payload::Payload;
use crate::value::Value;

/// A function. It gets as many arguments as `named` allows.
pub type Function = fn(&[Value]) -> Result<Value, Fault>;

/// Returns at most how many bytes a function handles for these arguments.
pub type Cost = fn(&[Value]) -> usize;

const MANY: usize = usize::MAX;

/// Return how many arguments a function takes, and the function.
pub(super) fn named(name: &str) -> Option<(RangeInclusive<usize>, Function)> {
    Some(match name {
        "sqrt" => (1..=1, sqrt),
        "sin" => (1..=1, |a| Ok(Value::Float(number(&a[0])?.float().sin()))),
        "cos" => (1..=1, |a| Ok(Value::Float(number(&a[0])?.float().cos()))),
        "atan2" => (2..=2, |a| {
            let (y, x) = (number(&a[0])?.float(), number(&a[1])?.float());
            Ok(Value::Float(y.atan2(x)))
        }),
        "floor" => (1..=1, |a| rounding::to_int(number(&a[0])?, Mode::Down)),
        "ceil" => (1..=1, |a| rounding::to_int(number(&a[0])?, Mode::Up)),
        "trunc" => (1..=1, |a| rounding::to_int(number(&a[0])?, Mode::Zero)),
        "round" => (1..=3, rounding::round),
        "fmod" => (2..=2, fmod),
        "length" => (1..=1, |a| length(&a[0]).map(Value::count)),
        "lower" => (1..=1, |a| Ok(Value::text(&text(&a[0])?.to_lowercase()))),
        "upper" => (1..=1, |a| Ok(Value::text(&text(&a[0])?.to_uppercase()))),
        "contains" => (2..=2, contains),
        "starts_with" => (2..=2, |a| {
            Ok(Value::Bool(text(&a[0])?.starts_with(text(&a[1])?)))
        }),
        "ends_with" => (2..=2, |a| {
            Ok(Value::Bool(text(&a[0])?.ends_with(text(&a[1])?)))
        }),
        "one_of" => (2..=MANY, |a| {
            Ok(Value::Bool(a[1..].iter().any(|one| equal(one, &a[0]))))
        }),
        "split" => (1..=2, strings::split),
        "strip" => (1..=1, |a| Ok(Value::text(text(&a[0])?.trim()))),
        "replace" => (3..=3, strings::replace),
        "slice" => (3..=3, strings::slice),
        "from_base64" => (1..=1, strings::from_base64),
        "from_hex" => (1..=1, strings::from_hex),
        "to_hex" => (1..=1, strings::to_hex),
        "unpack" => (2..=3, strings::unpack),
        "bit" => (2..=2, strings::bit),
        "to_int" => (1..=2, to_int),
        "to_float" => (1..=1, to_float),
        "to_ns" => (1..=1, to_ns),
        "to_bool" => (1..=1, to_bool),
        "to_text" => (1..=1, |a| match a[0] {
            Value::None => Ok(Value::None),
            _ => to_text(a),
        }),
        "to_json" => (1..=1, to_json),
        "from_json" => (1..=1, from_json),
        "type_of" => (1..=1, |a| Ok(Value::text(type_of(&a[0])))),
        "list" => (0..=MANY, |a| Ok(Value::List(a.into()))),
        "object" => (0..=MANY, object),
        "merge" => (2..=2, |a| {
            document::merged(fields(&a[0])?.into_iter().chain(fields(&a[1])?))
        }),
        "get" => (2..=2, get),
        "tail" => (1..=1, |a| {
            Ok(Value::List(items(&a[0])?.into_iter().skip(1).collect()))
        }),
        "sum" => (1..=1, aggregates::sum),
        "product" => (1..=1, aggregates::product),
        "min" => (1..=1, |a| aggregates::extreme(&a[0], Op::Min)),
        "max" => (1..=1, |a| aggregates::extreme(&a[0], Op::Max)),
        "mean" => (1..=1, aggregates::mean),
        "median" => (1..=1, aggregates::median),
        "std" => (1..=1, aggregates::std),
        "concat" => (1..=1, aggregates::concat),
        "first" => (1..=1, |a| {
            items(&a[0])?.into_iter().next().ok_or(aggregates::EMPTY)
        }),
        "last" => (1..=1, |a| items(&a[0])?.pop().ok_or(aggregates::EMPTY)),
        _ => return None,
    })
}

/// Return the cost of a function, unless its time and its result are proportional to its arguments.
pub(super) fn cost(name: &str) -> Option<Cost> {
    Some(match name {
        "replace" => |a| strings::replaced_bytes(a).unwrap_or(0),
        // A list or an object is parsed again for each item that it is compared with.
        "contains" => |a| match type_of(&a[1]) {
            "list" | "object" => count_values(&a[0]).saturating_mul(size(&a[1])),
            _ => 0,
        },
        _ => return None,
    })
}

pub(super) fn number(value: &Value) -> Result<Number, Fault> {
    super::ops::number(value).ok_or_else(|| unfit(value, "the value is not a number"))
}

pub(crate) fn text(value: &Value) -> Result<&str, Fault> {
    match value {
        Value::Str(text) => Ok(text),
        _ => Err(unfit(value, "the value is not a text")),
    }
}

/// Return bytes, or a text as UTF-8.
pub(crate) fn bytes(value: &Value) -> Result<&[u8], Fault> {
    match value {
        Value::Bytes(bytes) => Ok(bytes),
        Value::Str(text) => Ok(text.as_bytes()),
        _ => Err(unfit(value, "the value is neither bytes nor a text")),
    }
}

fn sqrt(args: &[Value]) -> Result<Value, Fault> {
    let float = number(&args[0])?.float();
    if float < 0.0 {
        return Err("the square root of a negative number");
    }
    Ok(Value::Float(float.sqrt()))
}

/// The remainder with the sign of the dividend.
fn fmod(args: &[Value]) -> Result<Value, Fault> {
    match (number(&args[0])?, number(&args[1])?) {
        (_, b) if b.float() == 0.0 => Err(super::ops::ZERO),
        (Number::Int(a), Number::Int(b)) => Ok(Value::Int(a.wrapping_rem(b))),
        (a, b) => Ok(Value::Float(a.float() % b.float())),
    }
}

fn length(value: &Value) -> Result<usize, Fault> {
    match (value, type_of(value)) {
        (Value::Str(text), _) => Ok(text.chars().count()),
        (Value::Bytes(bytes), _) => Ok(bytes.len()),
        (_, "list") => Ok(items(value)?.len()),
        (_, "object") => Ok(fields(value)?.len()),
        _ => Err(unfit(value, "the value has no length")),
    }
}

fn contains(args: &[Value]) -> Result<Value, Fault> {
    let (all, part) = (&args[0], &args[1]);
    Ok(Value::Bool(match type_of(all) {
        "text" => text(all)?.contains(text(part)?),
        "object" => document::field(&fields(all)?, text(part)?).is_some(),
        _ => items(all)?.iter().any(|item| equal(item, part)),
    }))
}

fn to_int(args: &[Value]) -> Result<Value, Fault> {
    if is_blank(&args[0]) {
        return Ok(Value::None);
    }
    if let [digits, base] = args {
        return strings::int_in_base(digits, base);
    }
    match &args[0] {
        Value::Str(text) => text
            .trim()
            .parse()
            .map(Value::Int)
            .map_err(|_| "the text is not an int of 64 bits"),
        other => rounding::to_int(number(other)?, Mode::Zero),
    }
}

/// Whether a value is a text that stands for a missing number, as an empty cell of CSV does.
fn is_blank(value: &Value) -> bool {
    matches!(value, Value::Str(text) if text.trim().is_empty())
}

fn to_float(args: &[Value]) -> Result<Value, Fault> {
    if is_blank(&args[0]) {
        return Ok(Value::None);
    }
    Ok(Value::Float(match &args[0] {
        Value::Str(text) => text
            .trim()
            .parse()
            .map_err(|_| "the text is not a number")?,
        other => number(other)?.float(),
    }))
}

/// Return an instant in ns since 1970. None stays None, so that an optional field can be compared.
fn to_ns(args: &[Value]) -> Result<Value, Fault> {
    if let Value::Int(_) | Value::None = args[0] {
        return Ok(args[0].clone());
    }
    let instant: Result<jiff::Timestamp, _> = text(&args[0])?.parse();
    let instant = instant.map_err(|_| "the text is not a date and time with a time zone")?;
    super::ops::whole(instant.as_nanosecond())
}

fn to_bool(args: &[Value]) -> Result<Value, Fault> {
    Ok(Value::Bool(match (&args[0], number(&args[0])) {
        (Value::None, _) => false,
        (_, Ok(number)) => number.float() != 0.0,
        (other, _) => length(other)? > 0,
    }))
}

fn utf8(bytes: &[u8]) -> Result<Value, Fault> {
    std::str::from_utf8(bytes)
        .map(Value::text)
        .map_err(|_| "the bytes are not UTF-8")
}

pub(super) fn to_text(args: &[Value]) -> Result<Value, Fault> {
    match &args[0] {
        text @ Value::Str(_) => Ok(text.clone()),
        Value::Bytes(bytes) => utf8(bytes),
        Value::Float(float) if !float.is_finite() => {
            Ok(Value::text(&float.to_string().to_lowercase()))
        }
        _ => to_json(args),
    }
}

fn to_json(args: &[Value]) -> Result<Value, Fault> {
    let mut text = Vec::new();
    document::write(&args[0], &mut text)?;
    utf8(&text)
}

fn from_json(args: &[Value]) -> Result<Value, Fault> {
    let text = bytes(&args[0])?;
    crate::json::check(text).map_err(|_| "the text is not valid JSON")?;
    Ok(plain(&Value::Json(Payload::copy(text.trim_ascii()))))
}

/// Make an object from names and values in turn.
pub(super) fn object(args: &[Value]) -> Result<Value, Fault> {
    let field = |pair: &[Value]| match pair {
        [Value::Str(name), value] => Ok((name.clone(), value.clone())),
        _ => Err("the name of a field is not a text"),
    };
    document::merged(args.chunks(2).map(field).collect::<Result<Vec<_>, _>>()?)
}

/// Return a field or an item. A negative index counts from the end.
fn get(args: &[Value]) -> Result<Value, Fault> {
    let found = match &args[1] {
        Value::Str(name) => fields(&args[0])
            .ok()
            .and_then(|fields| document::field(&fields, name).cloned()),
        Value::Int(index) => {
            let mut items = items(&args[0]).unwrap_or_default().into_iter();
            match usize::try_from(*index) {
                Ok(place) => items.nth(place),
                Err(_) => usize::try_from(!index)
                    .ok()
                    .and_then(|place| items.nth_back(place)),
            }
        }
        index => return Err(unfit(index, "an index is neither a text nor an int")),
    };
    found.ok_or(MISSING)
}

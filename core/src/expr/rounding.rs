//! Rounds numbers to ints or to decimal digits.
//!
//! `even` is Python's `round`, which sees the exact binary value: 2.675 becomes 2.67. The other modes see the number as
//! it is printed. So 2.675 is rounded away to 2.68, and 1.1 is rounded up to 1.1.

use super::Fault;
use super::functions::{number, text};
use super::ops::whole;
use crate::number::Number;
use crate::value::Value;

/// More digits than this, on either side of the point, make no difference to a float.
const DIGITS_MAX: i64 = 400;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// To the nearest, and a half to the even one.
    Even,
    /// To the nearest, and a half away from zero.
    Away,
    Up,
    Down,
    Zero,
}

/// `round(number, digits, mode)`. Without digits, the result is an int. With them, it has the type of the number.
pub(super) fn round(args: &[Value]) -> Result<Value, Fault> {
    let mode = match args.get(2).map_or(Ok("even"), text)? {
        "even" => Mode::Even,
        "away" => Mode::Away,
        "up" => Mode::Up,
        "down" => Mode::Down,
        "zero" => Mode::Zero,
        _ => return Err("the mode of rounding is not even, away, up, down or zero"),
    };
    let number = number(&args[0])?;
    let digits = match args.get(1) {
        None | Some(Value::None) => return to_int(number, mode),
        Some(Value::Int(digits)) => (*digits).clamp(-DIGITS_MAX, DIGITS_MAX),
        _ => return Err("the number of digits is not an int"),
    };
    match number {
        Number::Int(int) => whole(divide(int.into(), unit(-digits), mode) * unit(-digits)),
        Number::Float(float) if float.is_finite() => {
            let rounded = to_digits(float, digits, mode).filter(|rounded| rounded.is_finite());
            rounded.map(Value::Float).ok_or(super::aggregates::RANGE)
        }
        Number::Float(float) => Ok(Value::Float(float)),
    }
}

pub(super) fn to_int(number: Number, mode: Mode) -> Result<Value, Fault> {
    let rounded = match (number, mode) {
        (Number::Int(int), _) => return Ok(Value::Int(int)),
        (Number::Float(float), _) if !float.is_finite() => {
            return Err("NaN and infinity are not ints");
        }
        (Number::Float(float), Mode::Even) => float.round_ties_even(),
        (Number::Float(float), Mode::Away) => float.round(),
        (Number::Float(float), Mode::Up) => float.ceil(),
        (Number::Float(float), Mode::Down) => float.floor(),
        (Number::Float(float), Mode::Zero) => float.trunc(),
    };
    whole(rounded as i128)
}

fn to_digits(float: f64, digits: i64, mode: Mode) -> Option<f64> {
    let printed = match (mode, usize::try_from(digits)) {
        (Mode::Even, Ok(digits)) => return format!("{float:.digits$}").parse().ok(),
        (Mode::Even, _) => format!("{float:.34e}"),
        _ => format!("{float:e}"),
    };
    let (mantissa, exponent) = printed.split_once('e')?;
    let decimals = mantissa.split_once('.').map_or(0, |parts| parts.1.len());
    let surplus = i64::try_from(decimals).ok()? - exponent.parse::<i64>().ok()? - digits;
    if surplus <= 0 {
        return Some(float);
    }
    let kept = divide(mantissa.replace('.', "").parse().ok()?, unit(surplus), mode);
    let rounded: f64 = format!("{kept}e{}", -digits).parse().ok()?;
    Some(rounded.copysign(float))
}

/// Return a power of ten, from 1 to one that is above all numbers that are divided by it.
fn unit(zeros: i64) -> i128 {
    10_i128.pow(zeros.clamp(0, 37).unsigned_abs() as u32)
}

fn divide(number: i128, unit: i128, mode: Mode) -> i128 {
    let (below, rest) = (number.div_euclid(unit), number.rem_euclid(unit));
    let up = match mode {
        Mode::Even if 2 * rest == unit => below % 2 != 0,
        Mode::Away if 2 * rest == unit => number > 0,
        Mode::Even | Mode::Away => 2 * rest > unit,
        Mode::Up => rest > 0,
        Mode::Down => false,
        Mode::Zero => rest > 0 && number < 0,
    };
    below + i128::from(up)
}

//! The operations of expressions.

use std::cmp::Ordering;

use super::{Expr, Fault, document, truth};
use crate::number::Number;
use crate::value::Value;

/// An operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named as what they do")]
pub enum Op {
    Add,
    Sub,
    Mul,
    Div,
    FloorDiv,
    Mod,
    Pow,
    Neg,
    Abs,
    Lt,
    Le,
    Gt,
    Ge,
    Eq,
    Ne,
    And,
    Or,
    Not,
    Min,
    Max,
}

const NAMES: [(&str, Op); 20] = [
    ("+", Op::Add),
    ("-", Op::Sub),
    ("*", Op::Mul),
    ("/", Op::Div),
    ("//", Op::FloorDiv),
    ("%", Op::Mod),
    ("**", Op::Pow),
    ("neg", Op::Neg),
    ("abs", Op::Abs),
    ("<", Op::Lt),
    ("<=", Op::Le),
    (">", Op::Gt),
    (">=", Op::Ge),
    ("==", Op::Eq),
    ("!=", Op::Ne),
    ("and", Op::And),
    ("or", Op::Or),
    ("not", Op::Not),
    ("min", Op::Min),
    ("max", Op::Max),
];

pub(crate) const OVERFLOW: Fault = "an integer beyond 64 bits";
/// Maximum length of a repeated text in bytes. It prevents that a small event becomes a very large one.
const REPEATED_MAX: usize = 1 << 20;
pub(super) const ZERO: Fault = "a division by zero";
const KINDS: Fault = "these types do not support the operation";
const LARGE: Fault = "a power beyond the range of floats";
const COMPLEX: Fault = "a power that is a complex number";

impl Op {
    pub(super) fn named(name: &str) -> Option<Self> {
        NAMES
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, op)| *op)
    }

    pub(super) fn takes(self, operands: usize) -> bool {
        match self {
            Self::Neg | Self::Abs | Self::Not => operands == 1,
            Self::And | Self::Or => operands >= 1,
            _ => operands == 2,
        }
    }

    /// Whether floats and int constants may have an int as their result. Then the float version cannot be used.
    pub(super) fn keeps_int(self, args: &[Expr]) -> bool {
        let ints = args.iter().filter(|arg| arg.is_int()).count();
        ints == args.len() || (ints > 0 && matches!(self, Self::Min | Self::Max))
    }

    pub(super) fn one(self, value: &Value) -> Result<Value, Fault> {
        match (self, number(value)) {
            (_, None) if matches!(value, Value::None) => Ok(Value::None),
            (Self::Not, _) => Ok(Value::Bool(!truth(value)?)),
            (Self::Neg, Some(Number::Int(int))) => whole(-i128::from(int)),
            (Self::Neg, Some(Number::Float(float))) => Ok(Value::Float(-float)),
            (Self::Abs, Some(Number::Int(int))) => whole(i128::from(int).abs()),
            (Self::Abs, Some(Number::Float(float))) => Ok(Value::Float(float.abs())),
            _ => Err(KINDS),
        }
    }

    pub(super) fn two(self, left: &Value, right: &Value) -> Result<Value, Fault> {
        if let (Value::None, other) | (other, Value::None) = (left, right) {
            return self.with_null(other);
        }
        if let Some(truth) = self.ordered(left, right)? {
            return Ok(Value::Bool(truth));
        }
        match (number(left), number(right)) {
            (Some(a), Some(b)) if matches!(self, Self::Min | Self::Max) => {
                Ok(if self.takes_second(a, b) { right } else { left }.clone())
            }
            (Some(Number::Int(a)), Some(Number::Int(b))) => self.ints(a, b),
            (Some(a), Some(b)) => self.floats(a.float(), b.float()).map(Value::Float),
            _ => match (left, right) {
                (Value::Str(a), Value::Str(b)) if self == Self::Add => {
                    if a.len() + b.len() > document::BYTES_MAX {
                        return Err(document::TOO_LARGE);
                    }
                    Ok(Value::Str(format!("{a}{b}").into()))
                }
                (Value::Str(text), times) | (times, Value::Str(text)) if self == Self::Mul => {
                    repeat(text, times)
                }
                _ => Err(KINDS),
            },
        }
    }

    /// Return the result for None and another operand. `min` and `max` leave None out, as aggregates do.
    fn with_null(self, other: &Value) -> Result<Value, Fault> {
        match (self, matches!(other, Value::None)) {
            (Self::Eq, is_null) => Ok(Value::Bool(is_null)),
            (Self::Ne, is_null) => Ok(Value::Bool(!is_null)),
            (Self::Min | Self::Max, false) => number(other).map(|_| other.clone()).ok_or(KINDS),
            _ => Ok(Value::None),
        }
    }

    /// Return the result of a comparison. None if this is not a comparison.
    fn ordered(self, left: &Value, right: &Value) -> Result<Option<bool>, Fault> {
        match self {
            Self::Eq => return Ok(Some(equal(left, right))),
            Self::Ne => return Ok(Some(!equal(left, right))),
            Self::Lt | Self::Le | Self::Gt | Self::Ge => {}
            _ => return Ok(None),
        }
        let (a, b) = (number(left), number(right));
        let order = match (a, b) {
            (Some(a), Some(b)) => a.compare(b),
            _ => left.order(right),
        };
        // Numbers are only unordered if one is NaN, and then the result is false. Other values cannot be compared.
        if order.is_none() && (a.is_none() || b.is_none()) {
            return Err(KINDS);
        }
        Ok(Some(order.is_some_and(|order| match self {
            Self::Lt => order.is_lt(),
            Self::Le => order.is_le(),
            Self::Gt => order.is_gt(),
            _ => order.is_ge(),
        })))
    }

    /// Return the result of a comparison of floats. None if this is not a comparison.
    pub(super) fn compare(self, a: f64, b: f64) -> Option<bool> {
        #[allow(clippy::float_cmp, reason = "that is what was asked")]
        Some(match self {
            Self::Lt => a < b,
            Self::Le => a <= b,
            Self::Gt => a > b,
            Self::Ge => a >= b,
            Self::Eq => a == b,
            Self::Ne => a != b,
            _ => return None,
        })
    }

    /// Apply the operation to floats. Returns None if it is not defined for floats or has no result.
    #[inline]
    pub(super) fn float(self, a: f64, b: f64) -> Option<f64> {
        match self {
            Self::Add => Some(a + b),
            Self::Sub => Some(a - b),
            Self::Mul => Some(a * b),
            _ => self.floats(a, b).ok(),
        }
    }

    fn floats(self, a: f64, b: f64) -> Result<f64, Fault> {
        match self {
            Self::Add => Ok(a + b),
            Self::Sub => Ok(a - b),
            Self::Mul => Ok(a * b),
            Self::Div | Self::FloorDiv | Self::Mod if b == 0.0 => Err(ZERO),
            Self::Div => Ok(a / b),
            Self::FloorDiv => Ok(divide(a, b).0),
            Self::Mod => Ok(divide(a, b).1),
            Self::Pow => power(a, b),
            Self::Min | Self::Max => {
                let second = self.takes_second(Number::Float(a), Number::Float(b));
                Ok(if second { b } else { a })
            }
            _ => Err(KINDS),
        }
    }

    /// Whether `min` or `max` returns `b`. Of equal values the first is returned. NaN is returned only if both are NaN.
    fn takes_second(self, a: Number, b: Number) -> bool {
        let wanted = if self == Self::Min {
            Ordering::Less
        } else {
            Ordering::Greater
        };
        a.is_nan() || b.compare(a) == Some(wanted)
    }

    fn ints(self, a: i64, b: i64) -> Result<Value, Fault> {
        let (long, by) = (i128::from(a), i128::from(b));
        match self {
            Self::Add => whole(long + by),
            Self::Sub => whole(long - by),
            Self::Mul => whole(long * by),
            Self::Div | Self::FloorDiv | Self::Mod if b == 0 => Err(ZERO),
            Self::Div => Ok(Value::Float(quotient(a, b))),
            Self::FloorDiv => {
                let below = long % by != 0 && (a < 0) != (b < 0);
                whole(long / by - i128::from(below))
            }
            Self::Mod => {
                let rest = long % by;
                let other_side = rest != 0 && (rest < 0) != (b < 0);
                whole(if other_side { rest + by } else { rest })
            }
            Self::Pow if b < 0 => {
                let (a, b) = (Number::Int(a), Number::Int(b));
                power(a.float(), b.float()).map(Value::Float)
            }
            Self::Pow => match a {
                0 | 1 => whole(if b == 0 { 1 } else { long }),
                -1 => whole(if b % 2 == 0 { 1 } else { -1 }),
                _ => {
                    let found = u32::try_from(b).ok().and_then(|b| a.checked_pow(b));
                    found.map(Value::Int).ok_or(OVERFLOW)
                }
            },
            _ => Err(KINDS),
        }
    }
}

/// Whether two values are equal, as with `==`.
pub(super) fn equal(left: &Value, right: &Value) -> bool {
    match (number(left), number(right), left) {
        (Some(a), Some(b), _) => a.compare(b) == Some(Ordering::Equal),
        (.., Value::None) => matches!(right, Value::None),
        (.., Value::List(_) | Value::Json(_) | Value::Encoded(..)) => document::equal(left, right),
        _ => left.order(right) == Some(Ordering::Equal),
    }
}

/// Return the number that arithmetic uses. A bool is 0 or 1.
pub(super) fn number(value: &Value) -> Option<Number> {
    match value {
        Value::Bool(truth) => Some(Number::Int(i64::from(*truth))),
        _ => value.numeric(),
    }
}

/// Repeat a text. As in Python, a count below 1 gives an empty text.
fn repeat(text: &str, times: &Value) -> Result<Value, Fault> {
    let Some(Number::Int(times)) = number(times) else {
        return Err(KINDS);
    };
    let times = usize::try_from(times.max(0)).unwrap_or(usize::MAX);
    if text.len().saturating_mul(times) > REPEATED_MAX {
        return Err("the text would be longer than 1 MiB");
    }
    Ok(Value::Str(text.repeat(times).into()))
}

pub(super) fn whole(int: i128) -> Result<Value, Fault> {
    i64::try_from(int).map(Value::Int).map_err(|_| OVERFLOW)
}

/// Return the floor of `a / b` and the remainder, which has the sign of `b`. `b` is not 0.
fn divide(a: f64, b: f64) -> (f64, f64) {
    // The remainder is exact, but the quotient is not: 1.0 / 0.1 is 10.0, although 0.1 fits into 1.0 only nine times.
    let mut rest = a % b;
    let mut times = (a - rest) / b;
    if rest == 0.0 {
        rest = 0.0_f64.copysign(b);
    } else if (rest < 0.0) != (b < 0.0) {
        rest += b;
        times -= 1.0;
    }
    // `times` differs from a whole number only by rounding.
    let times = if times == 0.0 {
        0.0_f64.copysign(a / b)
    } else {
        let below = times.floor();
        if times - below > 0.5 {
            below + 1.0
        } else {
            below
        }
    };
    (times, rest)
}

fn power(a: f64, b: f64) -> Result<f64, Fault> {
    if a == 0.0 && b < 0.0 && b.is_finite() {
        return Err(ZERO);
    }
    if a < 0.0 && a.is_finite() && b.is_finite() && b.fract() != 0.0 {
        return Err(COMPLEX);
    }
    let found = a.powf(b);
    if found.is_infinite() && a.is_finite() && b.is_finite() {
        return Err(LARGE);
    }
    Ok(found)
}

/// Return the float that is nearest to the quotient of two ints.
fn quotient(a: i64, b: i64) -> f64 {
    const EXACT: u64 = 1 << 53;
    #[allow(clippy::cast_precision_loss, reason = "exact up to there")]
    if a.unsigned_abs() <= EXACT && b.unsigned_abs() <= EXACT {
        return a as f64 / b as f64;
    }
    if a == 0 {
        return if b < 0 { -0.0 } else { 0.0 };
    }
    // Compute the quotient of the absolute values with at least 64 bits. An extra bit records whether it is exact.
    let (top, bottom) = (u128::from(a.unsigned_abs()), u128::from(b.unsigned_abs()));
    let shift = top.leading_zeros();
    let top = top << shift;
    let digits = (top / bottom) | u128::from(top % bottom != 0);
    #[allow(clippy::cast_precision_loss, reason = "rounded here, once")]
    let found = digits as f64 / 2.0_f64.powi(shift.cast_signed());
    if (a < 0) == (b < 0) { found } else { -found }
}

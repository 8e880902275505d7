//! Evaluates expressions for many items at once. If the values are not all floats, single items are evaluated instead.

use super::{Expr, Op, PathSegment};
use crate::chunk::{Chunk, Column};
use crate::value::Value;

/// A float for each row of a chunk.
pub(crate) enum Floats<'a> {
    /// The floats of a column.
    Column(&'a [f64]),
    /// Computed floats.
    Made(Vec<f64>),
    /// The same float for all rows.
    Same(f64),
}

impl Floats<'_> {
    /// Return the list, or as an error the float that all rows share.
    fn list(&self) -> Result<&[f64], f64> {
        match self {
            Self::Column(floats) => Ok(floats),
            Self::Made(floats) => Ok(floats),
            Self::Same(float) => Err(*float),
        }
    }

    /// Return a list with a float for each of `len` rows.
    pub(crate) fn each(self, len: usize) -> Vec<f64> {
        match self {
            Self::Column(floats) => floats.to_vec(),
            Self::Made(floats) => floats,
            Self::Same(float) => vec![float; len],
        }
    }
}

impl Expr {
    /// Evaluate the expression for a chunk. Returns None if single items must be evaluated.
    pub(crate) fn column(&self, chunk: &Chunk) -> Option<Column> {
        match self {
            Self::Value => {
                Some(chunk.values.clone()).filter(|column| matches!(column, Column::Floats(_)))
            }
            Self::Literal(Value::Int(_)) => None,
            _ => self
                .floats(chunk)
                .map(|floats| Column::Floats(floats.each(chunk.len()))),
        }
    }

    /// Return the rows for which the expression is true. Returns None if single items must be evaluated.
    pub(crate) fn picks(&self, chunk: &Chunk) -> Option<Vec<u32>> {
        let holds = self.truths(chunk)?;
        if holds.iter().all(|holds| *holds) {
            return Some((0..chunk.len() as u32).collect());
        }
        let mut picks = vec![0; holds.len()];
        let mut count = 0;
        // This loop has no branch: the next place is overwritten unless the row is kept.
        for (row, holds) in holds.iter().enumerate() {
            picks[count] = row as u32;
            count += usize::from(*holds);
        }
        picks.truncate(count);
        Some(picks)
    }

    fn truths(&self, chunk: &Chunk) -> Option<Vec<bool>> {
        let Self::Apply(op, args) = self else {
            return None;
        };
        if let [left, right] = args.as_slice()
            && op.compare(0.0, 0.0).is_some()
        {
            return Some(compare(
                *op,
                &left.floats(chunk)?,
                &right.floats(chunk)?,
                chunk.len(),
            ));
        }
        let mut sides = args.iter().map(|arg| arg.truths(chunk));
        let mut truths = sides.next()??;
        if *op == Op::Not {
            for truth in &mut truths {
                *truth = !*truth;
            }
            return Some(truths);
        }
        for side in sides {
            for (truth, other) in truths.iter_mut().zip(side?) {
                match op {
                    Op::And => *truth &= other,
                    Op::Or => *truth |= other,
                    _ => return None,
                }
            }
        }
        matches!(op, Op::And | Op::Or).then_some(truths)
    }

    /// Evaluate the expression for a chunk as floats.
    pub(crate) fn floats<'a>(&'a self, chunk: &'a Chunk) -> Option<Floats<'a>> {
        match self {
            Self::Value => column(&chunk.values),
            Self::Field(path) => match (&chunk.values, &path[..]) {
                (Column::Zip(columns), [PathSegment::Place(place)]) => column(columns.get(*place)?),
                _ => None,
            },
            Self::Literal(Value::Float(float)) => Some(Floats::Same(*float)),
            // Together with a float, an int is converted to a float.
            #[allow(clippy::cast_precision_loss, reason = "exact up to there")]
            Self::Literal(Value::Int(int)) if int.unsigned_abs() <= 1 << 53 => {
                Some(Floats::Same(*int as f64))
            }
            Self::Apply(op, args) if !op.keeps_int(args) => match args.as_slice() {
                [one] => match (op, one.floats(chunk)?) {
                    (_, Floats::Same(_)) => None,
                    (Op::Neg, floats) => Some(made(floats, |float| -float)),
                    (Op::Abs, floats) => Some(made(floats, f64::abs)),
                    _ => None,
                },
                [left, right] => two(
                    *op,
                    &left.floats(chunk)?,
                    &right.floats(chunk)?,
                    chunk.len(),
                ),
                _ => None,
            },
            _ => None,
        }
    }
}

fn column(column: &Column) -> Option<Floats<'_>> {
    match column {
        Column::Floats(floats) => Some(Floats::Column(floats)),
        Column::Same(Value::Float(float)) => Some(Floats::Same(*float)),
        _ => None,
    }
}

fn made(floats: Floats<'_>, of: impl Fn(f64) -> f64) -> Floats<'_> {
    Floats::Made(floats.each(0).into_iter().map(of).collect())
}

/// Apply `of` to each pair of rows.
#[inline]
fn both<T>(
    left: &Floats<'_>,
    right: &Floats<'_>,
    len: usize,
    of: impl Fn(f64, f64) -> T,
) -> Vec<T> {
    match (left.list(), right.list()) {
        (Ok(a), Ok(b)) => a.iter().zip(b).map(|(a, b)| of(*a, *b)).collect(),
        (Ok(a), Err(b)) => a.iter().map(|a| of(*a, b)).collect(),
        (Err(a), Ok(b)) => b.iter().map(|b| of(a, *b)).collect(),
        (Err(a), Err(b)) => (0..len).map(|_| of(a, b)).collect(),
    }
}

fn compare(op: Op, left: &Floats<'_>, right: &Floats<'_>, len: usize) -> Vec<bool> {
    // Each operation has its own loop, so that the compiler can use vector instructions.
    #[allow(clippy::float_cmp, reason = "that is what was asked")]
    match op {
        Op::Lt => both(left, right, len, |a, b| a < b),
        Op::Le => both(left, right, len, |a, b| a <= b),
        Op::Gt => both(left, right, len, |a, b| a > b),
        Op::Ge => both(left, right, len, |a, b| a >= b),
        Op::Eq => both(left, right, len, |a, b| a == b),
        _ => both(left, right, len, |a, b| a != b),
    }
}

/// Apply a binary operation. Returns None if a row has no float as its result.
fn two<'a>(op: Op, left: &Floats<'a>, right: &Floats<'a>, len: usize) -> Option<Floats<'a>> {
    if let (Floats::Same(_), Floats::Same(_)) = (left, right) {
        // Two constants are evaluated like single items, where two ints give an int.
        return None;
    }
    // Common operations have their own loop, so that the compiler can use vector instructions.
    let made = match op {
        Op::Add => both(left, right, len, |a, b| a + b),
        Op::Sub => both(left, right, len, |a, b| a - b),
        Op::Mul => both(left, right, len, |a, b| a * b),
        _ => both(left, right, len, |a, b| op.float(a, b))
            .into_iter()
            .collect::<Option<_>>()?,
    };
    Some(Floats::Made(made))
}

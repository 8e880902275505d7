//! Limits the memory and the work for one message, whatever its publisher sends.
//!
//! The size of a message limits neither, because each of its items can copy or read the whole message again.

use std::cell::Cell;

use super::{Failure, Reading};
use crate::expr::meter::{Meter, count_values, scanned_bytes, size};
use crate::expr::{Expr, Fault};
use crate::item::Item;
use crate::value::Value;

/// Maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The number of items that one message may be split into.
const ITEMS_MAX: usize = 16_384;
/// Maximum size of all readings of a message, and of each intermediate result. Twice the size of the message is added,
/// because a reading contains both its item and its value.
const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// Maximum number of values in all readings of a message, and in each intermediate result. A parsed value takes far
/// more memory than its JSON.
const VALUES_MAX: usize = 1 << 19;
/// Maximum work for a message, in bytes that its expressions read or produce.
const WORK_BYTES_MAX: usize = 256 << 20;
/// The work of an evaluation step besides those bytes.
const STEP_BYTES: usize = 16;
/// About how much memory a parsed value and an item take, besides their content.
const VALUE_BYTES: usize = 64;
const ITEM_BYTES: usize = 256;

const TOO_LARGE: Fault = "it is larger than 8 MiB; send smaller messages";
const TOO_MANY_ITEMS: Fault = "it has more than 16384 items; send smaller messages";
const TOO_MUCH_OUTPUT: Fault = "decoding it produces over 8 MiB more than it contains; send smaller messages, or copy less into each item";
const TOO_MANY_VALUES: Fault = "decoding it produces more than 524288 values; send smaller messages, or copy less into each item";
const TOO_MUCH_WORK: Fault = "its expressions process more than 256 MiB; send smaller messages, or read less of the message for each item";

/// What a message has used so far. Once it has exceeded a limit, all further charges fail.
#[derive(Debug, Default)]
pub struct Budget {
    message_bytes: Cell<usize>,
    items: Cell<usize>,
    output_bytes: Cell<usize>,
    values: Cell<usize>,
    work_bytes: Cell<usize>,
    exceeded: Cell<Option<Fault>>,
    /// See `Meter::record_clock_change`.
    pub(super) clock_change: Cell<Option<i64>>,
    /// Set while the time of a reading is evaluated.
    pub(super) reads_time: Cell<bool>,
}

/// Add to a counter, and return its new value.
fn add(counter: &Cell<usize>, amount: usize) -> usize {
    counter.set(counter.get().saturating_add(amount));
    counter.get()
}

impl Budget {
    /// Account for the message in one of its forms: as it was received, decompressed, or converted to JSON.
    pub fn admit(&self, bytes: usize) -> Result<(), Fault> {
        self.message_bytes.set(self.message_bytes.get().max(bytes));
        self.require(bytes <= MESSAGE_BYTES_MAX, TOO_LARGE)
    }

    /// Charge for data that is built from the message.
    pub fn charge_output(&self, bytes: usize, values: usize) -> Result<(), Fault> {
        let total = add(&self.output_bytes, bytes);
        self.require(total <= self.output_bytes_max(), TOO_MUCH_OUTPUT)?;
        self.require(add(&self.values, values) <= VALUES_MAX, TOO_MANY_VALUES)
    }

    /// Return the number of items on all levels, including those that were skipped.
    pub fn items(&self) -> usize {
        self.items.get()
    }

    /// Return about how much memory the message and its readings take.
    pub fn memory_bytes(&self) -> usize {
        self.message_bytes.get()
            + self.output_bytes.get().min(self.output_bytes_max())
            + self.values.get().min(VALUES_MAX) * VALUE_BYTES
            + self.items.get().min(ITEMS_MAX) * ITEM_BYTES
    }

    fn output_bytes_max(&self) -> usize {
        OUTPUT_BYTES_MAX + 2 * self.message_bytes.get().min(MESSAGE_BYTES_MAX)
    }

    /// Return the first limit that was exceeded.
    fn check(&self) -> Result<(), Fault> {
        self.exceeded.get().map_or(Ok(()), Err)
    }

    fn require(&self, is_within: bool, fault: Fault) -> Result<(), Fault> {
        if !is_within && self.exceeded.get().is_none() {
            self.exceeded.set(Some(fault));
        }
        self.check()
    }

    pub(super) fn charge_items(&self, count: usize) -> Result<(), Fault> {
        self.require(add(&self.items, count) <= ITEMS_MAX, TOO_MANY_ITEMS)
    }

    pub(super) fn charge_work(&self, bytes: usize) -> Result<(), Fault> {
        let total = add(&self.work_bytes, bytes.saturating_add(STEP_BYTES));
        self.require(total <= WORK_BYTES_MAX, TOO_MUCH_WORK)
    }

    /// Charge for an intermediate result, before anything takes it apart.
    pub(super) fn charge_value(&self, value: &Value) -> Result<(), Fault> {
        let bytes = size(value);
        self.reserve(|| bytes)?;
        let is_small = bytes <= VALUES_MAX || count_values(value) <= VALUES_MAX;
        self.require(is_small, TOO_MANY_VALUES)
    }

    /// Charge for all parts of a reading. The caller of the decoder copies them, even if they are shared here.
    pub(super) fn charge_reading(&self, reading: &Reading) -> Result<(), Fault> {
        let (value_bytes, values) = match &reading.value {
            Ok(value) => (size(value), count_values(value)),
            Err(Failure::Skipped(reason) | Failure::Bad(reason) | Failure::Refused(reason)) => {
                (reason.len(), 0)
            }
        };
        let names = reading.key.iter().chain(&reading.id);
        let bytes = value_bytes
            + names.map(|name| name.len()).sum::<usize>()
            + reading.item.as_ref().map_or(0, size);
        self.charge_output(bytes, values)
    }
}

impl Meter for Budget {
    fn step(&self, expr: &Expr, item: &Item, result: Option<&Value>) -> Result<(), Fault> {
        if let Expr::Field(path) = expr {
            self.charge_work(scanned_bytes(&item.value, path))?;
        }
        self.charge_value(result.unwrap_or(&Value::None))
    }

    fn reserve(&self, bytes: impl FnOnce() -> usize) -> Result<(), Fault> {
        let bytes = bytes();
        self.require(bytes <= self.output_bytes_max(), TOO_MUCH_OUTPUT)?;
        self.charge_work(bytes)
    }

    fn record_clock_change(&self, distance_ns: impl FnOnce() -> Option<i64>) -> bool {
        self.clock_change.set(distance_ns());
        self.reads_time.get()
    }
}

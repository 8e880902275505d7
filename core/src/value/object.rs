//! Objects of the caller, as values that operators keep and expressions read.
//!
//! The engine calls nobody while it runs, so the caller describes an object beforehand:
//! - Its *plain* value stands for it everywhere, such as the number of an array scalar.
//! - Its *view* has the parts that later expressions read, each with its path.
//! - Its *saved* bytes are what a checkpoint contains. A first attempt to save lists the objects that have none yet
//!   (`unsaved_during`), and the caller tries again when it has added them. A loaded object has only those bytes.

use std::any::Any;
use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::ser::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{PathSegment, Value};
use crate::payload::Payload;

/// Parts of an object by their paths. The empty path is the whole.
pub type View = Vec<(Vec<PathSegment>, Value)>;

/// See the module.
#[derive(Clone)]
pub struct Object(Arc<Described>);

struct Described {
    handle: Option<Box<dyn Any + Send + Sync>>,
    plain: Option<Value>,
    view: View,
    saved: OnceLock<Payload>,
}

thread_local! {
    /// Serde passes no context to `Serialize`. This is that argument: it is set only during `unsaved_during`.
    static UNSAVED: RefCell<Option<Vec<Object>>> = const { RefCell::new(None) };
}

/// Call a function that saves, and return its result with the objects that had no bytes. If there are any, the result
/// is of no use.
pub fn unsaved_during<T>(save: impl FnOnce() -> T) -> (T, Vec<Object>) {
    UNSAVED.set(Some(Vec::new()));
    let result = save();
    (result, UNSAVED.take().unwrap_or_default())
}

impl Object {
    /// Make an object. The caller finds its own by the handle.
    pub fn new(handle: Box<dyn Any + Send + Sync>, plain: Option<Value>, view: View) -> Self {
        Self(Arc::new(Described {
            handle: Some(handle),
            plain,
            view,
            saved: OnceLock::new(),
        }))
    }

    /// The handle. None if the object was loaded.
    pub fn handle<T: Any>(&self) -> Option<&T> {
        self.0.handle.as_ref()?.downcast_ref()
    }

    /// The value that stands for it, if there is one.
    pub fn plain(&self) -> Option<&Value> {
        self.0.plain.as_ref()
    }

    /// The part at a path, if its view has it.
    pub fn part(&self, path: &[PathSegment]) -> Option<&Value> {
        let mut parts = self.0.view.iter();
        parts.find(|part| part.0 == path).map(|part| &part.1)
    }

    /// Its bytes for a checkpoint, if it has them.
    pub fn saved(&self) -> Option<&Payload> {
        self.0.saved.get()
    }

    /// Set its bytes for this and all later checkpoints.
    pub fn set_saved(&self, bytes: Payload) {
        self.0.saved.get_or_init(|| bytes);
    }

    /// Whether both have equal views of the whole, or else are one object.
    pub fn same(&self, other: &Self) -> bool {
        match (self.part(&[]), other.part(&[])) {
            (Some(a), Some(b)) => a.same(b),
            _ => Arc::ptr_eq(&self.0, &other.0),
        }
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("object")
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Some(saved) = self.saved() {
            return (&self.0.plain, &self.0.view, saved).serialize(serializer);
        }
        let noted = UNSAVED.with_borrow_mut(|all| all.as_mut().map(|all| all.push(self.clone())));
        noted.ok_or_else(|| S::Error::custom("an object has no bytes"))?;
        serializer.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (plain, view, saved): (_, _, Payload) = Deserialize::deserialize(deserializer)?;
        Ok(Self(Arc::new(Described {
            handle: None,
            plain,
            view,
            saved: saved.into(),
        })))
    }
}

//! Tags: the short ids that events contain in place of names.

/// Eight bytes that identify a producer, an incarnation or a route.
pub type Tag = [u8; 8];

/// The first bytes of the tag of a producer without a name. After a restart, such a producer gets another tag and
/// cannot be recognized.
pub const NAMELESS: [u8; 2] = [0; 2];

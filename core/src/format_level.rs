//! The format level tells an encoder which releases must be able to read its bytes.
//!
//! Decoders take no level: bytes in a new format must identify themselves. See `docs/contributing/formats.md`.

/// The format level of a mesh. An encoder uses no format that a higher level has introduced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FormatLevel(pub u8);

impl FormatLevel {
    /// The level that all supported releases read.
    pub const FIRST: Self = Self(4);
    /// The level from which a batch can have corrections and reading ids.
    pub const CORRECTIONS: Self = Self(5);
    /// Allows every format. It is for bytes that stay in the process, and for graphs outside a mesh.
    pub const UNRESTRICTED: Self = Self(u8::MAX);
}

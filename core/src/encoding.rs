//! Reads settings from JSON, and encodes and decodes saved states.

use serde::de::DeserializeOwned;
use serde_json::Value as Config;

/// The configuration or the saved state of an operator is invalid. The message names the field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildError(pub String);

/// Read the configuration of an operator. The error for an unknown or missing field names it.
pub fn config<T: DeserializeOwned>(config: &Config) -> Result<T, BuildError> {
    let empty = Config::Object(serde_json::Map::new());
    let config = if config.is_null() { &empty } else { config };
    T::deserialize(config).map_err(|error| BuildError(error.to_string()))
}

/// Encode a state.
pub fn save<T: serde::Serialize>(state: &T) -> Result<Vec<u8>, BuildError> {
    postcard::to_vec(state)
        .map_err(|_| BuildError("its state has objects that cannot be saved".into()))
}

/// Return the length of what `save` would return.
pub fn saved_size<T: serde::Serialize>(state: &T) -> Result<usize, BuildError> {
    postcard::serialized_size(state)
        .map_err(|_| BuildError("its state has objects that cannot be saved".into()))
}

/// Like `save`, into a buffer of that length.
pub fn save_into<T: serde::Serialize>(state: &T, buffer: &mut [u8]) -> Result<(), BuildError> {
    let written = postcard::to_slice(state, buffer).map_err(|error| BuildError(error.to_string()));
    written.map(|_| ())
}

/// Encode a state, and behind it an extension if there is one.
pub fn save_extended<T: serde::Serialize, E: serde::Serialize>(
    state: &T,
    extension: Option<&E>,
) -> Result<Vec<u8>, BuildError> {
    match extension {
        Some(extension) => save(&(state, extension)),
        None => save(state),
    }
}

/// Decode what `save_extended` has returned.
pub fn load_extended<T: DeserializeOwned, E: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(T, Option<E>), BuildError> {
    let (state, rest) = postcard::take_from_bytes(bytes).map_err(|error| invalid_state(&error))?;
    Ok((state, (!rest.is_empty()).then(|| load(rest)).transpose()?))
}

/// Decode a state.
pub fn load<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BuildError> {
    postcard::from_bytes(bytes).map_err(|error| invalid_state(&error))
}

fn invalid_state(error: &impl std::fmt::Display) -> BuildError {
    BuildError(format!("the saved state is not valid: {error}"))
}

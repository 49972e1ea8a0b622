//! The classes of keys, as the documentation defines them. They are deliberately repeated here, so
//! that a mistake in the store's own table is detected.

/// The key of the store's own fence, which is also the prefix of all other fences' keys.
pub const FENCES: &str = "_rk/f";

/// The purpose of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyClass {
    /// A key of a user.
    Data,
    /// An object of an orchestrator, or an index of objects.
    Desired,
    /// Tasks, workers and alerts.
    Observed,
    /// Any key with a lease.
    Leased,
    /// Fences, the definitions of indexes and the session key.
    Control,
}

impl KeyClass {
    /// Returns the class of a key that is attached to `lease`, which is 0 for no lease.
    pub fn of(key: &str, lease: i64) -> Self {
        match key.strip_prefix("_rk/").and_then(|rest| rest.split('/').next()) {
            _ if lease != 0 => Self::Leased,
            None => Self::Data,
            Some("o" | "oi") => Self::Desired,
            Some("d" | "f" | "k") => Self::Control,
            Some(_) => Self::Observed,
        }
    }
}

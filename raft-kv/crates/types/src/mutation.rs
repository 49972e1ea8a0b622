//! Mutations: deliberate bugs that are enabled one at a time, to verify that the checkers can fail.
//!
//! Each crate declares its mutations with [`mutations!`](crate::mutations) in its `mutation.rs`.
//! The code that breaks a property is guarded by `mutation!(Name)`, which is the constant `false`
//! unless the feature `test-hooks` is enabled.

/// A deliberate bug. A test or the simulator must detect it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Mutation(pub &'static str);

impl std::fmt::Debug for Mutation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(any(test, feature = "test-hooks"))]
thread_local! {
    /// Thread-local, because the simulator runs in one thread and parallel tests must not affect
    /// each other.
    static ACTIVE: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

/// Enables `mutation` on this thread while `run` is executed.
#[cfg(any(test, feature = "test-hooks"))]
pub fn with<R>(mutation: Option<Mutation>, run: impl FnOnce() -> R) -> R {
    struct Reset(Option<Mutation>);
    impl Drop for Reset {
        fn drop(&mut self) {
            ACTIVE.set(self.0);
        }
    }

    let _reset = Reset(ACTIVE.replace(mutation));
    run()
}

/// Reads an environment variable that only tests may set. An optimized build ignores all such
/// variables; see `build.rs`.
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) fn test_variable(name: &str) -> Option<String> {
    if cfg!(all(test_profile, debug_assertions)) { std::env::var(name).ok() } else { None }
}

/// Whether `mutation` is enabled on this thread, or for the whole process by the variable
/// `RAFT_KV_MUTATION`.
#[cfg(any(test, feature = "test-hooks"))]
pub fn active(mutation: Mutation) -> bool {
    static OF_PROCESS: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| test_variable("RAFT_KV_MUTATION"));
    ACTIVE.get() == Some(mutation) || OF_PROCESS.as_deref() == Some(mutation.0)
}

/// Always `false` without the feature `test-hooks`.
#[cfg(not(any(test, feature = "test-hooks")))]
#[inline(always)]
pub const fn active(_: Mutation) -> bool {
    false
}

/// Declares a constant for each mutation. Names are unique in the whole project.
#[macro_export]
macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[allow(non_upper_case_globals)]
        pub const $name: $crate::mutation::Mutation = $crate::mutation::Mutation(stringify!($name));
    )*};
}

/// Whether a mutation in the module `mutation` of the calling crate is enabled. Crates import it as
/// `mutation!`.
#[macro_export]
#[allow(clippy::crate_in_macro_def)] // The caller's crate is meant.
macro_rules! is_mutated {
    ($name:ident) => {
        $crate::mutation::active(crate::mutation::$name)
    };
}

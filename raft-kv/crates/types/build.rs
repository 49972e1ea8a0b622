//! Decides whether the hooks for tests may read the environment.
//!
//! The feature `test-hooks` can't decide that: cargo turns it on for every program that is built
//! together with the simulator, as by `cargo build --release --workspace`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(test_profile)");

    let variable = |name| std::env::var(name).expect("cargo sets it");
    // The profile `test` compiles this crate at level 1.
    let is_optimized =
        variable("PROFILE") != "debug" || !["0", "1"].contains(&&*variable("OPT_LEVEL"));
    if !is_optimized {
        println!("cargo::rustc-cfg=test_profile");
    }
}

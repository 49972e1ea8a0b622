//! Tests of the log on the simulated disk, against a simple model: a list of entries, a boundary
//! and a hard state. The properties are:
//!
//! - What a [`Durable`](super::Durable) covers survives any crash. What is found after a crash is
//!   what was staged up to some record, never a mixture.
//! - A crash alone never leads to an incomplete log or an error.
//! - A flipped bit, an old file or a missing file is rejected or changes nothing.

mod crash;
mod damage;
mod model;
mod real;
mod rules;

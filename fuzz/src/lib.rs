//! The code of the fuzz targets as a library.


pub mod api;
pub mod brute_force;
pub mod targets;

//! The manager in `../main.rs` as a program.

use raft_kv_manager_example::main;

//! Jobs: commands that are too large for one log entry.
//!
//! A rollback, a large delete, the revocation of a large lease and the creation of a rollback point
//! at an older revision can each involve millions of keys. Such a command starts a *job*, which is
//! stored in the state. The leader then proposes one [`ContinueJob`](crate::Command::ContinueJob)
//! entry for each step. Because the steps are ordinary entries, other commands run between them,
//! and crashes, elections and snapshots need no special handling. Only one job runs at a time.
//!
//! The steps *stage* their changes: they write them under a future revision, which readers ignore.
//! The last step makes that revision the current one, so all changes appear at once.
//!
//! - A rollback stages a revision that is far ahead, and other writes use the revisions before it.
//!   Any that remain unused become a [gap](crate::history::gaps).
//! - A delete stages the very next revision, which is what etcd's clients expect. That leaves no
//!   revision for other writes, so they have to wait.
//!
//! A command that has to wait is rejected with `Rejection::BlockedByJob`, and its member proposes it
//! again after the job.
//!
//! | Module | Contents |
//! |---|---|
//! | [`record`] | what is stored about a job |
//! | [`steps`] | how a step is executed, and how a job ends |
//! | [`large_delete`] | the steps of a delete (for a rollback, see `history/points/rollback.rs`) |
//! | [`blocking`] | which commands have to wait |
//! | [`unstaged_view`] | how staged changes are hidden from other commands |
//! | [`discard`] | how a restore or a recovery removes an unfinished job |

mod blocking;
pub(crate) mod discard;
pub(crate) mod large_delete;
pub(crate) mod record;
pub(crate) mod steps;
pub(crate) mod unstaged_view;

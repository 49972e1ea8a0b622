//! Finds the revision of a moment.

use raft_kv::history::{DiffRequest, Moment};
use raft_kv::{Client, KeyRange, Revision};

use crate::failure::Failure;

/// Returns the revision of a moment. `range` must be a range that the caller may read.
pub async fn revision_of(
    client: &Client,
    moment: &Moment,
    range: KeyRange,
) -> Result<Revision, Failure> {
    // A revision is validated by the request that uses it.
    if let Moment::Revision(revision) = moment {
        return Ok(*revision);
    }

    // An empty diff resolves the moment without reading any keys.
    let nothing = DiffRequest::new(moment.clone(), moment.clone()).range(range).count_only(true);
    Ok(client.diff(nothing).await?.body.from)
}

/// Like [`revision_of`], for an option.
pub async fn given_revision(
    client: &Client,
    moment: Option<&Moment>,
    range: KeyRange,
) -> Result<Option<Revision>, Failure> {
    match moment {
        Some(moment) => revision_of(client, moment, range).await.map(Some),
        None => Ok(None),
    }
}

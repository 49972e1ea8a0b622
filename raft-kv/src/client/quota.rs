//! The client's methods for the quota and for the limits on the history.

use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{HistoryUsage, QuotaRequest, Retention, Usage};

use super::client::Client;
use super::reply::Reply;

impl Client {
    /// Returns the total size of the live keys and values, and the quota.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn quota(&self) -> Result<Reply<Usage>, Error> {
        self.send(call::Quota(QuotaRequest::Show)).await
    }

    /// Sets the quota on live keys and values in bytes; `None` removes it. A quota below the
    /// current usage deletes nothing. Until enough keys are deleted, only writes that do not
    /// increase the usage are accepted.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// let usage = client.set_quota(Some(16 << 30)).await?.body;
    /// println!("{} of {:?} bytes", usage.bytes, usage.quota);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for 0. The [common errors](Self#errors) for writes also
    /// apply. If cancelled, it may still take effect.
    pub async fn set_quota(&self, bytes: Option<u64>) -> Result<Reply<Usage>, Error> {
        self.send(call::Quota(QuotaRequest::Set(bytes))).await
    }

    /// Returns the size of the history, and its limits.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn retention(&self) -> Result<Reply<HistoryUsage>, Error> {
        self.send(call::HistoryLimits(None)).await
    }

    /// Sets the limits on the history. Any history that exceeds them is compacted immediately.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// let month = std::time::Duration::from_secs(30 * 24 * 3600);
    /// client.set_retention(raft_kv::history::Retention::default().age(month)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for a limit that is too small. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn set_retention(&self, retention: Retention) -> Result<Reply<HistoryUsage>, Error> {
        self.send(call::HistoryLimits(Some(retention))).await
    }
}

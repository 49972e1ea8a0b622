//! Backups in object storage, through the crate `object_store`. The code that reads and writes
//! backups blocks, so each request runs as a task of the runtime, and a thread waits for it.
//!
//! An object appears only when its upload is complete. Conditional writes are not needed, because
//! not all S3 servers have them. A failed request must never be reported as damage of a backup.

use std::error::Error as _;
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, stream};
use object_store::buffered::BufWriter;
use object_store::path::Path;
use object_store::{Error as StoreError, GetOptions, ObjectStore, ObjectStoreExt};
use raft_kv_types::error::{Error, NotDone, Rejection};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::BackupError;

/// Size of one download or one part of an upload, in bytes. S3 needs parts of at least 5 MiB.
const PART_BYTES: u64 = 8 << 20;
/// The maximum number of parts; larger backups get larger parts. S3 accepts 10,000.
const MAX_PARTS: u64 = 9000;
/// Number of parts that are uploaded at the same time.
const CONCURRENT_PARTS: usize = 2;
/// The address at which all three providers look for credentials as a last resort.
const METADATA_SERVICE: &str = "169.254.169.254";

/// An object or a prefix in Amazon S3, Google Cloud Storage, Azure Blob Storage, or any other
/// [`ObjectStore`].
///
/// ```no_run
/// # use std::sync::Arc;
/// # use raft_kv::backups::object_store::ObjectStore;
/// # async fn example(client: raft_kv::Client, bucket: Arc<dyn ObjectStore>) -> Result<(), raft_kv::backups::BackupError> {
/// use raft_kv::backups::{BackupKey, Location, ObjectLocation};
///
/// let object = ObjectLocation::new(bucket, "nightly.rkb".into(), "s3://backups/nightly.rkb");
/// client.backup(Location::Object(object), Some(&BackupKey::generate()), false).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ObjectLocation {
    store: Arc<dyn ObjectStore>,
    path: Path,
    url: Arc<str>,
    runtime: Handle,
}

impl PartialEq for ObjectLocation {
    fn eq(&self, other: &Self) -> bool {
        self.url == other.url
    }
}

impl Eq for ObjectLocation {}

impl fmt::Display for ObjectLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Omits the store, which contains credentials.
impl fmt::Debug for ObjectLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ObjectLocation").field(&self.url).finish()
    }
}

impl ObjectLocation {
    /// The object or prefix `path` in `store`. Messages call it `url`.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn new(store: Arc<dyn ObjectStore>, path: Path, url: &str) -> Self {
        Self { store, path, url: url.trim_end_matches('/').into(), runtime: Handle::current() }
    }

    /// Whether this is the whole bucket.
    pub(super) fn is_root(&self) -> bool {
        self.path.as_ref().is_empty()
    }

    pub(super) fn join(&self, name: &str) -> Self {
        Self {
            path: self.path.clone().join(name),
            url: format!("{self}/{name}").into(),
            ..self.clone()
        }
    }

    /// Starts a request.
    #[expect(clippy::disallowed_methods, reason = "the caller waits for the result")]
    fn spawn<T: Send + 'static, F>(
        &self,
        request: impl FnOnce(Arc<dyn ObjectStore>, Path) -> F,
    ) -> JoinHandle<Result<T, StoreError>>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.runtime.spawn(request(self.store.clone(), self.path.clone()))
    }

    /// Blocks until a request has ended.
    fn wait<T>(
        &self,
        action: &str,
        request: JoinHandle<Result<T, StoreError>>,
    ) -> Result<T, BackupError> {
        match self.runtime.block_on(request) {
            Ok(ended) => ended.map_err(|error| self.failed(action, &error)),
            // `object_store` panics if a setting does not fit into a URL or a header.
            Err(error) if error.is_panic() => {
                Err(self.rejected("check the endpoint and the credentials"))
            }
            Err(_) => Err(Error::NotDone(NotDone::ShuttingDown).into()),
        }
    }

    fn rejected(&self, why: impl Into<String>) -> BackupError {
        Rejection::invalid(format!("location {self}"), why).into()
    }

    fn failed(&self, action: &str, error: &StoreError) -> BackupError {
        let mut cause = error.to_string();
        // Only the innermost error says why a connection has failed.
        let innermost = std::iter::successors(error.source(), |error| (*error).source()).last();
        if let Some(innermost) =
            innermost.map(ToString::to_string).filter(|text| !cause.contains(text))
        {
            cause = format!("{cause}: {innermost}");
        }

        let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");

        let rejected = |why: &str| self.rejected(format!("{why} ({cause})"));
        match error {
            StoreError::NotFound { .. } => {
                rejected("it was not found; check the bucket and the name")
            }
            StoreError::PermissionDenied { .. } | StoreError::Unauthenticated { .. } => {
                rejected("access is denied; check the credentials and their permissions")
            }
            _ if cause.contains("NoSuchBucket") => {
                self.rejected("it was not found; check the bucket")
            }
            _ if cause.contains(METADATA_SERVICE) => rejected(
                "no credentials are set, and the machine has no identity; see \"Use object \
                 storage\" in docs/src/operate/backup.md",
            ),
            _ => {
                let advice = "check the network, the endpoint and the bucket";
                let why = format!("{action} {self} failed; {advice} ({cause})");
                BackupError::ObjectStorage { why }
            }
        }
    }

    pub(super) fn exists(&self) -> Result<bool, BackupError> {
        if self.is_root() {
            return Ok(false);
        }
        let request = self.spawn(|store, path| async move {
            match store.head(&path).await {
                Err(StoreError::NotFound { .. }) => Ok(false),
                found => found.map(|_| true),
            }
        });
        self.wait("looking up", request)
    }

    /// The names of the objects directly below this prefix.
    pub(super) fn list(&self) -> Result<Vec<String>, BackupError> {
        let request =
            self.spawn(|store, path| async move { store.list_with_delimiter(Some(&path)).await });
        let objects = self.wait("listing", request)?.objects;
        Ok(objects
            .iter()
            .filter_map(|object| object.location.filename().map(str::to_owned))
            .collect())
    }

    /// Removes objects below this prefix. Another archiver may have removed them already.
    pub(super) fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.join(name).path)).collect();
        let request = self.spawn(|store, _| async move {
            let mut results = store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(StoreError::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        });
        self.wait("removing objects from", request)
    }

    pub(super) fn open(&self) -> Result<Download, BackupError> {
        let mut download =
            Download { object: self.clone(), part: Bytes::new(), at: 0, size: 0, e_tag: None };
        download.fetch()?;
        Ok(download)
    }

    /// Starts an upload of approximately `bytes` bytes.
    pub(super) fn upload(&self, bytes: u64) -> Upload {
        let part_bytes = usize::try_from(PART_BYTES.max(bytes / MAX_PARTS)).unwrap_or(usize::MAX);
        let (blocks, mut received) = mpsc::channel::<Option<Bytes>>(1);

        let task = self.spawn(|store, path| async move {
            let mut writer = BufWriter::with_capacity(store, path, part_bytes)
                .with_max_concurrency(CONCURRENT_PARTS);
            let failure = loop {
                match received.recv().await {
                    Some(Some(block)) => match writer.put(block).await {
                        Ok(()) => {}
                        Err(error) => break Err(error),
                    },
                    Some(None) => return writer.shutdown().await.map_err(store_error),
                    None => break Ok(()),
                }
            };

            // If this fails too, the parts stay until a lifecycle rule of the bucket removes them.
            let _ = writer.abort().await;
            failure
        });
        Upload { object: self.clone(), blocks, task }
    }
}

fn store_error(error: io::Error) -> StoreError {
    error
        .downcast()
        .unwrap_or_else(|error| StoreError::Generic { store: "upload", source: Box::new(error) })
}

/// Reads an object in parts, so that a large one needs neither much memory nor a long timeout.
pub(super) struct Download {
    object: ObjectLocation,
    /// The unread rest of the last part.
    part: Bytes,
    /// The offset of the next part.
    at: u64,
    size: u64,
    /// All parts must be from this version of the object.
    e_tag: Option<String>,
}

impl Download {
    fn fetch(&mut self) -> Result<(), BackupError> {
        let range = Some((self.at..self.at + PART_BYTES).into());
        let options = GetOptions { range, if_match: self.e_tag.take(), ..GetOptions::default() };
        let request = self.object.spawn(|store, path| async move {
            let response = store.get_opts(&path, options).await?;
            Ok((response.meta.clone(), response.bytes().await?))
        });

        let (meta, part) = self.object.wait("reading", request)?;
        self.at += part.len() as u64;
        self.part = part;
        self.size = meta.size;
        self.e_tag = meta.e_tag;
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() && self.at < self.size {
            self.fetch().map_err(io::Error::other)?;
        }
        (&mut self.part).reader().read(out)
    }
}

/// An upload in progress. It is aborted on drop unless it was finished.
pub(super) struct Upload {
    object: ObjectLocation,
    /// `None` completes the upload.
    blocks: mpsc::Sender<Option<Bytes>>,
    task: JoinHandle<Result<(), StoreError>>,
}

impl Upload {
    /// Makes the object visible. After a failed write, returns the reason.
    pub(super) fn finish(self) -> Result<(), BackupError> {
        let _ended = self.blocks.blocking_send(None);
        self.object.wait("writing", self.task)
    }

    /// Ends the upload without an object. After a failed write, returns the reason.
    pub(super) fn abort(self) -> Result<(), BackupError> {
        drop(self.blocks);
        self.object.wait("writing", self.task)
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.blocks.blocking_send(Some(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

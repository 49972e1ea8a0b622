//! The failures of each slot, which outlast the tasks that managers delete.

use std::collections::BTreeMap;

use raft_kv_types::error::Error;
use raft_kv_types::{DeleteRequest, RangeRequest, TxnOp};

use crate::leadership::fence;
use crate::listing::page;
use crate::records::layout;
use crate::records::stored;
use crate::store::{Clock, KeyValueStore};
use crate::types::{ObjectKey, SlotFailures};
use crate::{ObjectCounts, Orchestrator};

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Returns the failures of deleted tasks, by service and slot. To get all failures of a slot,
    /// add the failed tasks that are still stored.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn deleted_failures(&self) -> Result<BTreeMap<(String, u64), SlotFailures>, Error> {
        let mut all = BTreeMap::new();
        let mut scan = page::Scan::new(layout::all_failures(), 0);
        while let Some(kvs) = scan.next(&self.store).await? {
            for kv in kvs {
                all.extend(layout::failed_slot(&kv.key).zip(Some(stored::read(&kv)?)));
            }
        }
        Ok(all)
    }

    /// Forgets the failures of services that have neither an object nor, according to `counts`, a
    /// task. The leader does this automatically.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn forget_failures(&self, counts: &ObjectCounts) -> Result<(), Error> {
        let mut rest = layout::all_failures();
        loop {
            let first = RangeRequest::new(rest.clone()).at_revision(counts.revision).limit(1);
            let (_, found) = self.store.range(first).await?;
            let Some((service, _)) = found.kvs.first().and_then(|kv| layout::failed_slot(&kv.key))
            else {
                return Ok(());
            };

            let range = layout::service_failures(&service);
            rest.key = range.end.clone();
            if !counts.services.contains_key(&service) && !self.has_object(counts, &service).await?
            {
                let delete = TxnOp::Delete(DeleteRequest { range, prev_kv: false });
                fence::commit(&self.store, self.fence.as_ref(), delete).await?;
            }
        }
    }

    /// Whether an object of any kind has this ID.
    async fn has_object(&self, counts: &ObjectCounts, id: &str) -> Result<bool, Error> {
        for kind in counts.objects.keys() {
            let request = RangeRequest::key(layout::object(&ObjectKey::new(kind, id))).keys_only();
            if !self.store.range(request).await?.1.kvs.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

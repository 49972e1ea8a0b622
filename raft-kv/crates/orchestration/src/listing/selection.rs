//! Selects the objects or tasks of a listing, and the index that finds them.

use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{KeyRange, NodeId};

use crate::index::KindIndexes;
use crate::records::layout;
use crate::types::{ObjectKey, TaskState};

/// Selects objects of a kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ObjectBy {
    /// All objects.
    All,
    /// Objects with this label name and value.
    Label(String, String),
    /// Objects that refer to this object.
    Ref(ObjectKey),
    /// Objects that have this value in the [index](crate::Index) with this name.
    Index(String, String),
}

impl ObjectBy {
    /// Selects the objects that have `value` in the [index](crate::Index) `name`.
    pub fn index(name: &str, value: impl ToString) -> Self {
        Self::Index(name.into(), value.to_string())
    }

    /// Rejects an index that is not ready, because it would miss objects.
    pub(crate) fn check(&self, kind: &str, indexes: &KindIndexes) -> Result<(), Error> {
        let Self::Index(name, _) = self else { return Ok(()) };
        match indexes.defined.iter().find(|index| index.name == *name) {
            Some(index) if indexes.built.contains(index) => Ok(()),
            Some(_) => Err(Error::NotDone(NotDone::Busy)),
            None => {
                Err(Rejection::ObjectNotFound { what: format!("index {name} of {kind}") }.into())
            }
        }
    }

    /// The keys that end with the IDs of the selected objects.
    pub(crate) fn range(self, kind: &str) -> KeyRange {
        match self {
            Self::All => layout::objects(kind),
            Self::Label(name, value) => layout::objects_labelled(kind, &(name, value)),
            Self::Ref(to) => layout::referring_of_kind(&to, kind),
            Self::Index(name, value) => layout::index_entries(kind, &name, &value),
        }
    }
}

/// Selects tasks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TaskBy {
    /// All tasks.
    All,
    /// Tasks of a worker.
    Worker(NodeId),
    /// Tasks of a service.
    Service(String),
    /// Tasks of one slot of a service.
    Slot(String, u64),
    /// Tasks with this desired state.
    Desired(TaskState),
    /// Tasks with this label name and value.
    Label(String, String),
}

impl TaskBy {
    /// The keys that end with the IDs of the selected tasks.
    pub(crate) fn range(self) -> KeyRange {
        match self {
            Self::All => layout::tasks(),
            Self::Worker(node) => layout::tasks_of_node(node),
            Self::Service(service) => layout::tasks_of_service(&service),
            Self::Slot(service, slot) => layout::tasks_of_slot(&service, slot),
            Self::Desired(desired) => layout::tasks_desired(desired),
            Self::Label(name, value) => layout::tasks_labelled(&(name, value)),
        }
    }
}

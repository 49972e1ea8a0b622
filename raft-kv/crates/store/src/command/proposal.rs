//! The data of a log entry: commands, each with its origin.
//!
//! The member that receives a command sets its origin from the certificate and the user that it has
//! verified. Client requests have no field for the origin, so it cannot be forged.

use bytes::{Bytes, BytesMut};
use raft_kv_types::codec::{Malformed, Reader, Sink, Wire, malformed};
use raft_kv_types::error::Rejection;
use raft_kv_types::{Annotation, Caller, IdempotencyKey, NodeId, RequestId, Revision, wire_struct};

use super::{Command, CommandResponse};
use crate::quota::disk_limit::DiskLimit;

/// The sender of a command. The default is the member itself, which has all permissions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// Set by the client if a retry must not execute the command again.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The node whose certificate the command was received with. It must still be accepted when the
    /// command is applied, because the receiving member may not know of its removal yet.
    pub node: Option<NodeId>,
    /// The caller, whose permissions are checked when the command is applied.
    pub caller: Caller,
    /// More details about the author.
    pub annotation: Option<Box<Annotation>>,
}

impl Origin {
    /// The name of the caller, if it is a user.
    pub fn user(&self) -> Option<&str> {
        if let Caller::User { name, .. } = &self.caller { Some(name) } else { None }
    }
}

/// The encoding starts with one byte that has a bit for each field that is present, because most
/// commands have few of them.
impl Wire for Origin {
    fn encode(&self, out: &mut impl Sink) {
        let Self { idempotency_key, node, caller, annotation } = self;
        let caller = Some(caller).filter(|caller| !matches!(caller, Caller::Internal));
        let present_fields = u8::from(idempotency_key.is_some())
            | u8::from(node.is_some()) << 1
            | u8::from(caller.is_some()) << 2
            | u8::from(annotation.is_some()) << 3;

        present_fields.encode(out);
        if let Some(key) = &idempotency_key {
            key.encode(out);
        }
        if let Some(node) = &node {
            node.encode(out);
        }
        if let Some(caller) = &caller {
            caller.encode(out);
        }
        if let Some(annotation) = &annotation {
            annotation.encode(out);
        }
    }

    #[inline]
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        fn field<T: Wire>(bits: u8, bit: u8, input: &mut Reader) -> Result<Option<T>, Malformed> {
            (bits >> bit & 1 == 1).then(|| T::decode(input)).transpose()
        }

        let bits = match u8::decode(input)? {
            0 => return Ok(Self::default()),
            bits @ 1..16 => bits,
            _ => return malformed("an origin has an unknown field"),
        };

        Ok(Self {
            idempotency_key: field(bits, 0, input)?,
            node: field(bits, 1, input)?,
            caller: match field(bits, 2, input)? {
                Some(Caller::Internal) => return malformed("an origin names the default caller"),
                caller => caller.unwrap_or_default(),
            },
            annotation: field(bits, 3, input)?,
        })
    }
}

/// A command in a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The request that waits for the response.
    pub request: RequestId,
    /// The sender.
    pub origin: Origin,
    /// The command.
    pub command: Command,
}
wire_struct!(Proposal { request, origin, command });

impl Proposal {
    /// Returns the [size](Command::size) of a proposal with this origin and command, in bytes. It is
    /// at least the number of bytes that the proposal adds to a log entry.
    pub fn size_of(origin: &Origin, command: &Command) -> usize {
        RequestId::default().encoded_len() + origin.encoded_len() + command.size()
    }
}

/// Creates a proposal from the member itself, for which no request is waiting.
impl From<Command> for Proposal {
    fn from(command: Command) -> Self {
        Self { request: RequestId::default(), origin: Origin::default(), command }
    }
}

/// The data of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryData {
    /// The proposals, in the order in which they are applied.
    pub proposals: Vec<Proposal>,
    /// The leader's time, in milliseconds since 1970.
    pub time: i64,
    /// How much room the voters' disks had when the leader proposed the entry.
    pub disk_limit: DiskLimit,
}

impl EntryData {
    /// Creates the data of an entry whose commands are not limited by disk space.
    pub fn new(proposals: Vec<Proposal>, time: i64) -> Self {
        Self { proposals, time, disk_limit: DiskLimit::default() }
    }

    /// Encodes the proposals, followed by the other fields.
    pub fn to_bytes(&self) -> Bytes {
        let len =
            self.proposals.encoded_len() + self.time.encoded_len() + self.disk_limit.encoded_len();
        let mut out = BytesMut::with_capacity(len);
        self.proposals.encode(&mut out);
        self.time.encode(&mut out);
        self.disk_limit.encode(&mut out);
        out.freeze()
    }

    /// Decodes the data of an entry. A leader's first entry has no data, so passing it here is an
    /// error.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, Malformed> {
        let (proposals, (time, disk_limit)) = Wire::from_bytes(bytes)?;
        Ok(Self { proposals, time, disk_limit })
    }
}

/// The result of a proposal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProposalResult {
    /// The request that waits for it.
    pub request: RequestId,
    /// The revision of the store right after the proposal was applied.
    pub revision: Revision,
    /// The response, or why the command was rejected.
    pub result: Result<CommandResponse, Rejection>,
}

//! The form in which a response is stored for retries.
//!
//! A stored response must be small, but an orchestrator commits thousands of writes in one
//! transaction. Nearly all of their results are trivial, so each of these takes only two bits.

use raft_kv_types::{
    DeleteResponse, PutResponse, TxnOpResponse, TxnResponse, wire_enum, wire_struct,
};

use crate::command::CommandResponse;

/// The trivial results. A result's code is its position here.
static TRIVIAL: [TxnOpResponse; 3] = [
    TxnOpResponse::Put(PutResponse { prev: None }),
    TxnOpResponse::Delete(DeleteResponse { deleted: 0, prevs: Vec::new() }),
    TxnOpResponse::Delete(DeleteResponse { deleted: 1, prevs: Vec::new() }),
];
/// The code of any other result. It is also the mask for one code.
const OTHER: usize = 0b11;
const CODE_BITS: usize = 2;
const CODES_PER_WORD: usize = u32::BITS as usize / CODE_BITS;

pub enum PackedResponse {
    Txn(PackedTxn),
    Other(CommandResponse),
}
wire_enum!(PackedResponse { 1 => Txn(txn), 2 => Other(response) });

pub struct PackedTxn {
    succeeded: bool,
    /// The number of results.
    len: u32,
    /// The code of each result, starting at the lowest bits.
    codes: Vec<u32>,
    /// The results that are not trivial, in order.
    others: Vec<PackedOp>,
}
wire_struct!(PackedTxn { succeeded, len, codes, others });

enum PackedOp {
    Txn(PackedTxn),
    Other(TxnOpResponse),
}
wire_enum!(PackedOp { 1 => Txn(txn), 2 => Other(response) });

impl PackedResponse {
    pub fn pack(response: &CommandResponse) -> Self {
        match response {
            CommandResponse::Txn(txn) => Self::Txn(PackedTxn::pack(txn)),
            other => Self::Other(other.clone()),
        }
    }

    /// Returns the original response, or `None` if the packed response is damaged.
    pub fn unpack(self) -> Option<CommandResponse> {
        match self {
            Self::Txn(txn) => txn.unpack().map(CommandResponse::Txn),
            Self::Other(response) => Some(response),
        }
    }
}

impl PackedTxn {
    fn pack(TxnResponse { succeeded, responses }: &TxnResponse) -> Self {
        let mut codes = vec![0; responses.len().div_ceil(CODES_PER_WORD)];
        let mut others = Vec::new();

        for (position, response) in responses.iter().enumerate() {
            let code = TRIVIAL.iter().position(|trivial| trivial == response).unwrap_or(OTHER);
            codes[position / CODES_PER_WORD] |= (code as u32) << shift(position);
            match response {
                TxnOpResponse::Txn(nested) => others.push(PackedOp::Txn(Self::pack(nested))),
                _ if code == OTHER => others.push(PackedOp::Other(response.clone())),
                _ => {}
            }
        }
        Self { succeeded: *succeeded, len: responses.len() as u32, codes, others }
    }

    fn unpack(self) -> Option<TxnResponse> {
        let mut others = self.others.into_iter();
        let mut responses = Vec::new();

        for position in 0..self.len as usize {
            let word = self.codes.get(position / CODES_PER_WORD)?;
            responses.push(match (word >> shift(position)) as usize & OTHER {
                OTHER => match others.next()? {
                    PackedOp::Txn(nested) => TxnOpResponse::Txn(nested.unpack()?),
                    PackedOp::Other(response) => response,
                },
                code => TRIVIAL[code].clone(),
            });
        }
        Some(TxnResponse { succeeded: self.succeeded, responses })
    }
}

/// The offset of the code for the result at `position` within its word, in bits.
fn shift(position: usize) -> usize {
    position % CODES_PER_WORD * CODE_BITS
}

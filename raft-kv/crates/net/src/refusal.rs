//! How a listener tells its peer why it is closing a connection.
//!
//! QUIC accepts a close in an Initial packet, whose keys are public (RFC 9001, section 5.2). Anyone
//! on the path can send such a packet, even just after relaying a handshake to a real member. The
//! reason is therefore prefixed with a tag that is derived from the keys of the TLS session (RFC
//! 8446, section 7.5), and a reason without a valid tag is ignored.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use quinn::{Connection, ConnectionError, VarInt};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;

/// Application close code: the peer was rejected. The reason is an encoded [`Rejection`].
pub(crate) const CLOSE_REFUSED: u32 = 1;
const TAG_LABEL: &[u8] = b"EXPORTER-raft-kv-refusal";
const TAG_BYTES: usize = 16;

/// Returns the tag that authenticates `reason`, or `None` if the handshake has not completed.
fn tag(connection: &Connection, reason: &[u8]) -> Option<[u8; TAG_BYTES]> {
    let mut tag = [0; TAG_BYTES];
    connection.export_keying_material(&mut tag, TAG_LABEL, reason).ok().map(|()| tag)
}

/// Closes a connection, and tells the other end why.
pub(crate) fn refuse(connection: &Connection, rejection: &Rejection) {
    let reason = rejection.to_bytes();
    let tag = tag(connection, &reason).unwrap_or_default();
    connection.close(VarInt::from_u32(CLOSE_REFUSED), &[&tag[..], &reason].concat());
}

/// Returns the rejection with which the other end of the TLS session closed the connection, if any.
pub(crate) fn refusal_of(connection: &Connection) -> Option<Rejection> {
    let ConnectionError::ApplicationClosed(close) = connection.close_reason()? else { return None };
    let (given, reason) = close.reason.split_at_checked(TAG_BYTES)?;
    verify_slices_are_equal(given, &tag(connection, reason)?).ok()?;

    // A member never sends control characters, and a line break could be used to forge a log line.
    let rejection = Rejection::from_bytes(close.reason.slice(TAG_BYTES..)).ok();
    let unclear = || Rejection::CertificateRejected { why: "the peer gave no reason".into() };
    Some(
        rejection
            .filter(|rejection| !rejection.to_string().contains(char::is_control))
            .unwrap_or_else(unclear),
    )
}

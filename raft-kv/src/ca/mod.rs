//! This member's part of the cluster's certificate authority. It issues certificates, updates the
//! trusted roots, and carries out CA rotations. The rules are in the store's `trust` module, and
//! the certificate formats are in `pki`.

mod awaited_nodes;
pub(crate) mod client_renewal;
pub(crate) mod custom_root;
pub(crate) mod data_keys;
pub(crate) mod enroll;
pub(crate) mod external_signer;
pub(crate) mod initial;
pub(crate) mod issue;
pub(crate) mod join_rate_limit;
pub(crate) mod nodes;
pub(crate) mod object_key;
pub(crate) mod purge;
pub(crate) mod readmit;
pub(crate) mod renewer;
pub(crate) mod rotation;
pub(crate) mod tokens;
pub(crate) mod unknown_peer;
pub(crate) mod unstolen_roots;

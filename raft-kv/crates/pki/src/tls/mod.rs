//! Connects the rules for certificates to the rustls handshake.

mod chain_verifier;
mod server_verifier;

pub use chain_verifier::{
    ChainUsage, ChainVerifier, TlsRole, Verifiers, bad_certificate, certificate_error,
    certificates, check_chain, direct_root_of, provider, root_store, verifiers,
};
pub use server_verifier::{
    DialVerifier, ExpectedServer, REPLACED_ROOT_ADVICE, dial_config, enrollment_tls_config,
    manager_tls_config, readmission_tls_config, tls_failure,
};

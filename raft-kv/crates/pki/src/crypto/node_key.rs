//! The private key of a node.

use raft_kv_types::error::Rejection;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

/// The private key of a node.
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a P-256 key.
    pub fn generate() -> Self {
        Self(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .expect("the system can generate keys"),
        )
    }

    /// Restores a key from the result of [`der`](Self::der).
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if it can't be read.
    pub fn from_der(der: &[u8]) -> Result<Self, Rejection> {
        KeyPair::try_from(der).map(Self).map_err(|_| Rejection::CertificateRejected {
            why: "the private key can't be read".into(),
        })
    }

    /// The private key, PKCS #8 in DER.
    pub fn der(&self) -> &[u8] {
        self.0.serialized_der()
    }

    /// The public key (SPKI in DER), as [`issue`](super::issue) expects it.
    pub fn public(&self) -> Vec<u8> {
        use rcgen::PublicKeyData;
        self.0.subject_public_key_info()
    }

    /// Creates a certificate request (CSR in DER) that proves possession of the key. It contains no
    /// names.
    pub fn request(&self) -> Vec<u8> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&self.0).expect("an empty request is always valid");
        request.der().to_vec()
    }
}

impl std::fmt::Debug for NodeKey {
    /// Never shows the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeKey(..)")
    }
}

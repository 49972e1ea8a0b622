//! Certificate chains that nodes present during and after a root rotation. Nodes that trust only
//! the new root and nodes that trust only an earlier one accept them, with or without
//! intermediates. Nobody accepts them after the key was revoked.

use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{
    CROSS_VALIDITY, CustomRoot, RootKey, ca_key_digests, certificates_above_leaf,
    check_cross_certificate, check_custom_root, custom_root_from_pem, split_certificates,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::*;
use crate::limits::MAX_MISSED_ROTATIONS;

/// A custom CA with `depth` intermediates and keys of type `kind`, in the form in which the cluster
/// stores it.
struct CustomCa {
    authority: raft_kv_types::CertificateAuthority,
    signs: RootKey,
}

fn params(name: &str, ca: BasicConstraints, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(ca);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let now = time::OffsetDateTime::from(SystemTime::now());
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    params
}

fn custom_ca(name: &str, depth: u8, kind: &'static rcgen::SignatureAlgorithm) -> CustomCa {
    let mut key = KeyPair::generate_for(kind).unwrap();
    let mut above = params(name, BasicConstraints::Constrained(depth + 1), 3650);
    let root = above.self_signed(&key).unwrap().der().to_vec();
    let mut chain = vec![root];

    for height in (0..depth).rev() {
        let (next, below) = (
            KeyPair::generate_for(kind).unwrap(),
            params(&format!("{name} {height}"), BasicConstraints::Constrained(height + 1), 400),
        );
        let cert = below.signed_by(&next, &Issuer::from_params(&above, &key)).unwrap();
        chain.insert(0, cert.der().to_vec());
        key = next;
        above = below;
    }

    let pem: String =
        chain.iter().map(|der| pem::encode(&pem::Pem::new("CERTIFICATE", &der[..]))).collect();
    let own: CustomRoot = custom_root_from_pem(&pem, Some(&key.serialize_pem()), None).unwrap();
    check_custom_root(&own, SystemTime::now()).unwrap();
    let signs = RootKey::from_parts(&chain[0], own.key.as_ref().unwrap()).unwrap();
    let authority = raft_kv_types::CertificateAuthority {
        root: own.root,
        via: own.via,
        ..raft_kv_types::CertificateAuthority::default()
    };
    CustomCa { authority, signs }
}

fn leaf(ca: &CustomCa, role: Role) -> Vec<u8> {
    let subject =
        Subject { cluster: CLUSTER, node: NodeId(1), role, name: "tester".into(), hosts: vec![] };
    let key = NodeKey::generate().public();
    issue(&ca.signs, &subject, &key, SystemTime::now(), LEAF_VALIDITY, &mut rand::rng()).unwrap()
}

/// The chain that a node presents with a leaf issued by `new` while `old` is the active root.
fn chain(new: &CustomCa, old: &CustomCa, role: Role) -> Vec<Vec<u8>> {
    let (leaf, now) = (leaf(new, role), SystemTime::now());
    let cross = old.signs.cross_sign(new.signs.cert_der(), now, CROSS_VALIDITY).unwrap();
    let cross =
        check_cross_certificate(&cross.into(), new.signs.cert_der(), &old.authority, now).unwrap();
    let via = new.authority.via.iter().map(|cert| cert.to_vec());
    let cross = split_certificates(&cross).unwrap();
    std::iter::once(leaf).chain(via).chain(cross.iter().map(|cert| cert.to_vec())).collect()
}

fn only(custom_ca: &CustomCa) -> Credentials {
    Credentials { roots: vec![custom_ca.authority.root.to_vec()], ..Credentials::default() }
}

#[test]
fn a_chain_is_accepted_with_either_root() {
    let kinds =
        [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_RSA_SHA256];
    for (old_depth, new_depth, kind) in
        [(0, 0, 0), (0, 1, 0), (1, 0, 0), (1, 1, 1), (0, 1, 2), (2, 0, 1), (3, 3, 0), (1, 3, 0)]
    {
        let (old, new) =
            (custom_ca("old", old_depth, kinds[0]), custom_ca("new", new_depth, kinds[kind]));
        let other = custom_ca("new", new_depth, kinds[0]);
        for role in [Role::Manager, Role::Client, Role::Worker] {
            let chain = chain(&new, &old, role);
            let usage = ChainUsage::of(role);
            check_chain(&only(&new), &chain, usage).unwrap();
            check_chain(&only(&old), &chain, usage).unwrap();
            check_chain(&only(&other), &chain, usage).unwrap_err();

            // Without the cross certificate, the chain leads only to the new root.
            let plain = &chain[..=usize::from(new_depth)];
            check_chain(&only(&new), plain, usage).unwrap();
            check_chain(&only(&old), plain, usage).unwrap_err();
        }
    }
}

#[test]
fn a_node_trusts_its_signing_ca_but_no_other_ca_of_the_company() {
    let company_key = KeyPair::generate().unwrap();
    let company = params("company", BasicConstraints::Unconstrained, 3650);
    let root = Bytes::copy_from_slice(company.self_signed(&company_key).unwrap().der());
    let intermediate = |name| {
        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::from_params(&company, &company_key);
        let cert = params(name, BasicConstraints::Unconstrained, 400).signed_by(&key, &issuer);
        let cert = Bytes::copy_from_slice(cert.unwrap().der());
        let signs = RootKey::from_parts(&cert, key.serialized_der()).unwrap();
        let (root, via) = (root.clone(), vec![cert]);
        CustomCa {
            authority: raft_kv_types::CertificateAuthority { root, via, ..Default::default() },
            signs,
        }
    };
    let (production, staging) = (intermediate("production"), intermediate("staging"));
    let chain_of = |ca: &CustomCa| vec![leaf(ca, Role::Manager), ca.signs.cert_der().to_vec()];

    // During a rotation, the file lists two CAs.
    let next = custom_ca("next", 1, &rcgen::PKCS_ECDSA_P256_SHA256);
    let roots = [production.authority.published(), next.authority.published()].concat();
    let node = Credentials::new(&NodeKey::generate(), &[] as &[Bytes], &roots);

    check_chain(&node, &chain_of(&production), ChainUsage::ClientAndServer).unwrap();
    check_chain(&node, &chain_of(&next), ChainUsage::ClientAndServer).unwrap();
    check_chain(&node, &chain_of(&staging), ChainUsage::ClientAndServer).unwrap_err();
}

/// The cluster's own CA after some rotations, with all roots that it has had, the oldest first.
fn rotated(rotations: usize) -> (CustomCa, Vec<Vec<u8>>) {
    let now = SystemTime::now();
    let ca = |signs: RootKey, cross| {
        let root = Bytes::copy_from_slice(signs.cert_der());
        CustomCa {
            authority: raft_kv_types::CertificateAuthority { root, cross, ..Default::default() },
            signs,
        }
    };

    let mut newest = ca(RootKey::generate(CLUSTER, now), None);
    let mut roots = vec![newest.signs.cert_der().to_vec()];
    for _ in 0..rotations {
        let next = RootKey::generate(CLUSTER, now);
        let cross = newest.signs.cross_sign(next.cert_der(), now, CROSS_VALIDITY).unwrap();
        let cross = check_cross_certificate(&cross.into(), next.cert_der(), &newest.authority, now)
            .unwrap();
        roots.push(next.cert_der().to_vec());
        newest = ca(next, Some(cross));
    }
    (newest, roots)
}

/// A program that reads its trusted roots only at its start knows none of the later ones.
#[test]
fn members_are_accepted_by_clients_that_missed_rotations() {
    let (newest, roots) = rotated(MAX_MISSED_ROTATIONS + 1);
    let (leaf, now) = (leaf(&newest, Role::Manager), SystemTime::now());

    let chain_at = |at: SystemTime| {
        let above = certificates_above_leaf(&newest.authority, at).unwrap();
        std::iter::once(leaf.clone())
            .chain(above.iter().map(|cert| cert.to_vec()))
            .collect::<Vec<_>>()
    };
    let accepts = |root: &Vec<u8>, chain: &[Vec<u8>]| {
        check_chain(
            &Credentials { roots: vec![root.clone()], ..Credentials::default() },
            chain,
            ChainUsage::ClientAndServer,
        )
        .is_ok()
    };

    let accepted: Vec<bool> = roots.iter().map(|root| accepts(root, &chain_at(now))).collect();
    assert_eq!(accepted[..2], [false, true], "the chain has a limit");
    assert!(accepted[1..].iter().all(|accepted| *accepted), "{accepted:?}");

    let stranger = RootKey::generate(CLUSTER, now).cert_der().to_vec();
    assert!(!accepts(&stranger, &chain_at(now)));

    // Each link is needed for the earlier ones.
    let shorter = [&chain_at(now)[..2], &chain_at(now)[3..]].concat();
    assert!(accepts(&roots[MAX_MISSED_ROTATIONS], &shorter) && !accepts(&roots[1], &shorter));

    // Expired links are not sent.
    assert_eq!(chain_at(now + CROSS_VALIDITY + DAY), std::slice::from_ref(&leaf));
}

#[test]
fn a_chain_with_a_revoked_key_is_rejected() {
    let (old, new) = (
        custom_ca("old", 1, &rcgen::PKCS_ECDSA_P256_SHA256),
        custom_ca("new", 1, &rcgen::PKCS_ECDSA_P256_SHA256),
    );
    let chain = chain(&new, &old, Role::Manager);
    let signer = ca_key_digests(&new.authority.root, &new.authority.via).unwrap()[0];
    let after_abort = Credentials { revoked_keys: vec![signer], ..only(&old) };
    check_chain(&only(&old), &chain, ChainUsage::ClientAndServer).unwrap();
    check_chain(&after_abort, &chain, ChainUsage::ClientAndServer).unwrap_err();
    // Certificates issued by the old root itself remain valid.
    let leaf = leaf(&old, Role::Manager);
    let own: Vec<Vec<u8>> =
        std::iter::once(leaf).chain(old.authority.via.iter().map(|der| der.to_vec())).collect();
    check_chain(&after_abort, &own, ChainUsage::ClientAndServer).unwrap();
}

#[test]
fn a_leaf_cannot_sign() {
    let old = custom_ca("old", 0, &rcgen::PKCS_ECDSA_P256_SHA256);
    let new = custom_ca("new", 0, &rcgen::PKCS_ECDSA_P256_SHA256);
    let mut chain = chain(&new, &old, Role::Manager);
    chain.swap(0, 1);
    check_chain(&only(&old), &chain, ChainUsage::ClientAndServer).unwrap_err();
    check_chain(&only(&new), &chain, ChainUsage::ClientAndServer).unwrap_err();
    check_chain(&only(&new), &[], ChainUsage::ClientAndServer).unwrap_err();
}

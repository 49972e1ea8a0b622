//! Which custom CAs are accepted, and the reason for each rejection.

use raft_kv_types::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PublicKeyData,
};

use super::*;

const DAY: u64 = 24 * 3600;

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// Parameters of a valid root, for tests to modify.
fn params(name: &str, pathlen: Option<u8>, days: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca =
        IsCa::Ca(pathlen.map_or(BasicConstraints::Unconstrained, BasicConstraints::Constrained));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = moment(now() - Duration::from_secs(DAY));
    params.not_after = moment(now() + Duration::from_secs(days * DAY));
    params
}

struct TestCertificate {
    der: Bytes,
    key: KeyPair,
    params: CertificateParams,
}

fn direct_root_of(key: KeyPair, change: impl FnOnce(&mut CertificateParams)) -> TestCertificate {
    let mut params = params("own root", None, 3650);
    change(&mut params);
    let der = params.self_signed(&key).unwrap().der().to_vec().into();
    TestCertificate { der, key, params }
}

fn root(change: impl FnOnce(&mut CertificateParams)) -> TestCertificate {
    direct_root_of(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), change)
}

fn under(above: &TestCertificate, change: impl FnOnce(&mut CertificateParams)) -> TestCertificate {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = params("intermediate", Some(1), 400);
    change(&mut params);
    let issuer = Issuer::from_params(&above.params, &above.key);
    let der = params.signed_by(&key, &issuer).unwrap().der().to_vec().into();
    TestCertificate { der, key, params }
}

fn own(chain: &[&TestCertificate], key: Option<&KeyPair>) -> CustomRoot {
    let (root, via) = chain.split_last().unwrap();
    CustomRoot {
        root: root.der.clone(),
        via: via.iter().map(|made| made.der.clone()).collect(),
        key: key.map(|key| Bytes::copy_from_slice(key.serialized_der())),
        cross: None,
    }
}

#[track_caller]
fn check(own: &CustomRoot, expect: Result<(), &str>) {
    match (check_custom_root(own, now()), expect) {
        (Ok(()), Ok(())) => {}
        (Err(rejection), Err(part)) => assert!(rejection.to_string().contains(part), "{rejection}"),
        (got, expect) => panic!("{got:?} instead of {expect:?}"),
    }
}

#[test]
fn roots_with_all_supported_keys_sign_leaves() {
    for kind in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ECDSA_P521_SHA512,
        &rcgen::PKCS_ED25519,
        &rcgen::PKCS_RSA_SHA256,
    ] {
        let made = direct_root_of(KeyPair::generate_for(kind).unwrap(), |_| {});
        let brought = own(&[&made], Some(&made.key));
        check(&brought, Ok(()));

        let signs = RootKey::from_parts(&brought.root, brought.key.as_ref().unwrap()).unwrap();
        let key = super::super::NodeKey::generate();
        let subject = super::super::Subject {
            cluster: ClusterId(1),
            node: raft_kv_types::NodeId(2),
            role: raft_kv_types::Role::Manager,
            name: String::new(),
            hosts: vec![],
        };

        let leaf = super::super::issue(
            &signs,
            &subject,
            &key.public(),
            now(),
            LEAF_VALIDITY,
            &mut rand::rng(),
        );
        let (leaf, made) = (leaf.unwrap(), made.der.clone());

        let (_, leaf) = X509Certificate::from_der(&leaf).unwrap();
        let (_, made) = X509Certificate::from_der(&made).unwrap();
        assert_eq!(leaf.issuer().as_raw(), made.subject().as_raw());
        check_signature(&leaf, &made, "the leaf").unwrap();
    }
}

#[test]
fn a_generated_root_passes_the_checks() {
    let made = RootKey::generate(ClusterId(7), now());
    let own = CustomRoot {
        root: Bytes::copy_from_slice(made.cert_der()),
        key: Some(Bytes::copy_from_slice(made.key_der())),
        ..CustomRoot::default()
    };
    check(&own, Ok(()));
}

#[test]
fn unsuitable_roots_are_rejected_with_a_reason() {
    type Change = Box<dyn FnOnce(&mut CertificateParams)>;
    let cases: Vec<(Change, &str)> = vec![
        (Box::new(|params| params.is_ca = IsCa::ExplicitNoCa), "without CA:TRUE"),
        (Box::new(|params| params.is_ca = IsCa::NoCa), "without CA:TRUE"),
        (
            Box::new(|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
            "keyCertSign",
        ),
        (Box::new(|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))), "pathlen:0"),
        (
            Box::new(|params| params.not_after = moment(now() + Duration::from_secs(364 * DAY))),
            "365 more days",
        ),
        (
            Box::new(|params| params.not_after = moment(now() - Duration::from_secs(DAY))),
            "365 more days",
        ),
        (Box::new(|params| params.not_before = moment(now() + Duration::from_secs(DAY))), "clock"),
        (
            Box::new(|params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
            }),
            "clientAuth",
        ),
        (
            Box::new(|params| {
                let permitted_subtrees = vec![GeneralSubtree::DnsName("example".into())];
                let excluded_subtrees = vec![];
                params.name_constraints =
                    Some(NameConstraints { permitted_subtrees, excluded_subtrees });
            }),
            "name constraints",
        ),
        (
            Box::new(|params| {
                let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
                extension.set_criticality(true);
                params.custom_extensions.push(extension);
            }),
            "critical extension",
        ),
        (Box::new(|params| params.distinguished_name = DistinguishedName::new()), "no subject"),
    ];

    for (change, part) in cases {
        let made = root(change);
        check(&own(&[&made], Some(&made.key)), Err(part));
        check(&own(&[&made], None), Err(part));
    }
}

/// Created with openssl, because rcgen does not produce weak certificates.
const WEAK: [(&str, &str); 5] = [
    (include_str!("roots/sha1.pem"), "weak or unknown"),
    (include_str!("roots/rsa1024.pem"), "RSA key of 1024 bits"),
    (include_str!("roots/k1.pem"), "type of key"),
    (include_str!("roots/multi.pem"), "several fields in one part"),
    (include_str!("roots/pss.pem"), ""),
];

#[test]
fn weak_algorithms_are_rejected() {
    for (text, part) in WEAK {
        let own = custom_root_from_pem(text, None, None).unwrap();
        check(&own, if part.is_empty() { Ok(()) } else { Err(part) });
    }
}

#[test]
fn intermediates_must_lead_to_the_root() {
    let top = root(|_| {});
    let via = under(&top, |_| {});
    check(&own(&[&via, &top], Some(&via.key)), Ok(()));
    check(&own(&[&via, &top], None), Ok(()));

    check(&own(&[&top, &via], None), Err("pathlen:1"));

    let other = root(|params| params.distinguished_name.push(DnType::OrganizationName, "other"));
    check(&own(&[&via, &other], None), Err("was not issued by"));
    check(&own(&[&via], None), Err("not a root"));

    let two = under(&via, |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    check(
        &own(&[&two, &via, &top], None),
        Err("intermediate 2 has pathlen:1; it must be at least 2"),
    );

    let none = under(&top, |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    check(&own(&[&none, &top], None), Err("pathlen:0"));

    let short =
        under(&top, |params| params.not_after = moment(now() + Duration::from_secs(89 * DAY)));
    check(&own(&[&short, &top], None), Err("90 more days"));

    // A root of the same name that did not sign the intermediate.
    let twin = root(|_| {});
    check(&own(&[&via, &twin], None), Err("signature"));

    let namesake =
        under(&top, |params| params.distinguished_name = top.params.distinguished_name.clone());
    check(&own(&[&namesake, &top], None), Err("same subject"));

    let issuer = Issuer::from_params(&top.params, &top.key);
    let with_root_key = via.params.signed_by(&top.key, &issuer).unwrap().der().to_vec().into();
    check(&CustomRoot { via: vec![with_root_key], ..own(&[&top], None) }, Err("same key"));

    let deep = vec![&via, &via, &via, &via, &top];
    check(&own(&deep, None), Err("more than"));
}

#[test]
fn the_key_must_belong_to_the_signing_certificate() {
    let top = root(|_| {});
    let via = under(&top, |_| {});
    check(&own(&[&via, &top], Some(&top.key)), Err("belongs to another"));
    let rubbish = CustomRoot { key: Some(Bytes::from_static(b"rubbish")), ..own(&[&top], None) };
    check(&rubbish, Err("can't be read"));
    let cut = CustomRoot { root: top.der.slice(..top.der.len() - 1), ..own(&[&top], None) };
    check(&cut, Err("can't be read"));
    let more = CustomRoot { root: [&top.der[..], &[0]].concat().into(), ..own(&[&top], None) };
    check(&more, Err("bytes after its end"));
}

#[test]
fn pem_files_are_parsed_strictly() {
    let top = root(|_| {});
    let via = under(&top, |_| {});
    let block = |tag: &str, der: &[u8]| pem::encode(&pem::Pem::new(tag, der));
    let (upper, lower) = (block("CERTIFICATE", &top.der), block("CERTIFICATE", &via.der));
    let key = block("PRIVATE KEY", via.key.serialized_der());
    let chain = lower.clone() + &upper;

    let read = custom_root_from_pem(&chain, Some(&key), Some(&chain)).unwrap();
    assert_eq!(
        read,
        CustomRoot {
            cross: Some([&via.der[..], &top.der].concat().into()),
            ..own(&[&via, &top], Some(&via.key))
        }
    );
    assert_eq!(
        split_certificates(read.cross.as_ref().unwrap()).unwrap(),
        [via.der.clone(), top.der.clone()]
    );

    let refused = |cert: &str, key: Option<&str>, part: &str| {
        let rejection = custom_root_from_pem(cert, key, None).unwrap_err().to_string();
        assert!(rejection.contains(part) && !rejection.contains("MIG"), "{rejection}");
    };

    refused("", None, "must contain only certificates");
    refused(
        "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n",
        None,
        "must contain only certificates",
    );
    refused(&(chain.clone() + &key), None, "also contains a private key");
    refused(&upper.repeat(5), None, "more than 4");
    refused(&upper, Some(&upper), "one private key");
    refused(&upper, Some(&key.repeat(2)), "one private key");
    refused(&upper, Some(&block("EC PRIVATE KEY", b"x")), "openssl pkcs8 -topk8");
    refused(&upper, Some(&block("ENCRYPTED PRIVATE KEY", b"x")), "encrypted");

    assert!(split_certificates(&Bytes::new()).is_err());
    assert!(split_certificates(&Bytes::from_static(b"x")).is_err());
    assert!(split_certificates(&top.der.repeat(9).into()).is_err());
}

#[test]
fn a_cross_certificate_must_match_the_key_and_expire_in_time() {
    let (old, new) = (
        root(|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(2))),
        root(|params| {
            params.distinguished_name.push(DnType::OrganizationName, "new");
        }),
    );
    let old_via = under(&old, |_| {});
    let days = |days: u64| Duration::from_secs(days * DAY);

    let cross = |by: &TestCertificate, change: &dyn Fn(&mut CertificateParams)| -> Bytes {
        let mut params = new.params.clone();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.not_after = moment(now() + days(90));
        change(&mut params);
        let key =
            rcgen::SubjectPublicKeyInfo::from_der(&new.key.subject_public_key_info()).unwrap();
        params
            .signed_by(&key, &Issuer::from_params(&by.params, &by.key))
            .unwrap()
            .der()
            .to_vec()
            .into()
    };

    let plain = CertificateAuthority { root: old.der.clone(), ..CertificateAuthority::default() };
    let with_via = CertificateAuthority { via: vec![old_via.der.clone()], ..plain.clone() };
    let check = |cross: &Bytes, in_force: &CertificateAuthority, expect: Result<usize, &str>| match (
        check_cross_certificate(cross, &new.der, in_force, now()),
        expect,
    ) {
        (Ok(whole), Ok(count)) => assert_eq!(split_certificates(&whole).unwrap().len(), count),
        (Err(rejection), Err(part)) => assert!(rejection.to_string().contains(part), "{rejection}"),
        (got, expect) => panic!("{got:?} instead of {expect:?}"),
    };

    check(&cross(&old, &|_| {}), &plain, Ok(1));
    check(&cross(&old, &|_| {}), &with_via, Ok(1));

    // The intermediate of the active CA is appended if necessary.
    check(&cross(&old_via, &|_| {}), &with_via, Ok(2));
    check(&[cross(&old_via, &|_| {}), old_via.der.clone()].concat().into(), &with_via, Ok(2));

    check(&cross(&old_via, &|_| {}), &plain, Err("does not lead to"));
    check(&cross(&new, &|_| {}), &plain, Err("does not lead to"));

    check(&new.der, &plain, Err("valid for too long"));
    check(
        &cross(&old, &|params| params.not_after = moment(now() + days(366))),
        &plain,
        Err("valid for too long"),
    );
    check(
        &cross(&old, &|params| params.not_after = moment(now() + days(1) / 2)),
        &plain,
        Err("1 more days"),
    );

    check(&cross(&old, &|params| params.is_ca = IsCa::ExplicitNoCa), &plain, Err("CA:TRUE"));
    let renamed = |params: &mut CertificateParams| {
        params.distinguished_name.push(DnType::OrganizationName, "other")
    };
    check(&cross(&old, &renamed), &plain, Err("does not match the signing certificate"));
    check(&old.der, &plain, Err("does not match the signing certificate"));

    // A root with the name of the old one, but another key.
    let twin = CertificateAuthority { root: root(|_| {}).der, ..CertificateAuthority::default() };
    check(&cross(&old, &|_| {}), &twin, Err("signature"));
}

#[test]
fn leaf_validity_is_limited_by_the_ca() {
    let top = root(|_| {});
    let via = under(&top, |_| {});
    let authority = CertificateAuthority {
        root: top.der.clone(),
        via: vec![via.der.clone()],
        ..CertificateAuthority::default()
    };
    assert_eq!(latest_leaf_expiry(&authority).unwrap(), now() + Duration::from_secs(400 * DAY));
    assert_eq!(ca_key_digests(&authority.root, &authority.via).unwrap().len(), 2);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig {
        failure_persistence: None, ..proptest::prelude::ProptestConfig::default()
    })]

    /// Any input is accepted or rejected without a panic.
    #[test]
    fn modified_certificates_are_rejected_without_a_panic(at in 0usize..2000, to in proptest::prelude::any::<u8>(), cut in 0usize..2000) {
        use std::sync::OnceLock;
        static ROOT: OnceLock<(Bytes, Vec<u8>)> = OnceLock::new();
        let (der, key) = ROOT.get_or_init(|| {
            let made = root(|_| {});
            (made.der.clone(), made.key.serialized_der().to_vec())
        });
        let mut bent = der.to_vec();
        let at = at % bent.len();
        bent[at] = to;
        bent.truncate(bent.len() - cut.saturating_sub(1500).min(bent.len()));
        let signed = |der: &[u8]| {
            X509Certificate::from_der(der).ok().map(|(_, cert)| cert.tbs_certificate.as_ref().to_vec())
        };
        let same = signed(&bent) == signed(der);
        let own = CustomRoot { root: bent.into(), key: Some(key.clone().into()), ..CustomRoot::default() };
        let vetted = check_custom_root(&own, now());
        // An accepted certificate has unchanged signed content.
        proptest::prop_assert!(vetted.is_err() || same, "{:?}", vetted);
    }
}

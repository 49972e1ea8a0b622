//! Clients of the etcd API with certificates of the operator's own CA, and the server certificate
//! that they trust. All keys are RSA keys, as kubeadm creates them.

use raft_kv_pki::TLS_NAME;
use raft_kv_types::error::Rejection;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

use super::https::{handshake, handshake_trusting, listener};
use super::*;
use crate::limits::MAX_AUTH_NAME_BYTES;

/// The CA of an operator.
struct OperatorCa {
    params: CertificateParams,
    key: KeyPair,
    cert: Vec<u8>,
}

fn rsa_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap()
}

fn named(common_name: impl Into<DnValue>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:masters");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn pem_of(tag: &str, der: &[u8]) -> String {
    pem::encode(&pem::Pem::new(tag, der))
}

impl OperatorCa {
    fn new() -> Self {
        let (key, mut params) = (rsa_key(), named("etcd-ca"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let cert = params.self_signed(&key).unwrap().der().to_vec();
        Self { params, key, cert }
    }

    fn pem(&self) -> String {
        pem_of("CERTIFICATE", &self.cert)
    }

    fn issue(&self, params: &CertificateParams) -> Credentials {
        let key = rsa_key();
        let cert = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        let (chain, key) = (vec![cert.der().to_vec()], key.serialized_der().to_vec());
        Credentials { chain, key, ..Credentials::default() }
    }

    fn client(&self, common_name: &str) -> Credentials {
        let mut params = named(common_name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(&params)
    }

    /// The certificate of a node of the cluster, but from this CA.
    fn forged(&self, role: Role) -> Credentials {
        let root = RootKey::from_parts(&self.cert, self.key.serialized_der()).unwrap();
        TestCa { root, cluster: CLUSTER }.node(2, role)
    }
}

fn trusting(cas: &[&OperatorCa]) -> EtcdClientTls {
    let pem: String = cas.iter().map(|ca| ca.pem()).collect();
    EtcdClientTls::default().with_client_ca(pem.as_bytes()).unwrap()
}

#[test]
fn certificates_of_the_client_ca_name_users() {
    let (ours, theirs, others) = (TestCa::new(CLUSTER), OperatorCa::new(), OperatorCa::new());
    let (live, app) = (listener(&ours), theirs.client("app"));
    let reason = |own: &Credentials| handshake(&live, own).map(drop).map_err(|error| error.reason);
    assert_eq!(reason(&app), Err(UNKNOWN_ROOT));
    live.set_etcd_client_tls(trusting(&[&others, &theirs]));

    let peer = handshake(&live, &app).unwrap();
    assert_eq!(peer.certificate().common_name().map(|name| &**name), Some("app"));
    assert_eq!(peer.identity().cluster, CLUSTER);
    assert_eq!(peer.identity().role, Role::Client);
    run(live.https_admitted(&peer)).unwrap();
    assert_eq!(live.check_again_at(&peer), peer.expires());
    assert_eq!(live.still_admits(&peer, SystemTime::now()), Ok(()));
    assert_eq!(live.still_admits(&peer, peer.expires() + DAY).unwrap_err().reason, "expired");
    let id = |own: &Credentials| handshake(&live, own).unwrap().identity().node;
    assert_eq!(id(&theirs.client("app")), id(&app), "more certificates give no larger share");
    assert_ne!(id(&theirs.client("other")), id(&app));
    assert_ne!(
        id(&theirs.client("")),
        id(&theirs.client("")),
        "without a name, each key has its share"
    );

    // Certificates of the cluster work as before.
    let own = handshake(&live, &ours.node(2, Role::Client)).unwrap();
    assert_eq!(own.identity().node, NodeId(2));
    assert_eq!(own.certificate().common_name(), None);

    let mut expired = named("app");
    expired.not_after = (SystemTime::now() - DAY).into();
    let mut server = named("app");
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    assert_eq!(reason(&theirs.issue(&expired)), Err("expired"));
    assert_eq!(reason(&theirs.issue(&server)), Err("certificate"));
    assert_eq!(reason(&OperatorCa::new().client("app")), Err(UNKNOWN_ROOT));

    // Open connections are checked again when a root is removed.
    let changed = live.changed();
    live.set_etcd_client_tls(trusting(&[&others]));
    assert!(changed.has_changed().unwrap());
    assert_eq!(live.still_admits(&peer, SystemTime::now()).unwrap_err().reason, UNKNOWN_ROOT);
    assert_eq!(live.still_admits(&own, SystemTime::now()), Ok(()));
}

#[test]
fn an_expired_client_ca_is_not_trusted() {
    let (ours, mut ca) = (TestCa::new(CLUSTER), OperatorCa::new());
    let (live, app, renewed) = (listener(&ours), ca.client("app"), ca.pem());
    ca.params.not_after = (SystemTime::now() - DAY).into();
    ca.cert = ca.params.self_signed(&ca.key).unwrap().der().to_vec();
    let tls = trusting(&[&ca]);
    assert_eq!(tls.invalid_client_cas(SystemTime::now()), 1);
    live.set_etcd_client_tls(tls);
    let error = handshake(&live, &app).unwrap_err();
    assert!(error.reason == "expired" && error.why.contains("client CA"), "{error:?}");

    // A renewed CA often has the same key, and is added to the file before the old one is removed.
    let both = ca.pem() + &renewed;
    live.set_etcd_client_tls(EtcdClientTls::default().with_client_ca(both.as_bytes()).unwrap());
    handshake(&live, &app).unwrap();
}

#[test]
fn a_client_certificate_in_the_file_is_no_ca() {
    let (ours, ca) = (TestCa::new(CLUSTER), OperatorCa::new());
    let live = listener(&ours);
    let mut without_usage = named("app");
    without_usage.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    without_usage.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    for params in [named("app"), without_usage] {
        let key = rsa_key();
        let cert = params.self_signed(&key).unwrap().der().to_vec();
        let app = OperatorCa { params, key, cert };
        let alone =
            EtcdClientTls::default().with_client_ca(app.pem().as_bytes()).unwrap_err().to_string();
        assert!(alone.contains("there is no CA in the file"), "{alone}");
        let tls = trusting(&[&app, &ca]);
        assert_eq!(tls.ignored_certificates(), 1);
        live.set_etcd_client_tls(tls);
        assert_eq!(handshake(&live, &app.client("boss")).unwrap_err().reason, UNKNOWN_ROOT);
        handshake(&live, &ca.client("app")).unwrap();
    }
}

/// Whether a member accepts a certificate of the client CA as one of a node.
fn accepts_forged_nodes() -> bool {
    let (ours, theirs) = (TestCa::new(CLUSTER), OperatorCa::new());
    let live = listener(&ours);
    live.set_etcd_client_tls(trusting(&[&theirs]));
    [Role::Manager, Role::Client, Role::Worker]
        .iter()
        .any(|role| handshake(&live, &theirs.forged(*role)).is_ok())
}

#[test]
fn the_client_ca_can_not_certify_nodes() {
    assert!(!accepts_forged_nodes());
}

#[test]
fn nodes_stay_nodes_if_the_client_ca_is_that_of_the_cluster() {
    let ours = TestCa::new(CLUSTER);
    let live = listener(&ours);
    live.set_standing(only_removed(66));
    let root = pem_of("CERTIFICATE", ours.root.cert_der());
    live.set_etcd_client_tls(EtcdClientTls::default().with_client_ca(root.as_bytes()).unwrap());
    let worker = handshake(&live, &ours.node(2, Role::Worker)).unwrap();
    assert_eq!(worker.identity().role, Role::Worker);
    assert_eq!(worker.certificate().common_name(), None);
    assert_eq!(handshake(&live, &ours.node(66, Role::Client)).unwrap_err().reason, "removed");
}

#[test]
fn ambiguous_common_names_are_no_users() {
    let (ours, theirs) = (TestCa::new(CLUSTER), OperatorCa::new());
    let live = listener(&ours);
    live.set_etcd_client_tls(trusting(&[&theirs]));
    let user = |params: &CertificateParams| {
        let peer = handshake(&live, &theirs.issue(params)).unwrap();
        peer.certificate().common_name().unwrap().to_string()
    };
    let mut two = named("app");
    two.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "other");
    assert_eq!(user(&two), "");
    assert_eq!(user(&named("a".repeat(MAX_AUTH_NAME_BYTES + 1))), "");
    assert_eq!(user(&named(DnValue::BmpString("app".try_into().unwrap()))), "");
    assert_eq!(user(&named(DnValue::PrintableString("app".try_into().unwrap()))), "app");
    assert_eq!(user(&named("app\0\n ")), "app\0\n ", "nothing is cut off");
}

#[test]
fn etcd_clients_get_the_certificate_that_they_trust() {
    let (ours, theirs) = (TestCa::new(CLUSTER), OperatorCa::new());
    let live = listener(&ours);

    let mut params = named("node1");
    params.subject_alt_names =
        CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned))
            .unwrap()
            .subject_alt_names;
    let server = theirs.issue(&params);

    // kubeadm's keys have the older form, which is a part of the newer one.
    let key = pem_of("RSA PRIVATE KEY", &server.key[26..]);
    let chain = pem_of("CERTIFICATE", &server.chain[0]);
    let tls =
        trusting(&[&theirs]).with_server_certificate(chain.as_bytes(), key.as_bytes()).unwrap();
    live.set_etcd_client_tls(tls);

    let app = theirs.client("app");
    for host in ["localhost", "127.0.0.1"] {
        let (_, shown) =
            handshake_trusting(std::slice::from_ref(&theirs.cert), &live, &app, host).unwrap();
        assert_eq!(shown, server.chain[0]);
    }

    // Workers know only the cluster's root.
    let worker = ours.node(2, Role::Worker);
    let (_, shown) =
        handshake_trusting(&live.credentials().roots, &live, &worker, TLS_NAME).unwrap();
    assert_eq!(shown, live.credentials().chain[0]);
}

#[test]
fn invalid_files_are_rejected() {
    let ca = OperatorCa::new();
    let (one, other) = (ca.client("one"), ca.client("other"));
    let chain = pem_of("CERTIFICATE", &one.chain[0]);
    let check = |result: Result<EtcdClientTls, Rejection>, expect: &str| {
        let why = result.unwrap_err().to_string();
        assert!(why.contains(expect), "{why:?} does not contain {expect:?}");
    };
    let none = EtcdClientTls::default;
    check(none().with_client_ca(b""), "there is no certificate");
    check(none().with_client_ca(&ca.pem().as_bytes()[..300]), "can't be read");
    check(none().with_server_certificate(chain.as_bytes(), b""), "no unencrypted private key");
    let key = pem_of("PRIVATE KEY", &other.key);
    check(
        none().with_server_certificate(chain.as_bytes(), key.as_bytes()),
        "can't be used with it",
    );
}

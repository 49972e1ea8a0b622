//! The file `node`, which stores a member's identity and addresses, and checks of names and
//! addresses. Contains no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use easy_ext::ext;
use raft_kv_types::error::Rejection;
use raft_kv_types::validate::is_plain_name;
use raft_kv_types::{ClusterId, NodeId, limits};

/// Identifies the member that the data directory belongs to.
pub const NODE_FILE: &str = "node";
/// The format version of data directories.
const FORMAT: u32 = 1;
/// The start of the last line.
const CHECKSUM: &str = "checksum = ";

/// The identity and configuration of a member, as stored in its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The member's cluster.
    pub cluster: ClusterId,
    /// The member's ID.
    pub node: NodeId,
    /// The member's human-readable name.
    pub name: String,
    /// The address that the member listens on.
    pub listen_addr: SocketAddr,
    /// The address (`host:port`) that other members connect to.
    pub advertise_addr: String,
    /// Where that address comes from.
    pub addr_source: AddrSource,
    /// The listen address of the etcd API, and its advertised `host:port`.
    pub client: Option<(SocketAddr, String)>,
    /// The IDs and addresses of the members as last recorded by the cluster. They are used until
    /// the state provides them. If this member's own entry differs from `advertise_addr`, the
    /// member has not announced its new address yet.
    pub members: Vec<(NodeId, String)>,
    /// Whether the member was created by a restore and has not started yet. Its name and advertised
    /// addresses are set at its first start, and may be empty until then.
    pub is_provisional: bool,
    /// Whether the member was restored without the old secrets. If so, it does not adopt the
    /// cluster token from its settings.
    pub distrusts_token: bool,
}

/// Where a member's advertised address comes from. This decides whether it outlasts a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddrSource {
    /// The member detected the address, and detects it again at every start.
    Detected,
    /// The address was a setting of the last start. It is kept only if the member is restarted
    /// without any settings for its addresses.
    Setting,
    /// An operator has assigned the address by updating the member, or during a restore. It is kept
    /// until the listen address changes.
    Assigned,
}

impl AddrSource {
    const ALL: [Self; 3] = [Self::Detected, Self::Setting, Self::Assigned];

    /// The name in the file `node`.
    fn as_str(self) -> &'static str {
        match self {
            Self::Detected => "detected",
            Self::Setting => "setting",
            Self::Assigned => "assigned",
        }
    }
}

impl NodeConfig {
    /// Whether the cluster has recorded the advertised address.
    pub fn is_announced(&self) -> bool {
        self.recorded_addr() == Some(&self.advertise_addr)
    }

    fn recorded_addr(&self) -> Option<&String> {
        self.members.iter().find(|(id, _)| *id == self.node).map(|(_, addr)| addr)
    }

    /// Returns the address at which processes on the same machine can reach the member, even if its
    /// advertised address is wrong.
    pub fn local_addr(&self) -> SocketAddr {
        let ip = match self.listen_addr.ip() {
            ip if !ip.is_unspecified() => ip,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        SocketAddr::new(ip, self.listen_addr.port())
    }
}

#[ext(NodeConfigExt)]
#[doc(hidden)]
pub impl NodeConfig {
    /// Replaces the member list. If the cluster has recorded a different address for this member,
    /// the member advertises that address from now on.
    fn set_members(&mut self, members: Vec<(NodeId, String)>) {
        let before = self.recorded_addr().cloned();
        self.members = members;

        let addr = self.recorded_addr().filter(|addr| Some(*addr) != before.as_ref()).cloned();
        if let Some(addr) = addr.filter(|addr| *addr != self.advertise_addr) {
            self.advertise_addr = addr;
            self.addr_source = AddrSource::Assigned;
        }
    }

    /// Whether the member keeps its advertised address if it is restarted without one. `listen` is the
    /// listen address that it is restarted with, if any.
    fn remembers_addr(&self, listen: Option<SocketAddr>) -> bool {
        match self.addr_source {
            AddrSource::Detected => false,
            AddrSource::Setting => listen.is_none(),
            AddrSource::Assigned => listen.is_none_or(|listen| listen == self.listen_addr),
        }
    }

    /// Returns the `given` addresses, followed by the known addresses of the other members.
    fn others(&self, given: &[String]) -> Vec<String> {
        let is_other =
            |(id, addr): &&(NodeId, String)| *id != self.node && *addr != self.advertise_addr;
        let recorded = self.members.iter().filter(is_other).map(|(_, addr)| addr);
        given.iter().chain(recorded).cloned().collect()
    }
}

/// Encodes the file. Its last line is a checksum.
pub fn format(node: &NodeConfig) -> String {
    let mut text = format!(
        "format = {FORMAT}\ncluster = {}\nnode = {}\nname = {}\nlisten = {}\nadvertise = {}\n",
        node.cluster, node.node, node.name, node.listen_addr, node.advertise_addr
    );
    text.push_str(&format!("source = {}\n", node.addr_source.as_str()));

    if node.is_provisional {
        text.push_str("provisional = yes\n");
    }
    if node.distrusts_token {
        text.push_str("distrusts = token\n");
    }
    if let Some((listen, advertise)) = &node.client {
        text.push_str(&format!("client = {listen} {advertise}\n"));
    }
    for (id, addr) in &node.members {
        text.push_str(&format!("member = {id} {addr}\n"));
    }

    let checksum = crc32c::crc32c(text.as_bytes());
    text.push_str(&format!("{CHECKSUM}{checksum:08x}\n"));
    text
}

/// Returns whether the file is undamaged, in either this version's format or a newer format.
pub fn is_node_file_intact(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    match text.rfind(CHECKSUM) {
        Some(_) => verify_checksum(text).is_ok(),
        None => {
            let format = text.lines().find_map(|line| line.strip_prefix("format = "));
            format
                .and_then(|number| number.parse().ok())
                .is_some_and(|format: u32| format != FORMAT)
        }
    }
}

fn verify_checksum(text: &str) -> Result<(), String> {
    let Some(at) = text.rfind(CHECKSUM) else { return Ok(()) };
    let expected = format!("{CHECKSUM}{:08x}\n", crc32c::crc32c(&text.as_bytes()[..at]));
    if text[at..] == expected {
        Ok(())
    } else {
        Err(format!("its file `node` is damaged; {DAMAGED}"))
    }
}

/// Decodes the file.
///
/// # Errors
/// Describes the problem and how to resolve it.
pub fn parse(text: &str) -> Result<NodeConfig, String> {
    verify_checksum(text)?;

    let fields = || text.lines().filter_map(|line| line.split_once(" = "));
    let field = |name: &str| {
        fields()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
            .ok_or(format!("its file `node` has no `{name}`; {DAMAGED}"))
    };

    let format: u32 = field("format")?
        .parse()
        .map_err(|_| format!("its file `node` has no number for `format`; {DAMAGED}"))?;
    if format != FORMAT {
        return Err(format!(
            "it has format {format} of a newer version, but this version supports format \
             {FORMAT}; start it with the newer version"
        ));
    }

    let unreadable =
        |name: &str| format!("its file `node` has a `{name}` that can't be read; {DAMAGED}");
    let client = fields().find(|(key, _)| *key == "client").map(|(_, value)| {
        let (listen, advertise) = value.split_once(' ').ok_or_else(|| unreadable("client"))?;
        Ok::<_, String>((listen.parse().map_err(|_| unreadable("client"))?, advertise.to_owned()))
    });
    let mut members = Vec::new();
    for (_, value) in fields().filter(|(key, _)| *key == "member") {
        let (id, addr) = value.split_once(' ').ok_or_else(|| unreadable("member"))?;
        members.push((id.parse().map_err(|_| unreadable("member"))?, addr.to_owned()));
    }

    let source_name = field("source")?;
    let addr_source = AddrSource::ALL.into_iter().find(|source| source.as_str() == source_name);

    let node = NodeConfig {
        cluster: field("cluster")?.parse().map_err(|_| unreadable("cluster"))?,
        node: field("node")?.parse().map_err(|_| unreadable("node"))?,
        name: field("name")?.to_owned(),
        listen_addr: field("listen")?.parse().map_err(|_| unreadable("listen"))?,
        advertise_addr: field("advertise")?.to_owned(),
        addr_source: addr_source.ok_or_else(|| unreadable("source"))?,
        client: client.transpose()?,
        is_provisional: fields().any(|(key, _)| key == "provisional"),
        distrusts_token: fields().any(|(key, _)| key == "distrusts"),
        members,
    };
    field("checksum").map(|_| node)
}

const DAMAGED: &str =
    "remove this member from the cluster, empty the directory and let it join again";

/// Checks a member's or client's name.
///
/// # Errors
/// The name is empty, too long, or has characters other than letters, digits, `-`, `_` and `.`.
pub fn check_name(name: &str) -> Result<(), Rejection> {
    if name.is_empty() || name.len() > limits::MAX_NAME_BYTES || !is_plain_name(name) {
        let why = format!(
            "{name:?}: give 1 to {} letters, digits, `-`, `_` or `.`",
            limits::MAX_NAME_BYTES
        );
        return Err(Rejection::invalid("name", why));
    }
    Ok(())
}

/// Checks an advertised address.
///
/// # Errors
/// The address is not `host:port`.
pub fn check_addr(addr: &str) -> Result<(), Rejection> {
    let port = addr
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        Some(port) if port != 0 && addr.len() <= limits::MAX_ADDR_BYTES => Ok(()),
        _ => Err(Rejection::invalid(
            "advertise address",
            format!("{addr:?} is not HOST:PORT with a port from 1 to 65535"),
        )),
    }
}

/// Checks the URL of an etcd API: empty, `http[s]://host:port` or `unix[s]://path`.
///
/// # Errors
/// The URL has another form.
pub fn check_client_url(url: &str) -> Result<(), Rejection> {
    match url.split_once("://") {
        Some(("https" | "http", addr)) => check_addr(addr),
        Some(("unixs" | "unix", path)) if (1..=limits::MAX_ADDR_BYTES).contains(&path.len()) => {
            Ok(())
        }
        _ if url.is_empty() => Ok(()),
        _ => Err(Rejection::invalid("client URL", format!("{url:?} is not https://HOST:PORT"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> NodeConfig {
        NodeConfig {
            is_provisional: true,
            distrusts_token: true,
            cluster: ClusterId(7),
            node: NodeId(9),
            name: "m1".into(),
            listen_addr: "127.0.0.1:2380".parse().unwrap(),
            advertise_addr: "host:2380".into(),
            addr_source: AddrSource::Setting,
            client: Some(("0.0.0.0:2379".parse().unwrap(), "host:2379".into())),
            members: vec![(NodeId(9), "host:2380".into()), (NodeId(10), "other:1".into())],
        }
    }

    #[test]
    fn node_file_round_trip() {
        assert_eq!(parse(&format(&sample())).unwrap(), sample());
        let without = NodeConfig { client: None, addr_source: AddrSource::Detected, ..sample() };
        assert_eq!(parse(&format(&without)).unwrap(), without);
    }

    #[test]
    fn the_last_change_of_an_address_wins() {
        let members =
            |addr: &str| vec![(NodeId(9), addr.to_owned()), (NodeId(10), "other:2".into())];
        let mut node = sample();
        assert!(node.is_announced());
        // The member was started with a new address, and the cluster still has the old one.
        node.advertise_addr = "new:2380".into();
        node.set_members(members("host:2380"));
        assert!(!node.is_announced() && node.advertise_addr == "new:2380");
        node.set_members(members("new:2380"));
        assert!(node.is_announced() && node.addr_source == AddrSource::Setting);
        // `member update` has changed it.
        node.set_members(members("updated:2380"));
        assert!(node.is_announced() && node.advertise_addr == "updated:2380");
        assert_eq!(node.addr_source, AddrSource::Assigned);
    }

    #[test]
    fn only_an_explicit_address_is_remembered() {
        let same = Some(sample().listen_addr);
        let other = Some("127.0.0.1:2480".parse().unwrap());
        for (addr_source, expected) in [
            (AddrSource::Detected, [false, false, false]),
            (AddrSource::Setting, [true, false, false]),
            (AddrSource::Assigned, [true, true, false]),
        ] {
            let node = NodeConfig { addr_source, ..sample() };
            assert_eq!([None, same, other].map(|listen| node.remembers_addr(listen)), expected);
        }
    }

    #[test]
    fn local_processes_use_the_listen_address() {
        for (listen, local) in
            [("10.0.0.1:5", "10.0.0.1:5"), ("0.0.0.0:5", "127.0.0.1:5"), ("[::]:5", "[::1]:5")]
        {
            let node = NodeConfig { listen_addr: listen.parse().unwrap(), ..sample() };
            assert_eq!(node.local_addr().to_string(), local);
        }
    }

    #[test]
    fn newer_formats_are_reported() {
        let text = format(&sample()).replace("format = 1", "format = 2");
        assert!(
            parse(&text).unwrap_err().contains("damaged") && !is_node_file_intact(text.as_bytes())
        );
        let text = &text[..text.rfind(CHECKSUM).unwrap()];
        assert!(is_node_file_intact(text.as_bytes()));
        let why = parse(text).unwrap_err();
        assert!(why.contains("format 2") && why.contains("newer version"), "{why}");
    }

    #[test]
    fn missing_fields_are_reported() {
        for field in ["cluster", "node", "listen", "format", "advertise", "name"] {
            let text: String = format(&sample())
                .lines()
                .filter(|line| !line.starts_with(field) && !line.starts_with(CHECKSUM))
                .map(|l| format!("{l}\n"))
                .collect();
            assert!(parse(&text).unwrap_err().contains(field), "{field}");
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let text = format(&sample());
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let parsed = String::from_utf8(bytes.clone()).map(|text| parse(&text).is_ok());
            assert!(!parsed.unwrap_or(false) && !is_node_file_intact(&bytes), "bit {bit}");
        }
    }
}

//! A private network for the run. Each member has a network namespace with its own address, and all
//! are connected to one bridge.
//!
//! Each direction between two members can be cut, in which case packets go to a MAC address that
//! does not exist and are silently lost. Each direction can also have link conditions, in which
//! case packets are routed through this process.
//!
//! The machine's own network is not changed, because [`enter`] moves the process into new
//! namespaces before anything else happens.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::fault_proxy::{DEVICE, FaultProxy};
use crate::link_conditions::{Link, LinkConditions};

/// The port of every member; each has its own address.
pub const PORT: u16 = 2380;
/// Its port for gRPC.
pub const ETCD_PORT: u16 = 2379;
/// A MAC address that no interface has.
const UNREACHABLE_MAC: &str = "02:00:00:00:00:01";
/// The MAC address of the bridge. Packets sent to it are routed by this process's network
/// namespace.
const BRIDGE_MAC: &str = "02:00:00:00:00:02";
/// The routing table for packets that arrive from members for other members.
const ROUTING_TABLE: u32 = 77;
/// The environment variable that marks a process which already runs inside the namespaces.
const NAMESPACE_MARKER: &str = "JEPSEN_INSIDE";

/// Restarts this program inside new namespaces, unless it already runs in them. The mount namespace
/// removes the disks together with the run and keeps other namespaces from blocking them. The
/// network namespace is only created if `network` is true.
///
/// # Errors
/// The machine does not support this.
pub fn enter(network: bool) -> Result<(), String> {
    if std::env::var_os(NAMESPACE_MARKER).is_some() {
        return Ok(());
    }
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut unshare = Command::new("unshare");
    unshare.args(network.then_some("--net")).args(["--mount", "--"]);
    unshare.arg(program).args(std::env::args_os().skip(1));
    // `exec` only returns if it fails.
    Err(unsupported(&format!("unshare: {}", unshare.env(NAMESPACE_MARKER, "1").exec())))
}

fn unsupported(why: &str) -> String {
    format!(
        "{why}; network faults and unequal machines need root permissions, namespaces and \
         iproute2; avoid them with --nemesis and --machines"
    )
}

/// The network. Dropping it deletes the members' namespaces and the bridge.
#[derive(Debug)]
pub struct Network {
    tag: u32,
    members: usize,
    cut: BTreeSet<Link>,
    /// Links with conditions, whose packets go through the proxy.
    proxied: BTreeSet<Link>,
    proxy: Option<FaultProxy>,
}

impl Network {
    /// Creates a bridge without any member.
    ///
    /// # Errors
    /// The machine lacks support, or the process does not run in its own namespace (see [`enter`]).
    pub fn new() -> Result<Self, String> {
        if std::env::var_os(NAMESPACE_MARKER).is_none() {
            return Err("the network can only be created inside the run's own namespace".to_owned());
        }
        ip("link set lo up")?;
        ip(&format!("link add switch address {BRIDGE_MAC} type bridge"))?;
        ip("address add 10.77.0.254/24 dev switch")?;
        ip("link set switch up")?;
        let tag = std::process::id();
        Ok(Self { tag, members: 0, cut: BTreeSet::new(), proxied: BTreeSet::new(), proxy: None })
    }

    fn name(&self, member: usize) -> String {
        format!("jepsen-{}-{member}", self.tag)
    }

    fn address(member: usize) -> String {
        format!("10.77.0.{}", member + 1)
    }

    /// The address of a member. Creates its namespace if this is the next new index. A namespace is
    /// reused after its member was removed.
    ///
    /// # Errors
    /// The machine lacks support.
    pub fn member_address(&mut self, member: usize) -> Result<String, String> {
        if member < self.members { Ok(Self::address(member)) } else { Ok(self.add()?.1) }
    }

    /// Creates the namespace of the next member. Returns its index and address.
    ///
    /// # Errors
    /// The machine lacks support.
    pub fn add(&mut self) -> Result<(usize, String), String> {
        let (member, name) = (self.members, self.name(self.members));
        ip(&format!("netns add {name}"))?;
        self.members += 1;
        ip(&format!("link add wire{member} type veth peer name wire netns {name}"))?;
        ip(&format!("link set wire{member} master switch up"))?;
        ip(&format!("-n {name} link set lo up"))?;
        ip(&format!("-n {name} address add {}/24 dev wire", Self::address(member)))?;
        ip(&format!("-n {name} link set wire up"))?;
        Ok((member, Self::address(member)))
    }

    /// Deletes a member's namespace and its address. Its processes must have exited.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn delete(&self, member: usize) -> Result<(), String> {
        ip(&format!("netns del {}", self.name(member)))
    }

    /// A command that runs `program` in a member's namespace.
    pub fn command(&self, member: usize, program: &OsStr) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.name(member))).arg("--").arg(program);
        command
    }

    /// Limits the speed at which `member` receives to this many bits per second, or removes the limit.
    /// Unlike a link condition, this also applies to clients, and no fault changes it.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn limit_link(&self, member: usize, bits_per_second: Option<u64>) -> Result<(), String> {
        let queue = match bits_per_second {
            Some(rate) => format!("tbf rate {rate} burst 128kb latency 50ms"),
            None => "noqueue".to_owned(),
        };
        run("tc", &format!("qdisc replace dev wire{member} root {queue}"))
    }

    /// Drops everything that `from` sends to `to` from now on.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn cut(&mut self, from: usize, to: usize) -> Result<(), String> {
        self.cut.insert((from, to));
        self.update_neighbor((from, to))
    }

    /// Removes all cuts. Link conditions stay.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn heal(&mut self) -> Result<(), String> {
        while let Some(link) = self.cut.pop_first() {
            self.update_neighbor(link)?;
        }
        Ok(())
    }

    /// Sets the conditions of these links. Only the seed of the first call in a run is used.
    ///
    /// # Errors
    /// The machine lacks support.
    pub fn set_conditions(
        &mut self,
        links: &[Link],
        conditions: LinkConditions,
        seed: u64,
    ) -> Result<(), String> {
        if self.proxy.is_none() {
            self.proxy = Some(Self::create_proxy(seed)?);
        }
        for &link in links {
            let proxy = self.proxy.as_ref().expect("it was just created");
            proxy.simulator.lock().set(link, conditions, Instant::now());
            self.proxied.insert(link);
            self.update_neighbor(link)?;
        }
        Ok(())
    }

    /// Sets the conditions of every link that begins or ends at `member`.
    ///
    /// # Errors
    /// The machine lacks support.
    pub fn set_conditions_of(
        &mut self,
        member: usize,
        conditions: LinkConditions,
        seed: u64,
    ) -> Result<(), String> {
        let others = (0..self.members).filter(|other| *other != member);
        let links: Vec<Link> =
            others.flat_map(|other| [(member, other), (other, member)]).collect();
        self.set_conditions(&links, conditions, seed)
    }

    /// The bytes that other members have sent to `member` over links with conditions.
    pub fn bytes_sent_to(&self, member: usize) -> u64 {
        self.proxy.as_ref().map_or(0, |proxy| proxy.simulator.lock().bytes_sent_to(member))
    }

    /// Stops all flapping. Cuts and other conditions stay.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn stop_flapping(&mut self) -> Result<(), String> {
        let mut calm = self
            .proxy
            .as_ref()
            .map(|proxy| proxy.simulator.lock().stop_flapping())
            .unwrap_or_default();
        calm.retain(|link| self.proxied.remove(link));
        calm.into_iter().try_for_each(|link| self.update_neighbor(link))
    }

    /// Removes all link conditions. Cuts stay, and packets in transit are still delivered.
    ///
    /// # Errors
    /// The kernel rejected the change.
    pub fn clear_conditions(&mut self) -> Result<(), String> {
        while let Some(link) = self.proxied.pop_first() {
            self.update_neighbor(link)?;
        }
        if let Some(proxy) = &self.proxy {
            proxy.simulator.lock().clear();
        }
        Ok(())
    }

    /// Routes packets between members through the TUN device, and from there to their destination.
    fn create_proxy(seed: u64) -> Result<FaultProxy, String> {
        let proxy = FaultProxy::new(seed)?;
        ip(&format!("link set {DEVICE} up"))?;
        for (name, value) in [
            ("ip_forward", "1"),
            ("conf/all/rp_filter", "0"),
            (&format!("conf/{DEVICE}/rp_filter"), "0"),
            ("conf/switch/rp_filter", "0"),
            ("conf/all/send_redirects", "0"),
            ("conf/switch/send_redirects", "0"),
        ] {
            let path = format!("/proc/sys/net/ipv4/{name}");
            std::fs::write(&path, value)
                .map_err(|error| unsupported(&format!("{path}: {error}")))?;
        }
        ip(&format!("route add 10.77.0.0/24 dev {DEVICE} table {ROUTING_TABLE}"))?;
        // This rule comes after the table of local addresses, through which members reach clients.
        ip(&format!("rule add iif switch priority {ROUTING_TABLE} lookup {ROUTING_TABLE}"))?;
        Ok(proxy)
    }

    /// Sets the MAC address to which the sender's kernel sends packets for this link.
    fn update_neighbor(&self, link: Link) -> Result<(), String> {
        let (name, address) = (self.name(link.0), Self::address(link.1));
        let neighbor = match (self.cut.contains(&link), self.proxied.contains(&link)) {
            (true, _) => UNREACHABLE_MAC,
            (false, true) => BRIDGE_MAC,
            (false, false) => return ip(&format!("-n {name} neigh del {address} dev wire")),
        };
        ip(&format!("-n {name} neigh replace {address} lladdr {neighbor} nud permanent dev wire"))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for member in 0..self.members {
            // The kernel would remove the wire with its namespace, but only some time later.
            let _ = ip(&format!("link del wire{member}"));
            let _ = self.delete(member);
        }

        // The same process may create another network.
        let _ = ip("link del switch");
        if self.proxy.is_some() {
            let _ = ip(&format!("rule del priority {ROUTING_TABLE}"));
        }
    }
}

fn ip(args: &str) -> Result<(), String> {
    run("ip", args)
}

fn run(program: &str, args: &str) -> Result<(), String> {
    let ended = Command::new(program).args(args.split_whitespace()).stdin(Stdio::null()).output();
    let output = ended.map_err(|error| unsupported(&format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(unsupported(&format!("{program} {args}: {}", why.trim())))
}

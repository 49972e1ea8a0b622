//! Translates etcd's options into the options of `raft-kv start`. This module does no I/O; the
//! caller reads files and the environment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use raft_kv::serving::limits::{ELECTION_TIMEOUT, MIN_AUTH_TOKEN_TTL};
use raft_kv_server::listener::socket::{ListenAddr, ListenUrl};
use serde_json::Value;

use crate::args::compat::parse_tls_version;
use crate::args::etcd_options::{Treatment, rejection, treatment_of};
use crate::args::parse_duration;
use crate::settings::variables::is_from_kubernetes;

const PREFIX: &str = "ETCD_";

/// etcd's options and their values, by name. The prefix `experimental-` is removed from names.
pub type EtcdOptions = BTreeMap<String, String>;

/// Parses etcd's command line. As in Go's `flag` package, an option starts with one or two dashes.
pub fn parse_words(words: &[String]) -> Result<EtcdOptions, String> {
    let mut options = EtcdOptions::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        let option = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
        let Some(option) = option.filter(|option| !option.is_empty()) else {
            return Err(format!(
                "{word} is not an option of etcd; clients connect to members directly"
            ));
        };

        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            // An option without a value is a boolean that is turned on.
            None => {
                match words.next_if(|next| !next.starts_with('-') || next.parse::<i64>().is_ok()) {
                    Some(value) => (option, value.clone()),
                    None => (option, "true".to_owned()),
                }
            }
        };

        let name = name.strip_prefix("experimental-").unwrap_or(name);
        if name != "config-file" && treatment_of(name).is_none() {
            return Err(format!("etcd has no option --{name}"));
        }
        options.insert(name.to_owned(), value);
    }
    Ok(options)
}

/// Parses etcd's environment variables. Also returns the names of unknown variables that start with
/// `ETCD_`, except for the ones that Kubernetes sets for a service named `etcd`.
pub fn parse_environment(
    variables: impl Iterator<Item = (String, String)>,
) -> (EtcdOptions, Vec<String>) {
    let mut options = EtcdOptions::new();
    let mut unknown = Vec::new();
    for (variable, value) in variables.filter(|(_, value)| !value.is_empty()) {
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        let name = name.to_lowercase().replace('_', "-");
        let name = name.strip_prefix("experimental-").unwrap_or(&name);

        if name == "config-file" || treatment_of(name).is_some() {
            options.insert(name.to_owned(), value);
        } else if !is_from_kubernetes(&variable) {
            unknown.push(variable);
        }
    }
    (options, unknown)
}

/// Parses etcd's configuration file. As in etcd, unknown keys and empty values are ignored.
pub fn parse_file(text: &str) -> Result<EtcdOptions, String> {
    let values: BTreeMap<String, Value> =
        serde_yaml_ng::from_str(text).map_err(|error| error.to_string())?;

    let mut options = EtcdOptions::new();
    for (key, value) in values {
        let key = key.strip_prefix("experimental-").unwrap_or(&key).to_owned();
        // Three sections of the file are nested. Their keys are flattened into the names of the
        // corresponding command-line options.
        let (section_prefix, allowed_prefix) = match key.as_str() {
            "client-transport-security" => ("", "client-cert-"),
            "peer-transport-security" => ("peer-", "peer-cert-"),
            "discovery-config" => ("", ""),
            // In the file, a duration that is written as a number is in nanoseconds.
            "watch-progress-notify-interval" if value.is_number() => {
                options.insert(key, format!("{value}ns"));
                continue;
            }
            _ => {
                options.insert(key, text_of(&value));
                continue;
            }
        };
        for (key, value) in value.as_object().into_iter().flatten() {
            let prefix = if key.starts_with("allowed-") { allowed_prefix } else { section_prefix };
            options.insert(format!("{prefix}{key}"), text_of(value));
        }
    }

    options.retain(|name, value| !value.is_empty() && treatment_of(name).is_some());
    Ok(options)
}

fn text_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text_of).collect::<Vec<_>>().join(","),
        // A whole number may be written as a float, such as 8e9.
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
        other => other.to_string(),
    }
}

/// The facts about this machine that the translation depends on.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    /// Whether the data directory holds a member of raft-kv.
    pub has_member: bool,
    /// The address that this member advertised when it last ran.
    pub last_addr: Option<&'a str>,
    /// Whether a join token is set in the environment.
    pub has_token: bool,
    /// Chooses a free UDP port for an address whose port is 0.
    pub free_port: fn(SocketAddr) -> Option<u16>,
}

/// Returns the data directory, which is named after the member by default.
pub fn data_dir(options: &EtcdOptions) -> String {
    options.get("data-dir").cloned().unwrap_or_else(|| format!("{}.etcd", name(options)))
}

fn name(options: &EtcdOptions) -> &str {
    options.get("name").map_or("default", String::as_str)
}

/// Returns the equivalent options of `raft-kv start`, or every problem that prevents the
/// translation.
pub fn translate(options: &EtcdOptions, machine: Machine) -> Result<Vec<String>, Vec<String>> {
    let mut command = StartCommand { options, words: Vec::new(), problems: Vec::new() };
    for (name, value) in options {
        if let Some(why) = rejection(name, value) {
            command.problems.push(format!("--{name}={value}: {why}"));
        }
    }

    command.set("name", name(options).to_owned());
    command.set("data-dir", data_dir(options));
    command.add_client_urls();
    command.add_members(machine);
    command.add_peer_tls(machine);
    command.add_client_tls();
    command.add_limits();
    command.add_compaction();

    if let Some(interval) = options.get("watch-progress-notify-interval") {
        command.set("watch-progress-notify-interval", interval.clone());
    }
    command.add_time("election-timeout", "ms", ELECTION_TIMEOUT.as_millis() as u64);
    command.add_time("auth-token-ttl", "s", MIN_AUTH_TOKEN_TTL.as_secs());
    command.add_log();

    if command.problems.is_empty() { Ok(command.words) } else { Err(command.problems) }
}

/// Returns the names of the given options that have no effect in raft-kv.
pub fn without_effect(options: &EtcdOptions) -> Vec<&str> {
    let names = options.keys().map(String::as_str);
    names
        .filter(|name| {
            !matches!(treatment_of(name), Some(Treatment::Setting(_) | Treatment::AtMost(_)) | None)
        })
        .collect()
}

/// Collects the options of `raft-kv start`, and the problems found along the way.
struct StartCommand<'a> {
    options: &'a EtcdOptions,
    words: Vec<String>,
    problems: Vec<String>,
}

impl StartCommand<'_> {
    fn set(&mut self, setting: &str, value: String) {
        self.words.push(format!("--{setting}={value}"));
    }

    /// Sets the hidden `--compat-…` setting that corresponds to one of etcd's options.
    fn set_compat(&mut self, option: &str, value: impl ToString) {
        self.set(&format!("compat-{option}"), value.to_string());
    }

    /// Parses the value of an option. Returns `None` if the option is absent, or if it is invalid,
    /// in which case a problem is recorded.
    fn parse<T>(&mut self, option: &str, parse: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let text = self.options.get(option)?;
        parse(text).map_err(|why| self.problems.push(format!("--{option}={text}: {why}"))).ok()
    }

    /// Passes on a boolean option, and returns whether it is set to true.
    fn add_switch(&mut self, option: &str) -> bool {
        self.parse(option, parse_switch).inspect(|is_on| self.set_compat(option, is_on))
            == Some(true)
    }

    /// Parses the URLs in an option, or in `default` if it is absent. Duplicates are dropped.
    fn urls<U: FromStr<Err: std::fmt::Display> + PartialEq>(
        &mut self,
        option: &str,
        default: &str,
    ) -> Vec<U> {
        let text = self.options.get(option).map_or(default, String::as_str);
        let mut urls = Vec::new();
        for url in text.split(',').map(str::trim).filter(|url| !url.is_empty()) {
            match url.parse() {
                Ok(url) if urls.contains(&url) => {}
                Ok(url) => urls.push(url),
                Err(why) => self.problems.push(format!("--{option}={text}: {why}")),
            }
        }
        urls
    }

    fn add_client_urls(&mut self) {
        self.set("etcd-addr", "off".to_owned());
        let mut all_urls: Vec<ListenUrl> = Vec::new();
        for (option, default) in [
            ("listen-client-urls", "http://localhost:2379"),
            ("listen-client-http-urls", ""),
            ("listen-metrics-urls", ""),
        ] {
            let urls: Vec<ListenUrl> = self.urls(option, default);
            if !urls.is_empty() {
                self.set_compat(
                    option,
                    urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
                );
            }
            for url in urls {
                if let Some(other) = all_urls.iter().find(|other| other.addr == url.addr) {
                    self.problems.push(format!(
                        "--{option}: {url} has the address of {other}; use another port"
                    ));
                }
                all_urls.push(url);
            }
        }

        let given =
            self.options.get("advertise-client-urls").and_then(|urls| urls.split(',').next());
        let given = given.map(|url| url.trim().trim_end_matches('/').to_owned());
        if let Some(url) = given.or(all_urls.first().map(ToString::to_string)) {
            self.set_compat("advertise-client-urls", url);
        }
    }

    /// Sets the single address on which the member listens for its peers, and returns the address
    /// that it advertises.
    fn add_peer_addresses(
        &mut self,
        advertised: Option<String>,
        machine: Machine,
    ) -> Option<String> {
        let urls: Vec<ListenUrl> = self.urls("listen-peer-urls", "http://localhost:2380");

        // etcd reads its `--initial-…` options only on the first start, so they may be gone by now.
        // In that case, the member keeps the address that it advertised before.
        let has_port = |addr: &str, url: &ListenUrl| match url.addr {
            ListenAddr::Tcp(listen) => addr.ends_with(&format!(":{}", listen.port())),
            ListenAddr::Unix(_) => false,
        };
        let last_addr = machine.last_addr.filter(|addr| urls.iter().any(|url| has_port(addr, url)));
        let advertised = advertised.or(last_addr.map(str::to_owned));
        let advertised_addr = advertised.as_ref().and_then(|addr| addr.parse::<SocketAddr>().ok());
        let listen = peer_listen_addr(&urls, advertised_addr);
        let mut listen =
            listen.map_err(|why| self.problems.push(format!("--listen-peer-urls: {why}"))).ok()?;

        if listen.port() == 0 {
            listen.set_port((machine.free_port)(listen).unwrap_or(0));
        }
        self.set("listen-addr", listen.to_string());

        let advertised = match advertised {
            Some(name) if advertised_addr.is_none() => name,
            _ => {
                let mut addr = advertised_addr.unwrap_or(listen);
                // etcd accepts an unspecified address for a single-member cluster.
                if addr.ip().is_unspecified() {
                    addr.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                addr.to_string()
            }
        };
        self.set("advertise-addr", advertised.clone());
        Some(advertised)
    }

    /// Sets this member's address, and the list of members that form the cluster.
    fn add_members(&mut self, machine: Machine) {
        let mut others = self.initial_cluster();
        let listed = others.remove(name(self.options));
        if listed.is_none() && !others.is_empty() && !machine.has_member {
            self.problems.push(format!(
                "--initial-cluster: add this member, whose --name is {}",
                name(self.options)
            ));
        }

        let advertised = self.urls::<PeerUrl>("initial-advertise-peer-urls", "").into_iter().next();
        let own_addr = self.add_peer_addresses(advertised.map(|url| url.addr).or(listed), machine);

        let is_forced = self.add_switch("force-new-cluster");
        if is_forced && machine.has_member {
            return;
        }
        self.add_join(own_addr, others.into_values().collect(), machine);
    }

    /// Returns the addresses in `--initial-cluster`, by member name.
    fn initial_cluster(&mut self) -> BTreeMap<String, String> {
        let text = self.options.get("initial-cluster").cloned().unwrap_or_default();
        let mut members = BTreeMap::new();

        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let parsed = entry.split_once('=').ok_or("expected NAME=URL".to_owned());
            match parsed.and_then(|(name, url)| Ok((name, url.parse::<PeerUrl>()?.addr))) {
                // A member can be listed with several URLs, of which only the first is used.
                Ok((name, addr)) => {
                    members.entry(name.to_owned()).or_insert(addr);
                }
                Err(why) => self.problems.push(format!("--initial-cluster, {entry}: {why}")),
            }
        }
        members
    }

    /// Sets `--join`. Members that bootstrap a cluster together need identical lists, so the list
    /// is sorted.
    fn add_join(&mut self, own_addr: Option<String>, mut join: BTreeSet<String>, machine: Machine) {
        if let Some(addr) = &own_addr {
            join.remove(addr);
        }
        let exists = self.parse("initial-cluster-state", |state| match state {
            "new" | "existing" => Ok(state == "existing"),
            _ => Err("expected new or existing".to_owned()),
        });
        let cluster_exists = exists == Some(true);

        let has_other_members = !join.is_empty();
        if has_other_members {
            if !cluster_exists {
                join.extend(own_addr);
            }
            self.set("join", join.into_iter().collect::<Vec<_>>().join(","));
            return;
        }

        // A member that has run before needs no `--join`. etcd's data has no stored address, so it
        // continues below and becomes a new cluster.
        if machine.last_addr.is_some() {
            return;
        }
        if cluster_exists && !machine.has_member {
            let problem =
                "--initial-cluster-state=existing: add the other members to --initial-cluster";
            self.problems.push(problem.to_owned());
        } else if machine.has_token
            && let Some(addr) = own_addr
        {
            // Joining its own address registers the token with the new cluster, so that other
            // members can join later.
            self.set("join", addr);
        }
    }

    /// Passes on the peer certificates. As in etcd, they are used only with `https://` URLs.
    fn add_peer_tls(&mut self, machine: Machine) {
        let options = self.options;
        let has = |option: &&str| options.contains_key(*option);
        if !options.get("listen-peer-urls").is_some_and(|urls| urls.contains("https://")) {
            return self.set_compat("peer-tls", false);
        }

        let restrictions =
            ["peer-trusted-ca-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"];
        let is_required = self.parse("peer-client-cert-auth", parse_switch) == Some(true)
            || restrictions.iter().any(has);
        if !is_required || machine.has_token {
            return;
        }

        for option in ["peer-trusted-ca-file", "peer-cert-file", "peer-key-file"]
            .into_iter()
            .filter(|option| !has(option))
        {
            self.problems
                .push(format!("--{option} is missing: members need it to verify each other"));
        }

        self.add_switch("peer-skip-client-san-verification");
        let files =
            ["peer-cert-file", "peer-key-file", "peer-client-cert-file", "peer-client-key-file"];
        for option in restrictions.into_iter().chain(files).filter(has) {
            self.set_compat(option, &options[option]);
        }
    }

    fn add_client_tls(&mut self) {
        for (option, setting) in
            [("cert-file", "etcd-cert"), ("key-file", "etcd-key"), ("trusted-ca-file", "client-ca")]
        {
            if let Some(file) = self.options.get(option) {
                self.set(setting, file.clone());
            }
        }

        self.add_switch("client-cert-auth");
        for option in ["tls-min-version", "tls-max-version"] {
            if self.parse(option, parse_tls_version).is_some() {
                self.set_compat(option, &self.options[option]);
            }
        }

        if let Some(suites) = self.options.get("cipher-suites") {
            self.set_compat("cipher-suites", suites);
        }
    }

    fn add_limits(&mut self) {
        self.add_switch("enable-grpc-gateway");
        for option in [
            "quota-backend-bytes",
            "max-txn-ops",
            "max-request-bytes",
            "max-concurrent-streams",
            "max-learners",
        ] {
            // In etcd, 0 selects the default.
            if let Some(number) =
                self.parse(option, parse_number::<i64>).filter(|number| *number != 0)
            {
                self.set_compat(option, number);
            }
        }
    }

    fn add_compaction(&mut self) {
        let keep = self.options.get("auto-compaction-retention").map_or("0", |keep| keep.trim());
        let mode = self.options.get("auto-compaction-mode").map_or("periodic", String::as_str);
        let is_number = keep.bytes().all(|byte| byte.is_ascii_digit());
        let is_off =
            keep.trim_matches('0').is_empty() || parse_duration(keep) == Ok(Duration::ZERO);

        let keep = match mode {
            _ if is_off => "off".to_owned(),
            "revision" => format!("{keep} revisions"),
            // In etcd, a number without a unit means hours.
            _ if is_number => format!("{keep}h"),
            _ => keep.to_owned(),
        };
        self.set("auto-compaction-retention", keep);
    }

    /// Passes on an option whose value is a duration in `unit`. A value below `minimum` is raised
    /// to it, and 0 selects the default, as in etcd.
    fn add_time(&mut self, option: &str, unit: &str, minimum: u64) {
        if let Some(number) = self.parse(option, parse_number::<u64>).filter(|number| *number != 0)
        {
            self.set(option, format!("{}{unit}", number.max(minimum)));
        }
    }

    fn add_log(&mut self) {
        let level = match self.options.get("log-level").map(String::as_str) {
            Some("debug") => "error,raft=debug,audit=debug",
            Some("warn") => "error,raft=warn,audit=warn",
            Some("error" | "dpanic" | "panic" | "fatal") => "error",
            _ => "",
        };

        if !level.is_empty() {
            self.set("log", level.to_owned());
        }
        if self.options.get("log-format").is_some_and(|format| format == "json") {
            self.words.push("--json".to_owned());
        }
    }
}

/// Parses an integer. As in Go and YAML 1.1, underscores may separate the digits.
fn parse_number<T: FromStr>(text: &str) -> Result<T, String> {
    text.replace('_', "").parse().map_err(|_| "expected a whole number".to_owned())
}

/// Parses a boolean as Go does. The words of YAML 1.1 are accepted too, because they may appear in
/// a configuration file.
fn parse_switch(text: &str) -> Result<bool, String> {
    match &*text.to_lowercase() {
        "true" | "t" | "1" | "yes" | "on" => Ok(true),
        "false" | "f" | "0" | "no" | "off" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// The URL at which a member is reached.
#[derive(PartialEq)]
struct PeerUrl {
    /// `host:port`.
    addr: String,
}

impl FromStr for PeerUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.parse::<Uri>().ok().and_then(|uri| {
            let is_known = [Scheme::HTTPS, Scheme::HTTP].contains(uri.scheme()?);
            let is_plain = matches!(uri.path(), "" | "/") && uri.query().is_none();
            let host = uri.host().filter(|host| is_known && is_plain && !host.is_empty())?;
            Some(Self { addr: format!("{host}:{}", uri.port_u16()?) })
        });
        parsed.ok_or_else(|| "expected https://HOST:PORT".to_owned())
    }
}

/// Chooses the address to listen on. Unlike etcd, a member has a single socket for its peers, which
/// connect only to its advertised address.
fn peer_listen_addr(
    urls: &[ListenUrl],
    advertised: Option<SocketAddr>,
) -> Result<SocketAddr, &'static str> {
    let tcp = |url: &ListenUrl| match url.addr {
        ListenAddr::Tcp(addr) => Ok(addr),
        ListenAddr::Unix(_) => Err("members need an IP address; use https://IP:PORT"),
    };
    let addrs = urls.iter().map(tcp).collect::<Result<Vec<_>, _>>()?;

    if let Some(addr) = advertised.filter(|addr| addrs.contains(addr)) {
        return Ok(addr);
    }

    let external: Vec<SocketAddr> =
        addrs.iter().copied().filter(|addr| !addr.ip().is_loopback()).collect();
    // Use the only external address or, if all addresses are on the loopback interface, the first
    // one.
    let (([addr], _) | ([], [addr, ..])) = (&external[..], &addrs[..]) else {
        return Err("a member listens for its peers on one address; list only the address that \
                    they use");
    };
    Ok(*addr)
}

#[cfg(test)]
mod tests;

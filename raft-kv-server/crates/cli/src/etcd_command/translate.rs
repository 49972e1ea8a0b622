//! Translates the options of etcd to those of `raft-kv start`. This is pure: the caller reads files
//! and the environment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use raft_kv::limits::{ELECTION_TIMEOUT, MIN_AUTH_TOKEN_TTL};
use serde_json::Value;

use crate::args::etcd_options::{Treatment, rejection, treatment_of};
use crate::args::parse_duration;
use crate::settings::variables::is_from_kubernetes;

const PREFIX: &str = "ETCD_";
/// What a new member of several needs.
const MISSING_TOKEN: &str = "it names several members, which need a common secret to trust each other. Give \
    it to each one in RAFT_KV_TOKEN, or in the file that RAFT_KV_TOKEN_FILE names. For a new cluster, create it \
    with `raft-kv token generate`; for an existing one, with `raft-kv token create manager` on a member";

/// The options of etcd, with their values. Names have no prefix `experimental-`.
pub type EtcdOptions = BTreeMap<String, String>;

/// Reads the words of etcd's command line. As in Go, an option begins with one or two dashes.
pub fn parse_words(words: &[String]) -> Result<EtcdOptions, String> {
    let (mut options, mut words) = (EtcdOptions::new(), words.iter().peekable());
    while let Some(word) = words.next() {
        let option = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
        let Some(option) = option.filter(|option| !option.is_empty()) else {
            return Err(format!("{word} is not an option of etcd; clients connect to members directly"));
        };
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            // An option without a value turns something on.
            None => match words.next_if(|next| !next.starts_with('-')) {
                Some(value) => (option, value.clone()),
                None => (option, "true".to_owned()),
            },
        };
        let name = name.strip_prefix("experimental-").unwrap_or(name);
        if name != "config-file" && treatment_of(name).is_none() {
            return Err(format!("etcd has no option --{name}"));
        }
        options.insert(name.to_owned(), value);
    }
    Ok(options)
}

/// Reads etcd's environment variables. The others that begin like them are returned, too, except those
/// that Kubernetes sets for a service with the name `etcd`.
pub fn parse_environment(variables: impl Iterator<Item = (String, String)>) -> (EtcdOptions, Vec<String>) {
    let (mut options, mut unknown) = (EtcdOptions::new(), Vec::new());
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

/// Reads etcd's configuration file. As in etcd, unknown keys have no effect.
pub fn parse_file(text: &str) -> Result<EtcdOptions, String> {
    let values: BTreeMap<String, Value> = serde_yaml_ng::from_str(text).map_err(|error| error.to_string())?;
    let mut options = EtcdOptions::new();
    for (key, value) in values {
        let key = key.strip_prefix("experimental-").unwrap_or(&key).to_owned();
        let (own, allowed) = match key.as_str() {
            "client-transport-security" => ("", "client-cert-"),
            "peer-transport-security" => ("peer-", "peer-cert-"),
            // Durations are in nanoseconds.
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
            let prefix = if key.starts_with("allowed-") { allowed } else { own };
            options.insert(format!("{prefix}{key}"), text_of(value));
        }
    }
    options.retain(|name, _| treatment_of(name).is_some());
    Ok(options)
}

fn text_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text_of).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// What the translation needs to know about the machine.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// Whether the data directory holds a member of raft-kv.
    pub has_member: bool,
    /// Whether the environment has a token.
    pub has_token: bool,
}

/// The data directory, which has the name of the member by default.
pub fn data_dir(options: &EtcdOptions) -> String {
    options.get("data-dir").cloned().unwrap_or_else(|| format!("{}.etcd", name(options)))
}

fn name(options: &EtcdOptions) -> &str {
    options.get("name").map_or("default", String::as_str)
}

/// The command line of `raft-kv` that does the same, or everything that prevents it.
pub fn translate(options: &EtcdOptions, machine: Machine) -> Result<Vec<String>, Vec<String>> {
    let mut command = StartCommand { options, words: Vec::new(), problems: Vec::new() };
    for (name, value) in options {
        if let Some(why) = rejection(name, value) {
            command.problems.push(format!("--{name}={value}: {why}"));
        }
    }
    command.set("name", name(options).to_owned());
    command.set("data-dir", data_dir(options));
    command.add_addresses();
    command.add_members(machine);
    command.add_client_tls();
    command.add_compaction();
    if let Some(interval) = options.get("watch-progress-notify-interval") {
        command.set("watch-progress-notify-interval", interval.clone());
    }
    command.add_time("election-timeout", "ms", ELECTION_TIMEOUT.as_millis() as u64);
    command.add_time("auth-token-ttl", "s", MIN_AUTH_TOKEN_TTL.as_secs());
    command.add_log();
    if command.problems.is_empty() { Ok(command.words) } else { Err(command.problems) }
}

/// The options that have no effect.
pub fn without_effect(options: &EtcdOptions) -> Vec<&str> {
    let names = options.keys().map(String::as_str);
    names.filter(|name| !matches!(treatment_of(name), Some(Treatment::Setting(_)) | None)).collect()
}

struct StartCommand<'a> {
    options: &'a EtcdOptions,
    words: Vec<String>,
    problems: Vec<String>,
}

impl StartCommand<'_> {
    fn set(&mut self, setting: &str, value: String) {
        self.words.push(format!("--{setting}={value}"));
    }

    fn is_on(&self, option: &str) -> bool {
        self.options
            .get(option)
            .is_some_and(|value| ["true", "1", "t", "T", "TRUE", "True"].contains(&&**value))
    }

    /// The URLs of an option, or of its default value.
    fn urls(&mut self, option: &str, default: &str) -> Vec<Url> {
        let text = self.options.get(option).map_or(default, String::as_str);
        let urls = text.split(',').map(str::trim).filter(|url| !url.is_empty()).map(Url::parse);
        match urls.collect::<Result<Vec<_>, _>>() {
            Ok(urls) => urls,
            Err(why) => {
                self.problems.push(format!("--{option}={text}: {why}"));
                Vec::new()
            }
        }
    }

    /// Sets the address to listen on for the URLs of an option. Returns the URLs.
    fn listen(&mut self, setting: &str, option: &str, default: &str) -> Vec<Url> {
        let urls = self.urls(option, default);
        match listen_addr(&urls) {
            Ok(Some(addr)) => self.set(setting, addr.to_string()),
            Ok(None) => {}
            Err(why) => self.problems.push(format!("--{option}: {why}")),
        }
        urls
    }

    fn add_addresses(&mut self) {
        let clients = self.listen("etcd-addr", "listen-client-urls", "http://localhost:2379");
        if clients.iter().any(|url| !url.is_tls) {
            self.problems.push(
                "--listen-client-urls: members serve clients only with TLS; use https:// URLs, and give \
                 --cert-file, --key-file, --trusted-ca-file and --client-cert-auth"
                    .to_owned(),
            );
        } else if !self.options.contains_key("trusted-ca-file") && !self.is_on("client-cert-auth") {
            self.problems.push(
                "--client-cert-auth is missing: members serve only clients with a certificate; add it, and \
                 --trusted-ca-file with the CA of your clients"
                    .to_owned(),
            );
        }
        if let Some(url) = self.urls("advertise-client-urls", "").first() {
            self.set("advertise-etcd-addr", url.authority());
        }
        self.listen("listen-addr", "listen-peer-urls", "http://localhost:2380");
        let metrics = self.listen("metrics-addr", "listen-metrics-urls", "");
        if metrics.iter().any(|url| url.is_tls) {
            self.set("metrics-tls", "true".to_owned());
        }
    }

    /// The own address, and the members that form or have formed the cluster.
    fn add_members(&mut self, machine: Machine) {
        let text = self.options.get("initial-cluster").cloned().unwrap_or_default();
        let mut members = BTreeMap::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let parsed = entry.split_once('=').ok_or("expected NAME=URL".to_owned());
            match parsed.and_then(|(name, url)| Ok((name, Url::parse(url)?.authority()))) {
                // A member can have several URLs. The first one counts.
                Ok((name, addr)) => {
                    members.entry(name).or_insert(addr);
                }
                Err(why) => self.problems.push(format!("--initial-cluster, {entry}: {why}")),
            }
        }
        let listed = members.remove(name(self.options));
        let own = self.urls("initial-advertise-peer-urls", "").first().map(Url::authority).or(listed);
        // The members that form a cluster need the same list, so it is sorted.
        let mut join: BTreeSet<String> = members.into_values().collect();
        if let Some(addr) = &own {
            join.remove(addr);
            self.set("advertise-addr", addr.clone());
        }
        let exists = self.options.get("initial-cluster-state").is_some_and(|state| state == "existing");
        if join.is_empty() {
            if machine.has_member {
                return;
            }
            if exists {
                self.problems.push(
                    "--initial-cluster-state=existing: add the other members to --initial-cluster".to_owned(),
                );
            } else if let Some(addr) = own.filter(|_| machine.has_token) {
                // The new cluster knows the token, so that others can join it later.
                self.set("join", addr);
            }
            return;
        }
        if !machine.has_member && !machine.has_token {
            self.problems.push(format!("--initial-cluster: {MISSING_TOKEN}"));
        }
        join.extend(own.filter(|_| !exists));
        self.set("join", join.into_iter().collect::<Vec<_>>().join(","));
    }

    fn add_client_tls(&mut self) {
        for (option, setting) in
            [("cert-file", "etcd-cert"), ("key-file", "etcd-key"), ("trusted-ca-file", "client-ca")]
        {
            if let Some(file) = self.options.get(option).filter(|file| !file.is_empty()) {
                self.set(setting, file.clone());
            }
        }
    }

    fn add_compaction(&mut self) {
        let keep = self.options.get("auto-compaction-retention").map_or("0", |keep| keep.trim());
        let mode = self.options.get("auto-compaction-mode").map_or("periodic", String::as_str);
        let is_number = keep.bytes().all(|byte| byte.is_ascii_digit());
        let is_off = keep.trim_matches('0').is_empty() || parse_duration(keep) == Ok(Duration::ZERO);
        let keep = match mode {
            _ if is_off => "off".to_owned(),
            "revision" => format!("{keep} revisions"),
            // In etcd, numbers are hours.
            _ if is_number => format!("{keep}h"),
            _ => keep.to_owned(),
        };
        self.set("auto-compaction-retention", keep);
    }

    /// Sets the setting with the name of an option, whose value is a number of `unit`. A smaller number than `least`
    /// is raised. With 0, etcd uses a default.
    fn add_time(&mut self, option: &str, unit: &str, least: u64) {
        let Some(text) = self.options.get(option) else { return };
        match text.parse::<u64>() {
            Ok(0) => {}
            Ok(number) => self.set(option, format!("{}{unit}", number.max(least))),
            Err(_) => self.problems.push(format!("--{option}={text}: expected a whole number")),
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

struct Url {
    is_tls: bool,
    host: String,
    port: u16,
}

impl Url {
    fn parse(text: &str) -> Result<Self, String> {
        let parsed = text.parse::<Uri>().ok().and_then(|uri| {
            let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
            let is_known = is_tls || uri.scheme() == Some(&Scheme::HTTP);
            let is_plain = matches!(uri.path(), "" | "/") && uri.query().is_none();
            let host = uri.host().filter(|host| is_known && is_plain && !host.is_empty())?.to_owned();
            Some(Self { is_tls, host, port: uri.port_u16()? })
        });
        parsed.ok_or_else(|| "expected https://HOST:PORT".to_owned())
    }

    fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The address to listen on. As in etcd, no other host name than `localhost` is possible.
    fn addr(&self) -> Result<SocketAddr, String> {
        let host = self.host.trim_matches(['[', ']']);
        let ip = if host == "localhost" { Ok(Ipv4Addr::LOCALHOST.into()) } else { host.parse::<IpAddr>() };
        let ip = ip.map_err(|_| format!("expected an IP address instead of {host}"))?;
        Ok(SocketAddr::new(ip, self.port))
    }
}

/// The address to listen on for all URLs. Members have one socket for each purpose, so several URLs mean
/// all addresses of the machine. Of several loopback addresses, the first one counts.
fn listen_addr(urls: &[Url]) -> Result<Option<SocketAddr>, String> {
    let addrs = urls.iter().map(Url::addr).collect::<Result<Vec<_>, _>>()?;
    let Some(first) = addrs.first() else { return Ok(None) };
    if addrs.iter().any(|addr| addr.port() != first.port()) {
        return Err("all URLs must have the same port".to_owned());
    }
    if addrs.len() == 1 || addrs.iter().all(|addr| addr.ip().is_loopback()) {
        return Ok(Some(*first));
    }
    let any: IpAddr = match addrs.iter().any(SocketAddr::is_ipv6) {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    };
    Ok(Some(SocketAddr::new(any, first.port())))
}

#[cfg(test)]
mod tests;

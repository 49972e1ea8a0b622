//! `start`: runs a member in the foreground until a signal arrives or the member stops itself. The
//! first signal stops it cleanly, a second one immediately. Standard output contains a single line,
//! printed when the member is ready. Everything else goes to standard error.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use raft_kv::certificates::{UnlockKey, is_locked};
use raft_kv::cluster::{MemberKind, RaftRole};
use raft_kv::config::{Overrides, Readmission, UnlockMode, holds_member};
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::serving::Advice;
use raft_kv::serving::limits::{MAX_NAME_BYTES, WATCH_PROGRESS_INTERVALS};
use raft_kv::serving::{ClientPolicy, bind_error, bind_tcp};
use raft_kv::{ClusterId, Config, Error, Memory, Node, NodeId, Reply, Tuning};
use raft_kv_migration::{
    ConversionScope, convert_etcd_directory, converted_member_addresses, holds_etcd,
};
use raft_kv_server::api::EtcdApi;
use raft_kv_server::listener::monitoring::MonitoringListener;
use raft_kv_server::listener::socket::Socket;
use raft_kv_server::listener::{ClientListener, open_files, start_leader_tasks};
#[cfg(feature = "otlp")]
use raft_kv_server::telemetry::traces::Tracer;
use sd_notify::NotifyState;
use serde::Serialize;

use crate::args::{ListenArgs, Settings, SignerArgs};
use crate::failure::{Failure, Kind};
use crate::installed::reject_root_in;
use crate::output::Output;
use crate::output::json::Summary;
use crate::output::printed_commands::{data_dir_option, join_command, steps_to_add};
use crate::output::text::size;
use crate::secret::{JOIN_TOKEN, read_join_token, read_unlock_key};
use crate::settings::{check, variables};
use crate::signals::{Signals, ignore_hangups};
use crate::standard_stream::is_standard_stream;
use crate::{advice, compat, self_restart, service_status};

/// The exit code after a second signal. As after a crash, nothing is flushed.
const EXIT_IMMEDIATELY: i32 = 130;
/// How often to check whether a new member has received its data.
const DATA_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the member in the data directory. If the directory holds no member yet, a new member first
/// creates a cluster or joins one.
pub async fn start(settings: Settings, output: &mut Output) -> Result<(), Failure> {
    let Err(mut failure) = run(settings, output).await else { return Ok(()) };

    // This exit code tells a supervisor that a restart may succeed, as it will once there is space.
    if failure.is_disk_full {
        failure.kind = Kind::NotDone;
    }
    service_status::show(&failure.message);
    Err(failure)
}

async fn run(mut settings: Settings, output: &mut Output) -> Result<(), Failure> {
    output.never_wait();
    variables::log_unknown();
    if settings.compat.is_on() {
        Advice::use_names(advice::etcd_option_name);
    }

    // etcd's containers commonly run as root on a volume that belongs to another user.
    if !settings.compat.is_on() {
        reject_root_in(&settings.data_dir)?;
    }

    // Files are read before the signal handlers are installed. Reading can block, and a signal must
    // still terminate the process then.
    let client_tls = check::client_tls(&settings)?;
    // An existing member remembers its address.
    if !holds_member(&settings.data_dir) || settings.listen.etcd_addr.is_some() {
        check::listeners(&settings).map_err(Failure::usage)?;
    }
    check::worker_times(&settings).map_err(Failure::usage)?;
    let policy = compat::client_policy(&settings)?;
    let mut monitoring = open_monitoring(&settings, policy.clone())?;
    // Check that the client ports are free before anything is written, but release them again.
    // While the member waits for its cluster, clients should be refused and try another member.
    drop(compat::client_sockets(&settings.compat)?);

    let mut signals = Signals::new()?;
    ignore_hangups()?;
    let Some(converted) = signals.until_signal(convert(&mut settings, &monitoring)).await else {
        return Ok(());
    };
    converted?;

    let is_new = !holds_member(&settings.data_dir);
    let unlock_key = unlock_key(&settings, is_new)?;
    // Standard input can be read only once, so the key is kept for a restart.
    let is_from_input = settings.unlock_key_file.as_deref().is_some_and(is_standard_stream);
    let key_from_input = if is_from_input { unlock_key.clone() } else { None };

    let started = if is_new {
        start_new_member(&settings, unlock_key, &monitoring, &mut signals).await?
    } else {
        open_member(&settings, unlock_key, &monitoring, &mut signals, output).await?
    };
    let Some(node) = started else { return Ok(()) };
    client_tls.keep_current(&node);
    warn_of_ignored_settings(&node, &settings).await;

    let etcd = etcd_api(&node, &settings);
    let needs_vote = settings.compat.is_on() && is_new;
    if needs_vote && signals.until_signal(wait_for_vote(&node)).await.is_none() {
        return stop(None, node).await;
    }
    let listener = open_listener(&node, etcd.clone(), &settings, policy.unwrap_or_default())?;
    monitoring.serve(&node, etcd);

    let on_ready = |node: &Node| report_ready(node, &settings, is_new, output);
    serve(node, listener, key_from_input.as_ref(), signals, on_ready).await
}

/// Creates a cluster or joins one. Returns `None` if a signal arrives first.
async fn start_new_member(
    settings: &Settings,
    unlock_key: Option<UnlockKey>,
    monitoring: &MonitoringListener,
    signals: &mut Signals,
) -> Result<Option<Node>, Failure> {
    check::new_cluster(settings).map_err(Failure::usage)?;
    if !settings.join.is_empty() {
        report_waiting(monitoring, "the member is joining a cluster, or waits for one to join");
    }

    let config = new_member(settings)?.unlock_key(unlock_key);
    let started = signals.until_signal(Node::start(config)).await;
    Ok(started.transpose()?)
}

/// Opens the member in the data directory. Returns `None` if a signal arrives first.
async fn open_member(
    settings: &Settings,
    unlock_key: Option<UnlockKey>,
    monitoring: &MonitoringListener,
    signals: &mut Signals,
    output: &mut Output,
) -> Result<Option<Node>, Failure> {
    check::member_name(settings)?;
    compat::force_new_cluster(settings, unlock_key.clone()).await?;

    let data_dir = &settings.data_dir;
    service_status::show("the member is opening its data, and looking for the other members");
    let unlocking = unlocking(data_dir, unlock_key, monitoring, output)?;
    let overrides = overrides(settings)?.unlocking(unlocking);
    let opened = signals.until_signal(Node::open(data_dir, overrides, tuning(settings))).await;
    Ok(opened.transpose()?)
}

/// Tells the operator, scripts and systemd that the member is ready.
fn report_ready(
    node: &Node,
    settings: &Settings,
    is_new: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let source = match settings.memory {
        Some(_) => "as set",
        None => "the default for this machine or its cgroup; see --memory",
    };
    tracing::info!("using at most {} of memory, {source}", size(node.local().memory().0));
    print_addresses(node, output)?;

    let has_created_cluster = is_new && settings.join.is_empty();
    if settings.compat.is_on() {
        // Scripts written for etcd wait for this log line.
        tracing::info!("ready to serve client requests");
    } else if has_created_cluster && !output.json() {
        print_join_command(node, output)?;
    }

    service_status::notify(NotifyState::Ready);
    Ok(())
}

/// Converts etcd's data, if the directory contains any, and adapts the settings to etcd's member
/// list.
async fn convert(settings: &mut Settings, monitoring: &MonitoringListener) -> Result<(), Failure> {
    if holds_etcd(&settings.data_dir) {
        let scope = match settings.compat.force_new_cluster {
            Some(true) => ConversionScope::ThisMemberOnly,
            Some(false) | None => ConversionScope::AllMembers,
        };
        report_waiting(
            monitoring,
            "the member converts the data of etcd, or waits for the others to compare it",
        );
        convert_etcd_directory(new_member(settings)?, scope).await?;
        settings.no_create = true;
    }

    if let Some(members) = converted_member_addresses(&settings.data_dir)? {
        settings.join = members;
    }
    Ok(())
}

/// Warns if `--replica` is set for a member that has already joined as another kind.
async fn warn_of_ignored_settings(node: &Node, settings: &Settings) {
    if !settings.replica {
        return;
    }

    // A member that has not received its state does not know its kind yet.
    let Ok(Reply { body: info, .. }) = node.client().info().await else { return };
    if info.kind != Some(MemberKind::Replica) {
        tracing::warn!(
            "--replica has no effect on an existing member; remove it from the cluster, and let it \
             join again with an empty data directory"
        );
    }
}

/// Tells probes and systemd why the member does not serve requests yet.
fn report_waiting(monitoring: &MonitoringListener, why: &'static str) {
    monitoring.set_reason(why);
    service_status::show(why);
}

/// Builds the configuration of a new member.
pub fn new_member(settings: &Settings) -> Result<Config, Failure> {
    let config = config(&settings.data_dir, &settings.listen, &settings.signer)?
        .custom_root(check::custom_root(settings)?)
        .client_url(settings.compat.advertise_client_url.clone())
        .hide_addresses(settings.hide_addresses)
        .no_create(settings.no_create)
        .readmission(readmission_from_file(settings))
        .kind(check::kind(settings).map_err(Failure::usage)?)
        .tuning(tuning(settings));

    if let Some(peers) = compat::peers(settings) {
        let mut config = config.peers(peers);
        // As in etcd, only the listed members decide whether to bootstrap a cluster, so there is no
        // need to listen for an existing one first. Neither is there for a member on the loopback
        // interface, which should start immediately.
        let is_local =
            |addr: &str| ["localhost:", "127.", "[::1]"].iter().any(|host| addr.starts_with(host));
        if !settings.join.is_empty() || config.advertise_addr.as_deref().is_none_or(is_local) {
            config.tuning.listen_before_create = Duration::ZERO;
        }
        return Ok(config);
    }

    let token_file = settings.token_file.as_deref();
    if !settings.join.is_empty() {
        return Ok(config.join(read_join_token(token_file)?.as_str(), &settings.join));
    }
    match JOIN_TOKEN.read(token_file)? {
        Some(_) => Err(Failure::usage(check::MISSING_JOIN)),
        None => Ok(config),
    }
}

/// Builds the part of a new member's configuration that `start` and `backup restore` share.
pub fn config(
    data_dir: &Path,
    listen: &ListenArgs,
    signer_args: &SignerArgs,
) -> Result<Config, Failure> {
    let name = listen.name.clone().unwrap_or_else(default_member_name);
    Ok(Config::new(data_dir, name, listen.listen_addr())
        .advertise_addr(listen.advertise_addr.clone())
        .client_addr(listen.etcd_addr())
        .advertise_client_addr(listen.advertise_etcd_addr.clone())
        .external_signer(check::signer(signer_args)?))
}

fn tuning(settings: &Settings) -> Tuning {
    let defaults = Tuning::default();
    let leaf_validity = settings.cert_validity.unwrap_or(defaults.leaf_validity);
    defaults
        .memory(settings.memory.map_or_else(Memory::default, Memory))
        .leaf_validity(leaf_validity)
        .snapshot_rate(settings.snapshot_rate)
        .scrub_bytes_per_second(settings.scrub_rate)
        .scrub_every(settings.scrub_interval)
        .election_timeout(settings.election_timeout)
        .max_lag(settings.max_lag)
        .auth_token_ttl(settings.auth_token_ttl)
        .kubernetes_prefix(settings.kubernetes_prefix.0.clone())
        .retention(compat::retention(settings))
        .quota(settings.compat.quota.map(|bytes| u64::try_from(bytes).unwrap_or(0)))
}

/// Returns the settings that override an existing member's stored configuration.
fn overrides(settings: &Settings) -> Result<Overrides, Failure> {
    let listen = &settings.listen;
    let is_nameless = raft_kv::config::stored_config(&settings.data_dir)
        .is_ok_and(|stored| stored.name.is_empty());

    let mut overrides = Overrides::default()
        .name(listen.name.clone().or_else(|| is_nameless.then(default_member_name)))
        .listen_addr(listen.listen_addr)
        .advertise_addr(listen.advertise_addr.clone())
        .advertise_client_addr(listen.advertise_etcd_addr.clone())
        .client_url(settings.compat.advertise_client_url.clone())
        .hide_addresses(settings.hide_addresses)
        .endpoints(settings.join.clone())
        .peers(compat::peers(settings))
        .readmission(readmission(settings))
        .external_signer(check::signer(&settings.signer)?);
    overrides.client_addr = listen.etcd_addr.map(|given| given.0);
    Ok(overrides)
}

/// The token that an existing member uses if the cluster no longer trusts its certificate.
fn readmission(settings: &Settings) -> Option<Readmission> {
    if let Some(readmission) = readmission_from_file(settings) {
        return Some(readmission);
    }

    // A pipe is empty after a restart.
    let is_from_pipe = JOIN_TOKEN.file(settings.token_file.as_deref()).is_some();
    if is_from_pipe && self_restart::restarts() > 0 {
        return None;
    }
    match JOIN_TOKEN.read(settings.token_file.as_deref()) {
        Ok(token) => token.map(|token| Readmission::new(token.as_str())),
        Err(failure) => {
            tracing::info!(
                "{failure}; a member needs it only while its certificate is not trusted"
            );
            None
        }
    }
}

/// The member's token file, unless it is a pipe, which can be read only once.
fn readmission_from_file(settings: &Settings) -> Option<Readmission> {
    let file = JOIN_TOKEN.file(settings.token_file.as_deref())?;
    let can_reread = !is_standard_stream(&file) && (file.is_file() || !file.exists());
    can_reread.then(|| Readmission::from_file(file))
}

/// Reads the unlock key, if the member may need it.
fn unlock_key(settings: &Settings, is_new: bool) -> Result<Option<UnlockKey>, Failure> {
    let file = settings.unlock_key_file.as_deref();
    let may_be_needed = if is_new {
        // The file may be configured before autolock is turned on.
        !settings.join.is_empty()
            && file.is_none_or(|file| is_standard_stream(file) || file.exists())
    } else {
        is_locked(&settings.data_dir).unwrap_or(true)
    };
    if may_be_needed { read_unlock_key(file) } else { Ok(None) }
}

/// Decides how the member is unlocked: with the given key, or else by `raft-kv autolock unlock`. In
/// the second case, prints that the member is waiting.
fn unlocking(
    data_dir: &Path,
    key: Option<UnlockKey>,
    monitoring: &MonitoringListener,
    output: &mut Output,
) -> Result<UnlockMode, Failure> {
    if let Some(key) = key {
        return Ok(UnlockMode::Key(key));
    }
    // Other errors of the data directory are reported when it is opened.
    if is_locked(data_dir).unwrap_or(false) {
        report_waiting(monitoring, "the member is locked and waits for its unlock key");
        let option = data_dir_option(data_dir);
        output.print(
            || Summary::Locked { event: "locked", data_dir: data_dir.display().to_string() },
            || format!("locked: waiting for the unlock key; run `raft-kv autolock unlock{option}`"),
        )?;
    }
    Ok(UnlockMode::Wait)
}

/// Opens the listener for probes and metrics. The member does not serve requests yet.
fn open_monitoring(
    settings: &Settings,
    policy: Option<ClientPolicy>,
) -> Result<MonitoringListener, Failure> {
    let mut sockets = compat::bind("listen-metrics-urls", &settings.compat.metrics_urls)?;
    if let Some(addr) = settings.monitoring.metrics_addr {
        let socket =
            bind_tcp(addr).and_then(|bound| Socket::tcp(bound, settings.monitoring.metrics_tls));
        sockets.push(socket.map_err(|error| bind_error(format!("--metrics-addr {addr}"), &error))?);
    }
    MonitoringListener::open(sockets, policy).map_err(|error| {
        Failure::new(Kind::Stopped, format!("failed to open the listener for metrics: {error}"))
    })
}

/// Creates the etcd API that the listeners share.
fn etcd_api(node: &Node, settings: &Settings) -> EtcdApi {
    let etcd = EtcdApi::new(node.local(), node.cluster(), node.id())
        .with_options(compat::api_options(&settings.compat));
    #[cfg(feature = "otlp")]
    let etcd = {
        let start = |endpoint| Tracer::start(endpoint, settings.traces.trace_ratio, node);
        etcd.with_tracer(settings.traces.trace_endpoint.clone().map(start))
    };

    // As in etcd, 0 selects the default, and an interval that is too short is not an error.
    let interval = settings.watch_progress_notify_interval;
    let shortest = WATCH_PROGRESS_INTERVALS.0;
    if interval.is_zero() {
        return etcd;
    }
    if interval < shortest {
        tracing::warn!("--watch-progress-notify-interval is too short; using {shortest:?}");
    }
    etcd.with_watch_progress_interval(interval)
}

/// Opens the client listener, unless the etcd API is off.
fn open_listener(
    node: &Node,
    etcd: EtcdApi,
    settings: &Settings,
    policy: ClientPolicy,
) -> Result<Option<ClientListener>, Failure> {
    open_files::raise_limit();

    let workers = SessionSettings::default()
        .heartbeat(settings.worker_heartbeat)
        .down_after(settings.worker_down_after)
        .orphan_after(settings.worker_orphan_after);

    if node.client_url().is_empty() {
        start_leader_tasks(&etcd, workers).detach();
        return Ok(None);
    }

    let sockets = compat::client_sockets(&settings.compat)?;
    let opened = ClientListener::builder(node)
        .sockets(sockets)
        .policy(policy)
        .api(etcd)
        .workers(workers)
        .open();
    opened.map(Some).map_err(|error| {
        Failure::new(Kind::Stopped, format!("failed to open the client listener: {error}"))
    })
}

/// Waits until the member has its data. A member that has just joined receives it from the others.
async fn wait_for_data(node: &Node) {
    while node.local().local_header().is_err() {
        tokio::time::sleep(DATA_CHECK_INTERVAL).await;
    }
}

/// Waits until a new member has been promoted to a voter, or has stopped. Until then it is listed
/// as a learner, which tools written for etcd do not expect.
async fn wait_for_vote(node: &Node) {
    let votes = async {
        wait_for_data(node).await;
        if kind_of(node).await.is_none() {
            let mut leadership = node.local().leadership();
            let _ = leadership
                .wait_for(|now| now.role != RaftRole::Learner && now.leader.is_some())
                .await;
        }
    };
    tokio::select! {
        () = votes => {}
        _ = node.stopped() => {}
    }
}

/// Returns the member's kind, or `None` for an ordinary voter or a member that has no data yet.
async fn kind_of(node: &Node) -> Option<MemberKind> {
    node.client().info().await.ok()?.body.kind
}

/// Waits until the member stops, or stops it when a signal arrives. Calls `on_ready` once the
/// member has its data.
async fn serve(
    node: Node,
    listener: Option<ClientListener>,
    key_from_input: Option<&UnlockKey>,
    mut signals: Signals,
    on_ready: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if let Some(error) = wait_for_end(&node, &mut signals, on_ready).await? {
        let why = error.to_string();
        if node.is_damaged() {
            return Err(self_restart::restart(&why, key_from_input));
        }

        // If the request to remove this member went through the member itself, closing the listener
        // gracefully lets the client receive the response.
        if let Some(listener) = listener {
            listener.close().await;
        }
        // If the directory cannot be emptied, the restarted process tries again.
        if node.leave_lost_cluster().await.unwrap_or(true) {
            return Err(self_restart::restart(&why, key_from_input));
        }
        // Whatever the cause, the exit code says that the member has stopped.
        return Err(Failure { kind: Kind::Stopped, ..error.into() });
    }

    service_status::notify(NotifyState::Stopping);
    tracing::info!(
        "stopping: transferring leadership and flushing; a second signal stops immediately"
    );
    tokio::select! {
        ended = stop(listener, node) => ended,
        () = signals.next() => {
            tracing::warn!("stopped immediately; the data is safe, the next start replays the log");
            exit_immediately(EXIT_IMMEDIATELY);
        }
    }
}

/// Returns why the member stopped, or `None` if a signal arrives first. In the meantime, calls
/// `on_ready` once the member has its data.
async fn wait_for_end(
    node: &Node,
    signals: &mut Signals,
    on_ready: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<Option<Error>, Failure> {
    let mut result = pin!(async {
        tokio::select! {
            error = node.stopped() => Some(error),
            () = signals.next() => None,
            never = service_status::follow(node) => never,
        }
    });

    tokio::select! {
        // A member that has stopped during its start is not ready.
        biased;
        why = &mut result => Ok(why),
        () = wait_for_data(node) => {
            on_ready(node)?;
            Ok(result.await)
        }
    }
}

/// Exits the process without running exit handlers. They would destroy locks that RocksDB's threads
/// may still be using, which would abort the process with a different exit code. All acknowledged
/// data is already on disk.
pub fn exit_immediately(code: i32) -> ! {
    raft_kv::logging::flush();
    signal_hook::low_level::exit(code)
}

/// Closes the client listener after its pending responses, then stops the member.
async fn stop(listener: Option<ClientListener>, node: Node) -> Result<(), Failure> {
    if let Some(listener) = listener {
        listener.close().await;
    }
    Ok(node.shutdown().await?)
}

fn absolute_data_dir(node: &Node) -> String {
    let data_dir = node.data_dir();
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    data_dir.to_string_lossy().into_owned()
}

#[derive(Serialize)]
#[serde(tag = "event", rename = "serving")]
struct Serving<'a> {
    id: NodeId,
    name: &'a str,
    addr: &'a str,
    client_url: String,
    etcd_url: &'a str,
    cluster: ClusterId,
    data_dir: &'a str,
}

/// Prints the addresses at which the member can be reached.
fn print_addresses(node: &Node, output: &mut Output) -> Result<(), Failure> {
    let data_dir = absolute_data_dir(node);
    output.print(
        || Serving {
            id: node.id(),
            name: node.name(),
            addr: node.addr(),
            client_url: format!("https://{}", node.addr()),
            etcd_url: node.client_url(),
            cluster: node.cluster(),
            data_dir: &data_dir,
        },
        || {
            let etcd = match node.client_url() {
                "" => String::new(),
                url => format!(", etcd API at {url}"),
            };
            format!(
                "serving: member {} ({}) of cluster {} at {}{etcd}, data in {data_dir}",
                node.name(),
                node.id(),
                node.cluster(),
                node.addr(),
            )
        },
    )
}

/// Prints the commands that add further members. The output of a service is logged, so it must not
/// contain a token.
fn print_join_command(node: &Node, output: &mut Output) -> Result<(), Failure> {
    let options = data_dir_option(Path::new(&absolute_data_dir(node)));
    let command = join_command(None, &[node.addr().to_owned()]);
    output.write_bytes(steps_to_add("a member", &options, &command).as_bytes())
}

/// The hostname as the name of a member, or `member` if there is none.
fn default_member_name() -> String {
    member_name(&dns_lookup::get_hostname().unwrap_or_default())
}

/// Replaces the characters of `hostname` that a member's name must not contain.
fn member_name(hostname: &str) -> String {
    let fit = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' };
    let name: String = hostname.trim().chars().take(MAX_NAME_BYTES).map(fit).collect();
    if name.is_empty() { "member".to_owned() } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostname_is_converted_to_a_member_name() {
        for (hostname, expect) in
            [("node-1.example\n", "node-1.example"), ("", "member"), ("n\u{e4}me 1", "n-me-1")]
        {
            assert_eq!(member_name(hostname), expect);
        }
        assert_eq!(member_name(&"h".repeat(1000)).len(), MAX_NAME_BYTES);
    }
}

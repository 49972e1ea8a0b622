//! Connects to the cluster according to the options and the environment. If neither specifies
//! anything, the member on this machine is used. Errors name exactly the options that are missing.
//! Every connection is authenticated, and there is no fallback without TLS.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use raft_kv::certificates::{credentials_unlocked, read_credentials};
use raft_kv::cluster::Member;
use raft_kv::monitoring::Info;
use raft_kv::serving::limits::MAX_TIMEOUT;
use raft_kv::serving::{CERT_FILES, NodeConfigExt, certificate_validity, is_renewal_due};
use raft_kv::{Client, Credentials, Error, NodeId, NotDone, Reply};
use raft_kv_grpc::endpoints::manager_channel;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;

use crate::args::{ConnectArgs, DATA_DIR_VARIABLE, parse_endpoints};
use crate::failure::{Failure, Kind};
use crate::installed::{DEFAULT_DATA_DIR, default_data_dir};
use crate::member_key;
use crate::output::text::relative_time;

/// How long a command that changes nothing waits for a leader. This is longer than most elections.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A member that needs longer to respond is shown as not responding.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before another attempt. It is long enough for a member to finish replacing its
/// certificate files.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The members to connect to, and the certificate to present.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectionPlan {
    /// Members, as `HOST:PORT`. If empty, the members that the data directory lists.
    endpoints: Vec<String>,
    identity: ClientIdentity,
}

/// The location of the client's certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ClientIdentity {
    /// In three files.
    Files { cacert: PathBuf, cert: PathBuf, key: PathBuf },
    /// In the data directory of a member.
    Member(PathBuf),
}

/// Connects to the cluster according to the options and the environment.
pub async fn connect(args: &ConnectArgs) -> Result<Client, Failure> {
    let plan = plan(args)?;
    wait_for_cluster(&plan, args.timeout, async || connect_with(&plan).await).await
}

/// Like [`connect`], for requests that a member can serve without a leader. If there is still no
/// leader when the timeout expires, the requests are sent anyway.
pub async fn connect_without_leader(args: &ConnectArgs) -> Result<Client, Failure> {
    match connect(args).await {
        Err(failure) if failure == Failure::from(Error::NotDone(NotDone::NoLeader)) => {
            connect(&ConnectArgs { timeout: None, ..args.clone() }).await
        }
        connected => connected,
    }
}

/// Returns a member's status. If the member knows of no leader, this retries briefly, because an
/// election may be in progress. With a `timeout`, it does not retry, because the command has
/// already waited for a leader.
pub async fn info_after_election(
    timeout: Option<Duration>,
    ask: impl AsyncFn() -> Result<Info, Error>,
) -> Result<Info, Error> {
    let deadline = Instant::now() + if timeout.is_some() { Duration::ZERO } else { LEADER_TIMEOUT };
    loop {
        let info = ask().await?;
        if info.leader.is_some() || Instant::now() + RETRY_DELAY >= deadline {
            return Ok(info);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// The status of a member and a connection to it, or why it does not respond.
pub type MemberResponse = Result<(Info, Client), Error>;

/// Connects to all `endpoints` concurrently, and returns their responses in the same order. A
/// member that takes too long counts as not responding.
pub async fn connect_each(
    args: &ConnectArgs,
    endpoints: &[String],
) -> Result<Vec<MemberResponse>, Failure> {
    let ConnectionPlan { identity, .. } = plan(args)?;
    let credentials = load_credentials(&identity)?;
    let limit = args.timeout.unwrap_or(MEMBER_TIMEOUT);

    let connect = |endpoint: String| {
        let credentials = credentials.clone();
        async move {
            let connect = async {
                let client = Client::connect(&[endpoint], credentials).await?;
                let info = client.info().await?.body;
                Ok::<_, Error>((info, client))
            };
            let silent =
                |_| Error::NotDone(NotDone::Unreachable(format!("no response within {limit:?}")));
            timeout(limit, connect).await.map_err(silent)?
        }
    };

    Ok(join_all(endpoints.iter().cloned().map(connect)).await)
}

/// Connects to the given members concurrently. Returns the status of, and a connection to, each
/// member that responds quickly.
pub async fn connect_members(
    args: &ConnectArgs,
    members: impl Iterator<Item = &Member>,
) -> Result<Vec<(Info, Client)>, Failure> {
    let (ids, endpoints): (Vec<_>, Vec<_>) =
        members.map(|member| (member.record.id, member.record.addr.clone())).unzip();
    let responses = connect_each(args, &endpoints).await?.into_iter().zip(ids);

    // Another member may have this address now.
    let expected = |(response, id): (MemberResponse, NodeId)| {
        response.ok().filter(|(info, _)| info.member == id)
    };
    Ok(responses.filter_map(expected).collect())
}

/// Asks all members for their status. Returns the contacted member's status first, followed by the
/// status of each other member that responds quickly.
pub async fn ask_members(
    args: &ConnectArgs,
    contacted: &Info,
    members: &[Member],
) -> Result<Vec<Info>, Failure> {
    let others = members.iter().filter(|member| member.record.id != contacted.member);
    let responses = connect_members(args, others).await?.into_iter().map(|(info, _)| info);
    Ok(std::iter::once(contacted.clone()).chain(responses).collect())
}

/// Like [`connect`], for commands that can run longer than a certificate is valid. If the client's
/// three files are in one directory under their usual names, the certificate is renewed
/// automatically. A member renews its own certificate.
pub async fn connect_for_long(args: &ConnectArgs) -> Result<Client, Failure> {
    let plan = plan(args)?;
    let connect = async || match plan.identity.dir() {
        Some(dir) => Ok(Client::connect_renewing(&plan.endpoints, &dir).await?),
        None => connect_with(&plan).await,
    };

    let client = wait_for_cluster(&plan, args.timeout, connect).await?;
    // Later requests have as much time as the first one.
    Ok(match args.timeout {
        Some(timeout) => client.with_timeout(timeout).with_leader_timeout(timeout),
        None => client,
    })
}

/// The endpoints, and the directory with the client certificate to renew.
pub fn renewal_target(args: &ConnectArgs) -> Result<(Vec<String>, PathBuf), Failure> {
    let plan = plan(args)?;
    match plan.identity.dir() {
        Some(dir) => Ok((plan.endpoints, dir)),
        None => Err(Failure::usage(
            "only the client files cacert.pem, cert.pem and key.pem in one directory can be \
             renewed; specify the directory with --cert-dir (a member renews its own certificate)",
        )),
    }
}

impl ClientIdentity {
    /// The directory that contains the three files under their usual names.
    fn dir(&self) -> Option<PathBuf> {
        let Self::Files { cacert, cert, key } = self else { return None };
        let dir = cert.parent()?;
        let usual = |(path, name): (&&PathBuf, &&str)| ***path == dir.join(name);
        let all = [cacert, cert, key];
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        all.iter().zip(&CERT_FILES).all(usual).then(|| dir.to_owned())
    }
}

/// Logs a warning if the client's certificate expires soon, because nothing renews it
/// automatically.
fn warn_before_expiry(credentials: &Credentials) {
    let Some(leaf) = credentials.chain.first() else { return };
    let Ok((from, until)) = certificate_validity(leaf) else { return };
    if is_renewal_due(from, until, SystemTime::now()) {
        tracing::warn!(
            "this client's certificate expires {}; `raft-kv cert renew` renews it, `raft-kv cert \
             renew --watch` keeps it current",
            relative_time(until, SystemTime::now())
        );
    }
}

/// An HTTP/2 channel to one of these URLs of members. Empty ones are ignored.
pub fn channel_to<'a>(
    args: &ConnectArgs,
    urls: impl IntoIterator<Item = &'a str>,
) -> Result<Channel, Failure> {
    let ConnectionPlan { identity, .. } = plan(args)?;
    let credentials = load_credentials(&identity)?;
    let urls: Vec<_> = urls.into_iter().filter(|url| !url.is_empty()).collect();

    if urls.is_empty() {
        return Err(Failure::rejected(
            "no member serves gRPC: all of them run with --etcd-addr off",
        ));
    }
    Ok(manager_channel(&urls, &credentials)?)
}

/// Without a timeout, connects once and uses the default timeouts. With a timeout, retries
/// `connect` until a member responds, and then waits until that member knows of a leader. The rest
/// of the timeout is left for the request.
async fn wait_for_cluster(
    plan: &ConnectionPlan,
    timeout: Option<Duration>,
    connect: impl AsyncFn() -> Result<Client, Failure>,
) -> Result<Client, Failure> {
    let Some(timeout) = timeout else {
        return Ok(connect().await?.with_leader_timeout(LEADER_TIMEOUT));
    };

    let deadline = Instant::now() + timeout.min(MAX_TIMEOUT);
    let client = loop {
        // A member that has only just been started may not have written its files yet.
        let is_starting = matches!(&plan.identity, ClientIdentity::Member(dir) if is_vacant(dir));
        let is_temporary = |failure: &Failure| is_starting || failure.kind == Kind::NotDone;

        match timeout_at(deadline, connect()).await {
            Ok(Err(failure))
                if is_temporary(&failure) && Instant::now() + RETRY_DELAY < deadline =>
            {
                sleep(RETRY_DELAY).await;
            }
            Ok(connected) => break connected?,
            Err(_) => {
                let why = format!("not done: no member has responded within {timeout:?}");
                return Err(Failure::new(Kind::NotDone, why));
            }
        }
    };

    // Wait for a leader here, because a member without a leader holds each write until there is
    // one. If this command timed out during that wait, the write's outcome would be unknown.
    let mut has_no_leader = false;
    loop {
        match timeout_at(deadline, client.info()).await {
            Ok(Ok(Reply { body: Info { leader: None, .. }, .. })) => has_no_leader = true,
            Err(_) if has_no_leader => {}
            _ => break,
        }
        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(Error::NotDone(NotDone::NoLeader).into());
        }
        sleep(RETRY_DELAY).await;
    }

    // For the same reason, give the request some time even if the timeout has nearly expired.
    let left = deadline.saturating_duration_since(Instant::now()).max(timeout.min(MEMBER_TIMEOUT));
    Ok(client.with_timeout(left).with_leader_timeout(left))
}

/// Whether `data_dir` certainly holds no member. Returns false if the directory cannot be read.
fn is_vacant(data_dir: &Path) -> bool {
    !is_denied(data_dir) && !raft_kv::config::holds_member(data_dir)
}

fn is_denied(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

async fn connect_with(plan: &ConnectionPlan) -> Result<Client, Failure> {
    let ConnectionPlan { endpoints, identity } = plan;
    let credentials = load_credentials(identity)?;
    let endpoints = match identity {
        ClientIdentity::Member(data_dir) if endpoints.is_empty() => members_in(data_dir)?,
        _ => endpoints.clone(),
    };

    let connect = async |credentials: Credentials| {
        Client::connect_reloading(&endpoints, credentials, reloader(identity.clone())).await
    };
    let client = match connect(credentials).await {
        // During a CA rotation, the files can be newer or older than what the member uses.
        Err(Error::Rejected(why)) if why.needs_new_credentials() => {
            sleep(RETRY_DELAY).await;
            connect(load_credentials(identity)?).await
        }
        connected => connected,
    };
    Ok(client?)
}

/// Returns a function that rereads the certificate. It warns if that keeps failing, for example
/// because the unlock key was replaced. A single failure is ignored, because the files may be in
/// the middle of being written.
fn reloader(identity: ClientIdentity) -> impl Fn() -> Option<Credentials> {
    let failures = AtomicU64::new(0);
    move || match read_identity(&identity) {
        Ok(credentials) => {
            failures.store(0, Ordering::Relaxed);
            Some(credentials)
        }
        Err(error) => {
            if failures.fetch_add(1, Ordering::Relaxed) == 1 {
                tracing::warn!(
                    %error,
                    "can't read the certificate any more, and will lose access when it is renewed; \
                     correct the cause, and restart this command"
                );
            }
            None
        }
    }
}

/// The addresses of the member in `data_dir` and of the other members that it knows. Its own
/// address comes first, so the others are used only if it does not respond.
fn members_in(data_dir: &Path) -> Result<Vec<String>, Failure> {
    let node = raft_kv::config::stored_config(data_dir)?;
    Ok(node.others(&[node.local_addr().to_string()]))
}

/// The certificate and key to present. Warns if the certificate expires soon.
fn load_credentials(identity: &ClientIdentity) -> Result<Credentials, Failure> {
    let credentials = read_identity(identity)?;
    if matches!(identity, ClientIdentity::Files { .. }) {
        warn_before_expiry(&credentials);
    }
    Ok(credentials)
}

fn read_identity(identity: &ClientIdentity) -> Result<Credentials, Failure> {
    match identity {
        ClientIdentity::Files { cacert, cert, key } => Ok(read_credentials(cacert, cert, key)?),
        ClientIdentity::Member(data_dir) if is_denied(data_dir) => Err(Failure::rejected(format!(
            "rejected: this user can't read the certificate of the member in {}; use `sudo`, or a \
             client certificate (--cert-dir and --endpoints)",
            data_dir.display()
        ))),
        ClientIdentity::Member(data_dir) => {
            let unlock = member_key::unlock_key()?;
            Ok(credentials_unlocked(data_dir, unlock.as_ref())?.0)
        }
    }
}

/// If a member's certificate is to be used, returns that member's data directory.
pub fn member_dir(args: &ConnectArgs) -> Option<PathBuf> {
    if let ClientIdentity::Member(dir) = plan(args).ok()?.identity { Some(dir) } else { None }
}

fn plan(args: &ConnectArgs) -> Result<ConnectionPlan, Failure> {
    // The package creates the default directory, so an empty directory means that no member was
    // started there.
    let usual = default_data_dir();
    let is_used = std::fs::read_dir(&usual).map(|mut entries| entries.next().is_some());
    let has_member = is_used.unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound);
    let default = has_member.then_some(usual);
    plan_from(args, |name| std::env::var_os(name), default.or_else(dir_in_place_of_etcd))
}

/// The data directory of a member that has taken the place of etcd in this container. `raft-kv
/// etcd` names it in the command line of process 1, unless another program has started it.
fn dir_in_place_of_etcd() -> Option<PathBuf> {
    let command = std::fs::read_to_string("/proc/1/cmdline").unwrap_or_default();
    let options = command.strip_prefix("raft-kv\0start\0").unwrap_or_default();
    let named = options.split('\0').find_map(|word| word.strip_prefix("--data-dir="));

    let dir = named.map(PathBuf::from).or(std::env::var_os("ETCD_DATA_DIR").map(PathBuf::from))?;
    raft_kv::config::holds_member(&dir).then_some(dir)
}

/// Combines the options and the environment. Options take precedence over the environment, an
/// individual file over the directory with all three files, and `--data-dir` over the whole
/// environment. If no client certificate is specified, the certificate of the member on this
/// machine is used.
fn plan_from(
    args: &ConnectArgs,
    environment: impl Fn(&str) -> Option<OsString>,
    default_data_dir: Option<PathBuf>,
) -> Result<ConnectionPlan, Failure> {
    let ConnectArgs { endpoints, cert_dir, cacert, cert, client_key, data_dir, .. } = args;
    if let Some(data_dir) = data_dir {
        if [cert_dir, cacert, cert, client_key].into_iter().any(Option::is_some) {
            return Err(Failure::usage(
                "--data-dir cannot be used with --cert-dir, --cacert, --cert or --key: the command \
                 uses the certificate of the member",
            ));
        }
        let endpoints = endpoints.as_deref().map(parse_endpoints).transpose()?.unwrap_or_default();
        return Ok(ConnectionPlan {
            endpoints,
            identity: ClientIdentity::Member(data_dir.clone()),
        });
    }

    let set = |name: &str| environment(name).filter(|value| !value.is_empty());
    let env_cert_dir = set("RAFT_KV_CERT_DIR").map(PathBuf::from);
    let within =
        |dir: &Option<PathBuf>, at: usize| dir.as_ref().map(|dir| dir.join(CERT_FILES[at]));
    let file = |given: &Option<PathBuf>, at: usize, name: &str| {
        let given = given.clone().or_else(|| within(cert_dir, at));
        given.or_else(|| set(name).map(PathBuf::from)).or_else(|| within(&env_cert_dir, at))
    };

    let endpoints = given_endpoints(endpoints.as_deref(), &environment)?;
    let cacert = file(cacert, 0, "RAFT_KV_CACERT");
    let cert = file(cert, 1, "RAFT_KV_CERT");
    let key = file(client_key, 2, "RAFT_KV_KEY");

    let has_no_files = cacert.is_none() && cert.is_none() && key.is_none();
    let data_dir = set(DATA_DIR_VARIABLE).map(PathBuf::from).or(default_data_dir);
    if has_no_files && let Some(data_dir) = data_dir {
        let endpoints = endpoints.unwrap_or_default();
        return Ok(ConnectionPlan { endpoints, identity: ClientIdentity::Member(data_dir) });
    }

    let missing: Vec<&str> = [
        (endpoints.is_none(), "--endpoints (or RAFT_KV_ENDPOINTS)"),
        (
            has_no_files,
            "--cert-dir (or RAFT_KV_CERT_DIR; or one file each with --cacert, --cert and --key)",
        ),
        (!has_no_files && cacert.is_none(), "--cacert (or RAFT_KV_CACERT)"),
        (!has_no_files && cert.is_none(), "--cert (or RAFT_KV_CERT)"),
        (!has_no_files && key.is_none(), "--key (or RAFT_KV_KEY)"),
    ]
    .into_iter()
    .filter_map(|(is_missing, name)| is_missing.then_some(name))
    .collect();

    match (endpoints, cacert, cert, key) {
        (Some(endpoints), Some(cacert), Some(cert), Some(key)) => {
            Ok(ConnectionPlan { endpoints, identity: ClientIdentity::Files { cacert, cert, key } })
        }
        _ => Err(Failure::usage(format!(
            "missing connection options: {} not given; on a member's machine, use `--data-dir \
             DIR` (default: {DEFAULT_DATA_DIR}); elsewhere, use the files from `raft-kv cert \
             issue NAME --out DIR`",
            missing.join(", ")
        ))),
    }
}

/// The endpoints in the option, or in the environment if it is not given.
pub fn given_endpoints(
    option: Option<&str>,
    environment: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<Vec<String>>, Failure> {
    let list = match option {
        Some(list) => Some(list.to_owned()),
        None => environment("RAFT_KV_ENDPOINTS")
            .filter(|list| !list.is_empty())
            .map(|list| {
                list.into_string().map_err(|_| {
                    Failure::usage("RAFT_KV_ENDPOINTS is not valid UTF-8; expected HOST:PORT,…")
                })
            })
            .transpose()?,
    };
    list.as_deref().map(parse_endpoints).transpose()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn status_is_requested_again_during_an_election() {
        let asked = Cell::new(0);
        let ask = async || {
            asked.set(asked.get() + 1);
            Ok::<_, Error>(Info {
                leader: (asked.get() > 3).then_some(NodeId(1)),
                ..Default::default()
            })
        };
        let timeout = Some(Duration::from_secs(1));
        assert_eq!(info_after_election(timeout, &ask).await.unwrap().leader, None);
        assert_eq!(info_after_election(None, &ask).await.unwrap().leader, Some(NodeId(1)));
        let without_leader = async || Ok::<_, Error>(Info::default());
        assert_eq!(info_after_election(None, without_leader).await.unwrap().leader, None);
    }

    fn check_plan(
        args: &[(&str, &str)],
        environment: &[(&str, &str)],
        expect: Result<ConnectionPlan, &str>,
    ) {
        let find = |list: &[(&str, &str)], name: &str| {
            list.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        };
        let path = |name: &str| find(args, name).map(PathBuf::from);
        let args = ConnectArgs {
            endpoints: find(args, "endpoints"),
            cert_dir: path("cert_dir"),
            cacert: path("cacert"),
            cert: path("cert"),
            client_key: path("key"),
            data_dir: path("data_dir"),
            timeout: None,
        };

        let plan = plan_from(&args, |name| find(environment, name).map(OsString::from), None);
        match (plan, expect) {
            (Ok(got), Ok(expected)) => assert_eq!(got, expected),
            (Err(failure), Err(part)) => {
                assert!(failure.message.contains(part), "{failure} lacks {part:?}")
            }
            (got, expected) => panic!("got {got:?}, expected {expected:?}"),
        }
    }

    fn files(
        endpoints: &[&str],
        cacert: &str,
        cert: &str,
        key: &str,
    ) -> Result<ConnectionPlan, &'static str> {
        let identity =
            ClientIdentity::Files { cacert: cacert.into(), cert: cert.into(), key: key.into() };
        Ok(ConnectionPlan {
            endpoints: endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect(),
            identity,
        })
    }

    #[test]
    fn options_override_the_environment() {
        let environment = [
            ("RAFT_KV_ENDPOINTS", "https://e:1"),
            ("RAFT_KV_CACERT", "ea"),
            ("RAFT_KV_CERT", "eb"),
            ("RAFT_KV_KEY", "ec"),
        ];
        check_plan(&[], &environment, files(&["e:1"], "ea", "eb", "ec"));
        check_plan(
            &[("endpoints", "a:1, b:2,"), ("cert", "b")],
            &environment,
            files(&["a:1", "b:2"], "ea", "b", "ec"),
        );
        check_plan(&[("endpoints", " , ")], &environment, Err("is empty"));

        let dir = ("RAFT_KV_CERT_DIR", "f");
        check_plan(
            &[],
            &[environment[0], dir],
            files(&["e:1"], "f/cacert.pem", "f/cert.pem", "f/key.pem"),
        );
        check_plan(
            &[("cert_dir", "g")],
            &environment,
            files(&["e:1"], "g/cacert.pem", "g/cert.pem", "g/key.pem"),
        );
        check_plan(
            &[("cert_dir", "g"), ("key", "k")],
            &[environment[0], dir],
            files(&["e:1"], "g/cacert.pem", "g/cert.pem", "k"),
        );
        check_plan(&[], &[&environment[..], &[dir]].concat(), files(&["e:1"], "ea", "eb", "ec"));

        check_plan(
            &[],
            &[],
            Err("--endpoints (or RAFT_KV_ENDPOINTS), --cert-dir (or RAFT_KV_CERT_DIR;"),
        );
        check_plan(&[], &environment[..3], Err(": --key (or RAFT_KV_KEY) not given"));
        check_plan(&[], &[("RAFT_KV_ENDPOINTS", "")], Err("--endpoints"));

        let member = |endpoints: &[&str]| {
            let endpoints = endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect();
            Ok(ConnectionPlan { endpoints, identity: ClientIdentity::Member("d".into()) })
        };
        check_plan(&[("data_dir", "d")], &environment, member(&[]));
        check_plan(&[("data_dir", "d"), ("endpoints", "a:1")], &environment, member(&["a:1"]));
        check_plan(&[("data_dir", "d"), ("cert", "b")], &[], Err("cannot be used with"));

        // The container's variable for the member's directory does not replace a client
        // certificate.
        let data_dir = ("RAFT_KV_DATA_DIR", "d");
        check_plan(&[], &[data_dir], member(&[]));
        check_plan(&[], &[data_dir, environment[0]], member(&["e:1"]));
        check_plan(
            &[],
            &[&environment[..], &[data_dir]].concat(),
            files(&["e:1"], "ea", "eb", "ec"),
        );
    }

    #[test]
    fn member_on_this_machine_is_used_without_other_options() {
        let plan = |args: &ConnectArgs, environment: &[(&str, &str)]| {
            let find = |name: &str| environment.iter().find(|(known, _)| *known == name);
            let variable = |name: &str| find(name).map(|(_, value)| OsString::from(value));
            plan_from(args, variable, Some("usual".into())).map(|plan| plan.identity)
        };
        let args = ConnectArgs::default();
        assert_eq!(plan(&args, &[]), Ok(ClientIdentity::Member("usual".into())));
        assert_eq!(
            plan(&args, &[("RAFT_KV_DATA_DIR", "d")]),
            Ok(ClientIdentity::Member("d".into()))
        );
        let failure = plan(&args, &[("RAFT_KV_CERT_DIR", "f")]).unwrap_err();
        assert!(
            failure.message.contains(": --endpoints (or RAFT_KV_ENDPOINTS) not given"),
            "{failure}"
        );
    }
}

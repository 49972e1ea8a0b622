//! Joining a cluster. A host without a member asks a running member to add it under a new ID, as
//! production code does for a join and for a rejoin after losing the log. Nothing changes on its
//! disk before the cluster has agreed.

use std::time::Duration;

use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_store::Command;
use raft_kv_types::error::Error;
use raft_kv_types::{ConfChange, MemberKind, Role, TrustChange};
use rand::Rng;

use crate::HostId;
use crate::certificates::{JoinStep, PendingJoin, SimCertificate, SimCredentials};
use crate::cluster::{Cluster, ClusterEvent, ScheduledEvent};
use crate::scheduler::{pick, stream};

/// Timeout of a request to the contacted member.
const TIMEOUT: Duration = Duration::from_secs(7);
/// Pause before the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(700);

impl Cluster {
    /// Asks a running member to add a new member for the host. The host's old member is removed
    /// first.
    pub(crate) fn start_join(&mut self, host: HostId) {
        if self.hosts[host].member || self.joining.contains_key(&host) {
            return;
        }

        let contacts: Vec<HostId> = (0..self.hosts.len())
            .filter(|contact| {
                self.hosts[*contact].engine().is_some_and(|engine| !engine.members().is_empty())
            })
            .collect();
        let Some(contact) = pick(&mut self.streams.joins, &contacts) else {
            return self.scheduler.after(RETRY_DELAY, ScheduledEvent::Join(host));
        };

        let name = self.hosts[host].name.clone();
        let members = self.hosts[contact].engine().expect("the process runs").members();
        let member_id =
            members.iter().find(|member| member.record.name == name).map(|member| member.record.id);
        let (step, request) = match (member_id, self.trusted(contact)) {
            (Some(id), _) => (JoinStep::Remove, NodeRequest::Conf(ConfChange::Remove(id))),
            (None, Some(trusted)) => {
                let record = self.record(host);
                let certificate = SimCertificate::of(
                    trusted.issuing_root(),
                    record.id,
                    self.streams.trust.next_u64(),
                );
                let now = self.wall(contact);
                let node = certificate.record(Role::Manager, &record.name, now);
                let change = TrustChange::Issue { node: node.into(), renewal: false, now };
                let request = NodeRequest::from(Command::Trust(change));
                (JoinStep::Issue(record, certificate), request)
            }
            (None, None) => return self.scheduler.after(RETRY_DELAY, ScheduledEvent::Join(host)),
        };
        self.send_join_request(host, contact, step, request);
    }

    fn send_join_request(
        &mut self,
        host: HostId,
        contact: HostId,
        step: JoinStep,
        request: NodeRequest,
    ) {
        match self.ask(contact, request, TIMEOUT) {
            Some(ticket) => {
                self.joining.insert(host, PendingJoin { ticket, contact, step });
            }
            None => self.scheduler.after(RETRY_DELAY, ScheduledEvent::Join(host)),
        }
    }

    /// Handles a response if it belongs to a join. Returns whether it did.
    pub(crate) fn handle_join_response(
        &mut self,
        ticket: Ticket,
        result: &Result<NodeResponse, Error>,
    ) -> bool {
        let found = self.joining.iter().find(|(_, join)| join.ticket == ticket);
        let Some(host) = found.map(|(host, _)| *host) else { return false };
        let join = self.joining.remove(&host).expect("the join was just found");

        match (join.step, result) {
            (JoinStep::Issue(record, certificate), Ok(_)) => {
                // The certificate is recorded before the member is added, because other members may
                // dial a new member at once and must accept it.
                let trust_settings =
                    self.trust_settings(join.contact).expect("the contacted member has a state");
                let credentials = SimCredentials { certificate, trust_settings };
                let kind = self.is_replica(host).then_some(MemberKind::Replica);
                let request = NodeRequest::Conf(ConfChange::add(record.clone(), kind));
                self.send_join_request(
                    host,
                    join.contact,
                    JoinStep::Add(record, credentials),
                    request,
                );
            }
            (JoinStep::Add(_, credentials), Ok(_)) => self.complete_join(host, credentials),
            (JoinStep::Remove, Ok(_)) => {
                self.scheduler.after(Duration::from_millis(50), ScheduledEvent::Join(host))
            }
            (step, Err(_)) => {
                if let JoinStep::Add(record, _) = step {
                    // The certificate was never delivered, so its node is removed. If the member
                    // was added after all, this request is rejected.
                    let now = self.wall(join.contact);
                    self.request_trust_change(
                        join.contact,
                        TrustChange::NodeRemove { id: record.id, now },
                    );
                }
                self.scheduler.after(RETRY_DELAY, ScheduledEvent::Join(host));
            }
        }
        true
    }

    fn complete_join(&mut self, host: HostId, credentials: SimCredentials) {
        let id = credentials.certificate.node;
        let random = stream(self.seed, &format!("disk {host} {id}"));
        let cluster = self.id;
        let options = self.options.log;

        self.hosts[host].join(cluster, id, random, options);
        self.hosts[host].credentials = Some(credentials);
        self.host_by_id.insert(id, host);

        self.counts.joins += 1;
        self.trace.line(self.scheduler.now(), || format!("m{host} joins as {id}"));
        self.happened.push(ClusterEvent::Joined(host));
        let incarnation = self.hosts[host].incarnation;
        self.scheduler.after(Duration::from_millis(20), ScheduledEvent::Start(host, incarnation));
    }
}

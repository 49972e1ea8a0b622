//! Authentication on this member: identifying callers, issuing login tokens, and serving the
//! requests that read and change users and roles. Permissions are decided only by the store's
//! `auth` module.
//!
//! A read is authorized against the same view that serves it. A write is authorized twice: first
//! against the current state, so that a rejected write needs no log entry, and again when it is
//! applied.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::policy::{AuthorizeOn, RequestPolicy};
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_net::{ClientCertificate, ExternalRights};
use raft_kv_store::auth::{
    AccessRequest, AuthStatus, authorize, certificate_user, named_user, status, still_authorized,
    user,
};
use raft_kv_store::{Command, StateResult, StateView};
use raft_kv_types::error::{AuthRejection, Error, NotDone, Rejection};
use raft_kv_types::{
    AuthChange, AuthQuery, Caller, DeleteRequest, IssuedFor, KeyRange, PasswordHash, SealedSecret,
};
use zeroize::Zeroizing;

use super::audit::AuditLog;
use super::auth_token::{Claims, Token, sign};
use super::current_certificate::require_current_certificate;
use super::login_limiter::LoginLimiter;
use super::origin::RequestOrigin;
use super::reserved_keys;
use super::token_uses::{TokenInUse, TokenUses};
use crate::ca::data_keys::{TOKEN_KEY, new_token_key, password_of};
use crate::member::clock::now_millis;
use crate::member::context::Consistency;
use crate::member::context::MemberContext;

/// Maximum bcrypt cost of a stored password hash. It limits the time of one password check.
const MAX_BCRYPT_COST: u32 = 16;
/// Maximum length of a password, in bytes; bcrypt ignores the rest.
const MAX_PASSWORD_BYTES: usize = 72;
/// The bcrypt cost of new hashes. Each increment doubles the time that a check takes.
const BCRYPT_COST: u32 = 10;
/// The hash of a password that nobody knows. Checking it makes a login take as long for an unknown
/// user as for an existing user.
const DUMMY_PASSWORD_HASH: &str = "$2b$10$Wm4f9QOzUuQTnfWl7BvZUeTSGvFnS0xJ3uXAnSYlR1i3NdbCNGxxK";

/// Computes the bcrypt hash under which a user's password is stored. This takes about 50 ms, so do
/// not call it on an async thread.
///
/// # Errors
/// Returns [`Rejection::Invalid`] if the password is longer than 72 bytes.
pub fn hash_password(password: &str) -> Result<String, Rejection> {
    if password.len() > MAX_PASSWORD_BYTES {
        let why = format!("it is longer than {MAX_PASSWORD_BYTES} bytes, the maximum of bcrypt");
        return Err(Rejection::invalid("password", why));
    }

    Ok(bcrypt::hash(password, BCRYPT_COST)
        .expect("the cost is valid and random numbers are available"))
}

/// Checks that the text is a bcrypt hash with an acceptable cost.
pub(crate) fn check_hash(hash: &str) -> Result<(), Rejection> {
    // The format is `$2b$`, a two-digit cost, `$`, and 53 characters of salt and hash.
    let bytes = hash.as_bytes();
    let letter = |byte: &u8| byte.is_ascii_alphanumeric() || b"./".contains(byte);
    let cost = hash.get(4..6).and_then(|cost| cost.parse::<u32>().ok()).unwrap_or(0);
    let is_well_formed = bytes.len() == 60
        && bytes.starts_with(b"$2")
        && b"abxy".contains(&bytes[2])
        && bytes[3] == b'$'
        && bytes[6] == b'$'
        && bytes[7..].iter().all(letter);

    if !is_well_formed || !(4..=MAX_BCRYPT_COST).contains(&cost) {
        let why = format!("it is not a bcrypt hash with a cost from 4 to {MAX_BCRYPT_COST}");
        return Err(Rejection::invalid("password hash", why));
    }
    Ok(())
}

/// Authorizes the caller and then reads, using the same view for both.
pub(crate) fn read_authorized<R>(
    view: &dyn StateView,
    caller: &Caller,
    permission: &AccessRequest,
    consistency: Consistency,
    read: impl FnOnce() -> StateResult<R>,
) -> StateResult<R> {
    if let Err(rejection) = authorize(view, caller, permission)? {
        return Ok(Err(rejection));
    }

    if consistency == Consistency::Linearizable
        && let Err(rejection) = raft_kv_store::read::check_read(view)?
    {
        return Ok(Err(rejection));
    }

    read()
}

/// Identifies callers, and checks their permissions.
pub(crate) struct AccessControl {
    member: Arc<MemberContext>,
    audit: Arc<AuditLog>,
    logins: LoginLimiter,
    token_uses: TokenUses,
}

impl AccessControl {
    /// A login token expires once it has not been used for `token_ttl`.
    pub(crate) fn new(
        member: Arc<MemberContext>,
        audit: Arc<AuditLog>,
        token_ttl: Duration,
    ) -> Self {
        Self { member, audit, logins: LoginLimiter::new(), token_uses: TokenUses::new(token_ttl) }
    }

    /// Resolves a token to its user. Waits until this member knows the users and roles that the
    /// token depends on.
    pub(crate) async fn resolve_origin(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
    ) -> Result<RequestOrigin, Error> {
        let Caller::Bearer { token } = &origin.caller else {
            return Ok(origin.clone());
        };

        self.member.barrier(timeout).await?;
        let resolved = match self.bearer(token) {
            Ok(Some(Caller::Bearer { .. })) => Err(AuthRejection::InvalidToken.into()),
            Ok(known) => {
                Ok(RequestOrigin { caller: known.unwrap_or(Caller::Anonymous), ..origin.clone() })
            }
            Err(error) => Err(error),
        };
        resolved.inspect_err(|error| self.audit.invalid_token(origin, error))
    }

    /// Rejects a request that the caller's certificate or permissions do not allow. Requests that
    /// are authorized while they are served are let through. All protocols share this one check.
    pub(crate) async fn admit(
        &self,
        origin: &RequestOrigin,
        call: &Request,
        timeout: Duration,
    ) -> Result<(), Error> {
        let RequestPolicy { permission, authorize_on, current_certificate, .. } = call.policy();
        let caller = &origin.caller;
        if current_certificate {
            Box::pin(require_current_certificate(&self.member, origin, timeout)).await?;
        }

        // Only this process may write the reserved keys. Testing for a node is not enough, because
        // a client of the etcd API may have no certificate.
        let is_external = origin.node.is_some() || *caller != Caller::Internal;
        if is_external
            && let Request::Command { command, .. } = call
            && let Err(denied) = reserved_keys::check(command)
        {
            return Err(first_rejection(call, denied));
        }

        // A request that does not go through the log is not authorized a second time, so it must be
        // checked against an up-to-date state.
        let needs_current_state = authorize_on == AuthorizeOn::UpToDate;
        if needs_current_state && let Some(node) = origin.cluster_node(self.member.me) {
            self.member.barrier(timeout).await?;
            self.member.read(|view| raft_kv_store::read::check_node(view, node))??;
        }

        let needs_no_permission = caller.is_unrestricted() || permission == AccessRequest::Open;
        if needs_no_permission || authorize_on == AuthorizeOn::Served {
            return Ok(());
        }
        if needs_current_state {
            self.member.barrier(timeout).await?;
        }

        // Cluster administration and workers' leases are protected even while authentication is
        // disabled.
        let is_protected =
            permission.is_privileged() || matches!(permission, AccessRequest::LeaseRenewal(_));
        if !self.member.runtime.auth_enabled() && !is_protected {
            return Ok(());
        }

        let verdict = self.member.read(|view| match call {
            // A stream of lease renewals may last for hours, and unrelated changes to users and
            // roles must not close it.
            Request::LeaseKeepAlive(_) => still_authorized(view, caller, &permission),
            _ => authorize(view, caller, &permission),
        })?;
        verdict.map_err(|denied| first_rejection(call, denied))
    }

    /// Checks a permission against this member's current users and roles.
    fn check_now(&self, caller: &Caller, access: &AccessRequest) -> Result<(), Error> {
        Ok(self.member.read(|view| still_authorized(view, caller, access))??)
    }

    /// Rejects a watch if the caller may not read the keys now.
    pub(crate) fn may_watch(&self, caller: &Caller, range: &KeyRange) -> Result<(), Error> {
        let caller = match caller {
            Caller::Bearer { token } => &self.bearer(token)?.unwrap_or(Caller::Anonymous),
            known => known,
        };
        self.check_now(caller, &AccessRequest::Watch(range))
    }

    /// Rejects a caller that has not identified a user while authentication is enabled.
    pub(crate) fn check_login(&self, caller: &Caller) -> Result<(), Error> {
        self.check_now(caller, &AccessRequest::Named)
    }

    /// Rejects further parts of a read if the caller may no longer read the keys.
    pub(crate) fn still_may_read(&self, caller: &Caller, range: &KeyRange) -> Result<(), Error> {
        if caller.is_unrestricted() || !self.member.runtime.auth_enabled() {
            return Ok(());
        }
        self.check_now(caller, &AccessRequest::Range(range))
    }

    /// Rejects a caller that may not write these keys now.
    pub(crate) fn may_write(&self, caller: &Caller, range: &KeyRange) -> Result<(), Error> {
        let delete = Command::Delete(DeleteRequest::new(range.clone()));
        self.check_now(caller, &AccessRequest::Command(&delete))
    }

    /// Rejects a caller that may not change the tasks and the state of an orchestrator.
    pub(crate) async fn may_orchestrate(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
    ) -> Result<(), Error> {
        let caller = self.resolve_origin(origin, timeout).await?.caller;
        self.check_now(&caller, &AccessRequest::Orchestration)
    }

    /// Rejects a caller that is not an administrator. Does not wait for other members, so it works
    /// without a leader.
    pub(crate) async fn may_manage(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
    ) -> Result<(), Error> {
        let caller = self.resolve_origin(origin, timeout).await?.caller;
        self.check_now(&caller, &AccessRequest::Admin)
    }

    /// Checks in advance that the caller is an administrator, and so may send `request`. A failure
    /// appears in the audit log as a rejected request.
    pub(crate) async fn may_send(
        &self,
        origin: &RequestOrigin,
        request: &Request,
        timeout: Duration,
    ) -> Result<(), Error> {
        let origin = self.resolve_origin(origin, timeout).await?;
        let checked = self.may_manage(&origin, timeout).await;
        if checked.is_err() {
            self.audit.begin(&origin, request).end(&checked);
        }
        checked
    }

    /// Encrypts the secrets in a change, so that the log contains no plaintext.
    fn seal_secrets(&self, change: &mut AuthChange) -> Result<(), Rejection> {
        match change {
            AuthChange::Enable { token_key } => {
                *token_key = self.member.keyring.seal(TOKEN_KEY, new_token_key().as_ref());
            }
            AuthChange::UserAdd { name, password }
            | AuthChange::UserPassword { name, password } => match password {
                Some(PasswordHash::Clear(hash)) => {
                    check_hash(hash)?;
                    let sealed = self.member.keyring.seal(&password_of(name), hash.as_bytes());
                    *password = Some(PasswordHash::Sealed(sealed));
                }
                Some(PasswordHash::Sealed(_)) => {
                    return Err(Rejection::invalid(
                        "password hash",
                        "it must not be encrypted by the client",
                    ));
                }
                None => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// Decrypts the password hash in a user's record.
    fn decrypt_password_hash(
        &self,
        name: &str,
        sealed: Option<SealedSecret>,
    ) -> Result<Option<String>, Error> {
        let Some(sealed) = sealed else { return Ok(None) };
        let hash = self.member.keyring.open(&password_of(name), &sealed)?;
        let damaged =
            |_| Rejection::invalid("password", "the stored hash is damaged; set a new password");
        Ok(Some(String::from_utf8(hash).map_err(damaged)?))
    }

    /// The key that signs tokens.
    fn token_key(&self, status: &AuthStatus) -> Result<Vec<u8>, Error> {
        Ok(self.member.keyring.open(TOKEN_KEY, &status.token_key)?)
    }

    /// Waits until this member can sign login tokens. After a purge, that requires the next data
    /// key.
    async fn wait_for_token_key(&self, timeout: Duration) -> Result<(), Error> {
        let mut changes = self.member.runtime.trust_changes();
        let deadline = tokio::time::Instant::now() + timeout;
        let lacks_key = |status: AuthStatus| status.enabled && status.token_key.0.is_empty();

        while lacks_key(self.member.read(status)?) {
            if !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(Error::NotDone(NotDone::Busy));
            }
        }
        Ok(())
    }

    /// Changes users, roles or permissions.
    pub(crate) async fn change_auth(
        &self,
        origin: &RequestOrigin,
        mut change: AuthChange,
        timeout: Duration,
    ) -> ServiceResult {
        // A remaining member's old key is still accepted during the rotation, and an attacker may
        // have copied it.
        if self.member.read(raft_kv_store::read::trusted)?.trusts_stolen_root() {
            let why = "users and roles can't be changed while a stolen root is being replaced; \
                       wait for that with `raft-kv ca status --watch`, and try again";
            return Err(Rejection::invalid("request", why).into());
        }

        self.seal_secrets(&mut change)?;
        let (header, _) = origin.propose(&self.member, Command::Auth(change), timeout).await?;
        Ok((header, Response::Done))
    }

    /// Reads users, roles or permissions.
    pub(crate) async fn query_auth(&self, query: AuthQuery, timeout: Duration) -> ServiceResult {
        self.member.barrier(timeout).await?;
        let view = self.member.read(|view| raft_kv_store::auth::query(view, &query))??;
        Ok((self.member.current_header()?, Response::Auth(view)))
    }

    /// Checks a password and returns a login token, which all members accept immediately.
    pub(crate) async fn authenticate(
        &self,
        origin: &RequestOrigin,
        name: String,
        password: String,
        timeout: Duration,
    ) -> ServiceResult {
        self.member.barrier(timeout).await?;
        self.wait_for_token_key(timeout).await?;
        let (status, user) = self.member.read(|view| Ok((status(view)?, user(view, &name)?)))?;
        if !status.enabled {
            return Err(AuthRejection::NotEnabled.into());
        }

        let password_revision = user.as_ref().map_or(0, |user| user.password_revision);
        let hash =
            self.decrypt_password_hash(&name, user.and_then(|user| user.usable_password()))?;
        let guess = Zeroizing::new(format!("{hash:?} {password}"));
        let is_correct = move || {
            let has_password = hash.is_some();
            let hash = hash.as_deref().unwrap_or(DUMMY_PASSWORD_HASH);
            bcrypt::verify(password, hash).unwrap_or(false) && has_password
        };
        let sender = (origin.node, origin.source());
        let timeout = origin.queue_timeout(timeout);
        if !self.logins.check(sender, &name, guess.as_bytes(), timeout, is_correct).await? {
            return Err(AuthRejection::Failed.into());
        }

        // If the password has changed in the meantime, the token is already invalid.
        let claims = Claims {
            user: name,
            password_revision,
            revision: status.revision,
            key: status.token_key.key().unwrap_or_default(),
            created: now_millis(),
        };
        let token = sign(&self.token_key(&status)?, &claims);
        Ok((self.member.current_header()?, Response::Token(token.into())))
    }

    /// Identifies an external caller: by its token if it sent one, otherwise by its certificate.
    /// Tokens are ignored while authentication is disabled.
    ///
    /// # Errors
    /// Returns [`AuthRejection::InvalidToken`] if the token is malformed, forged or expired.
    pub(crate) fn caller(
        &self,
        token: Option<&str>,
        certificate: Option<&ClientCertificate>,
    ) -> Result<Caller, Error> {
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            let user = self.bearer(without_scheme(token));
            if let Err(error) = &user {
                self.audit
                    .invalid_token(&RequestOrigin::new(Caller::Anonymous, certificate), error);
            }
            if let Some(caller) = user? {
                return Ok(caller);
            }
        }
        certificate.map_or(Ok(Caller::Anonymous), |certificate| self.owner_of(certificate))
    }

    /// Returns the caller that a certificate represents. If the cluster issued the certificate, its
    /// rights come only from the node's record, not from the name in the certificate. For a
    /// certificate from the client CA, the listener's policy decides.
    fn owner_of(&self, certificate: &ClientCertificate) -> Result<Caller, Error> {
        if let Some(name) = certificate.common_name() {
            let has_user = self.member.runtime.auth_enabled() && !name.is_empty();
            return match certificate.rights() {
                ExternalRights::Limited if has_user => {
                    self.member.read(|view| named_user(view, name))
                }
                ExternalRights::Limited => Ok(Caller::Anonymous),
                ExternalRights::Etcd { name_is_user: true } if has_user => Ok(Caller::User {
                    name: name.to_string(),
                    revision: self.member.read(status)?.revision,
                }),
                ExternalRights::Etcd { .. } => Ok(Caller::EtcdClient),
            };
        }

        let identity = certificate.identity();
        if identity.role.is_member() {
            return Ok(Caller::Internal);
        }

        // The rights of a certificate never change, so they are read once for each connection.
        let issued_for = match certificate.issued_for().get() {
            Some(known) => known,
            None => match self.member.read(|view| raft_kv_store::read::node(view, identity.node)) {
                Ok(Some(record)) => certificate.issued_for().get_or_init(|| record.issued_for),
                // This member does not have the record yet.
                Ok(None) | Err(Error::NotDone(NotDone::NoState)) => return Ok(Caller::Anonymous),
                Err(error) => return Err(error),
            },
        };

        match issued_for {
            IssuedFor::Administrator => Ok(Caller::Administrator),
            IssuedFor::Orchestrator => Ok(Caller::Orchestrator),
            IssuedFor::User { name, created } if self.member.runtime.auth_enabled() => {
                self.member.read(|view| certificate_user(view, name, *created))
            }
            IssuedFor::Anyone | IssuedFor::User { .. } => Ok(Caller::Anonymous),
        }
    }

    /// The user that a token was issued to; `None` while authentication is disabled.
    fn bearer(&self, text: &str) -> Result<Option<Caller>, Error> {
        let invalid = || Error::from(AuthRejection::InvalidToken);
        let token = Token::read(text);
        let claims = token.as_ref().map(|token| &token.claims);
        let (status, stored_user) = self.member.read(|view| {
            let status: AuthStatus = status(view)?;
            let stored_user = match claims {
                Some(claims) if status.enabled => user(view, &claims.user)?,
                _ => None,
            };
            Ok((status, stored_user))
        })?;

        let key = status.token_key.key().unwrap_or_default();
        if claims.is_some_and(|claims| claims.revision > status.revision || claims.key > key) {
            // The token may depend on changes of users or keys that this member has not applied
            // yet.
            return Ok(Some(Caller::Bearer { token: text.to_owned() }));
        }
        if !status.enabled {
            return Ok(None);
        }

        let token = token.ok_or_else(invalid)?;
        // Changing the password invalidates the tokens that were issued for the old password.
        let has_same_password = stored_user.is_some_and(|user| {
            user.password.is_some() && user.password_revision == token.claims.password_revision
        });
        if !has_same_password || self.use_token(&token, &status)?.is_none() {
            return Err(invalid());
        }
        Ok(Some(Caller::User { name: token.claims.user, revision: status.revision }))
    }

    /// Keeps a token from expiring. Returns `None` if the token has already expired, or was not
    /// issued by this cluster.
    pub(crate) fn keep_token(&self, text: &str) -> Option<TokenInUse> {
        let token = Token::read(without_scheme(text))?;
        self.use_token(&token, &self.member.read(status).ok()?).ok()?
    }

    fn use_token(&self, token: &Token, status: &AuthStatus) -> Result<Option<TokenInUse>, Error> {
        let is_signed =
            !status.token_key.0.is_empty() && token.is_signed_with(&self.token_key(status)?);
        Ok(is_signed.then(|| self.token_uses.begin(&token.claims, now_millis())).flatten())
    }
}

/// Chooses the error for a request that lacks permission. As in etcd, invalid arguments take
/// precedence.
fn first_rejection(call: &Request, denied: Rejection) -> Error {
    if let Request::Command { command, .. } = call
        && let Err(invalid) = raft_kv_store::validate(command)
    {
        return invalid.into();
    }
    denied.into()
}

/// Extracts the token from the value of an `Authorization` header.
fn without_scheme(text: &str) -> &str {
    text.strip_prefix("Bearer ").unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_users_cost_as_much_as_known_ones() {
        let hash = hash_password("secret").unwrap();
        assert!(bcrypt::verify("secret", &hash).unwrap());
        assert!(!bcrypt::verify("Secret", &hash).unwrap());

        let parts = |hash: &str| hash.parse::<bcrypt::HashParts>().unwrap().get_cost();
        assert_eq!(parts(&hash), parts(DUMMY_PASSWORD_HASH));
        // bcrypt reads the whole hash, so the check takes the full time.
        assert!(!bcrypt::verify("secret", DUMMY_PASSWORD_HASH).unwrap());

        check_hash(&hash).unwrap();
        let dear = hash.replace("$10$", "$31$");
        for bad in ["", "secret", &hash[1..], &hash.replace("$10$", "$xx$"), &dear] {
            assert!(check_hash(bad).is_err(), "{bad}");
        }

        let change = AuthChange::UserAdd { name: "u".into(), password: Some(hash.into()) };
        assert!(
            raft_kv_store::validate(&Command::Auth(change)).is_err(),
            "the log never contains a hash in plaintext"
        );

        assert!(hash_password(&"x".repeat(MAX_PASSWORD_BYTES)).is_ok());
        assert!(hash_password(&"x".repeat(MAX_PASSWORD_BYTES + 1)).is_err());
    }
}

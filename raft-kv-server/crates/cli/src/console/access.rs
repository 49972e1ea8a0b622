//! Access control for the console. Every user of the machine can reach its port, and so can every
//! website that is open in their browsers. None of them may be able to read a page or submit a
//! form.
//!
//! The printed address contains a single-use secret, which is exchanged for a cookie. Browsers send
//! a cookie to all ports of a host, so the cookie is restricted to a random path under which all
//! pages are served.

use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use http::header::{self, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{HeaderMap, Method, StatusCode};
use tokio::sync::watch;

use super::context::Fields;

const COOKIE: &str = "raft-kv-console";
const NOT_LOGGED_IN: &str =
    "open the newest address that `raft-kv console` has printed; each one works once\n";
/// With these headers, nothing is loaded from other sites, and other sites can neither embed a page
/// nor learn its address.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src \
         data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::REFERRER_POLICY, "same-origin"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The secrets of one run of the console.
pub struct Access {
    read_only: bool,
    path: String,
    session: String,
    /// The secret for the next login.
    secret: watch::Sender<String>,
}

fn random_text() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn is_same(given: &str, secret: &str) -> bool {
    verify_slices_are_equal(given.as_bytes(), secret.as_bytes()).is_ok()
}

fn forbidden(why: &'static str) -> Response {
    (StatusCode::FORBIDDEN, why).into_response()
}

impl Access {
    pub fn new(read_only: bool) -> Self {
        let path = format!("/{}", random_text());
        let secret = watch::Sender::new(random_text());
        Self { read_only, path, session: random_text(), secret }
    }

    /// The secret for the next login. It changes after each login.
    pub fn secrets(&self) -> watch::Receiver<String> {
        self.secret.subscribe()
    }

    /// Serves `pages` only to browsers that have logged in.
    pub fn protect(self, pages: Router) -> Router {
        let access = Arc::new(self);
        Router::new()
            .route("/", get(log_in).with_state(access.clone()))
            .nest(&access.path, pages.layer(from_fn_with_state(access.clone(), check_session)))
            .fallback(async || forbidden(NOT_LOGGED_IN))
            .layer(axum::middleware::from_fn(check_site))
    }
}

async fn log_in(State(access): State<Arc<Access>>, fields: Fields) -> Response {
    let replace = |secret: &mut String| {
        let is_valid = is_same(fields.text("secret"), secret);
        if is_valid {
            *secret = random_text();
        }
        is_valid
    };

    if !access.secret.send_if_modified(replace) {
        return forbidden(NOT_LOGGED_IN);
    }

    // With `Strict`, the cookie would be missing after a click on the address in a web terminal.
    let cookie =
        format!("{COOKIE}={}; Path={}; HttpOnly; SameSite=Lax", access.session, access.path);
    ([(header::SET_COOKIE, cookie)], Redirect::to(&format!("{}/cluster", access.path)))
        .into_response()
}

async fn check_session(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    let cookies =
        request.headers().get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies =
        cookies.flat_map(|line| line.split("; ")).filter_map(|cookie| cookie.split_once('='));

    if !cookies.any(|(name, value)| name == COOKIE && is_same(value, &access.session)) {
        return forbidden(NOT_LOGGED_IN);
    }
    if access.read_only && request.method() != Method::GET {
        return forbidden("this console was started with --read-only\n");
    }
    next.run(request).await
}

/// Whether a request is addressed to this machine and, if it has an origin, comes from one of the
/// console's pages. A form submission must have an origin. The port is not checked, because an SSH
/// tunnel may use a different port.
fn is_from_console(method: &Method, headers: &HeaderMap) -> bool {
    let text =
        |name| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or_default());
    let Some(Ok(host)) = text(header::HOST).map(str::parse::<Authority>) else { return false };
    ["127.0.0.1", "localhost", "[::1]"].contains(&host.host())
        && text(header::ORIGIN)
            .map_or(method == Method::GET, |origin| origin == format!("http://{host}"))
}

async fn check_site(request: Request, next: Next) -> Response {
    let mut response = if is_from_console(request.method(), request.headers()) {
        next.run(request).await
    } else {
        forbidden("the console only serves its own pages, at 127.0.0.1 or localhost\n")
    };

    response
        .headers_mut()
        .extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tower::ServiceExt;

    use super::*;

    const HOST: (&str, &str) = ("host", "127.0.0.1:7");
    const ORIGIN: (&str, &str) = ("origin", "http://127.0.0.1:7");

    async fn send(console: &Router, method: &str, uri: &str, headers: &[(&str, &str)]) -> Response {
        let request = Request::builder().method(method).uri(uri);
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        console.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }

    /// A console, the address of its only page, and the cookie.
    async fn logged_in(read_only: bool) -> (Router, String, String) {
        let access = Access::new(read_only);
        let login = format!("/?secret={}", *access.secrets().borrow());
        let console =
            access.protect(Router::new().route("/cluster", get(async || ()).post(async || ())));
        for (uri, host) in [("/", HOST), ("/?secret=0", HOST), (&login, ("host", "example.com:7"))]
        {
            assert_eq!(send(&console, "GET", uri, &[host]).await.status(), 403, "{uri}");
        }
        let response = send(&console, "GET", &login, &[HOST]).await;
        assert_eq!(
            send(&console, "GET", &login, &[HOST]).await.status(),
            403,
            "the secret works once"
        );
        let text =
            |name| response.headers()[name].to_str().unwrap().split(';').next().unwrap().to_owned();
        (console, text("location"), text("set-cookie"))
    }

    #[tokio::test]
    async fn only_its_own_pages_can_use_the_console() {
        let (console, page, cookie) = logged_in(false).await;
        let cookie = ("cookie", cookie.as_str());
        for (method, headers, expect) in [
            ("GET", &[HOST, cookie][..], 200),
            ("GET", &[("host", "localhost:8"), cookie], 200),
            ("POST", &[HOST, cookie, ORIGIN], 200),
            ("GET", &[HOST], 403),
            ("GET", &[HOST, ("cookie", "raft-kv-console=")], 403),
            // A name that an attacker has pointed to this machine.
            ("GET", &[("host", "127.0.0.1.example.com:7"), cookie], 403),
            ("POST", &[HOST, cookie], 403),
            ("POST", &[HOST, cookie, ("origin", "http://127.0.0.1:8")], 403),
            ("POST", &[HOST, cookie, ("origin", "null")], 403),
        ] {
            assert_eq!(
                send(&console, method, &page, headers).await.status(),
                expect,
                "{method} {headers:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_read_only_console_accepts_no_form() {
        let (console, page, cookie) = logged_in(true).await;
        let headers = [HOST, ORIGIN, ("cookie", &cookie)];
        assert_eq!(send(&console, "GET", &page, &headers).await.status(), 200);
        assert_eq!(send(&console, "POST", &page, &headers).await.status(), 403);
    }
}

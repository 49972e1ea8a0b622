//! Errors in the format of etcd's gateway: an HTTP status, and a JSON body with the gRPC code and
//! message.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde::Serialize;
use tonic::{Code, Status};

use crate::api::status::shortened;

/// The body of an error response. Since version 3.6 etcd sends only `code` and `message`. Patroni
/// and other clients also read `error`.
#[derive(Serialize)]
struct Plain<'a> {
    error: &'a str,
    message: &'a str,
    code: i32,
}

#[derive(Serialize)]
struct InStream<'a> {
    error: StreamError<'a>,
}

/// An error in a stream. Since version 3.6 etcd sends only `code` and `message`; Patroni reads
/// `grpc_code` and `http_code`.
#[derive(Serialize)]
struct StreamError<'a> {
    code: i32,
    grpc_code: i32,
    http_code: u16,
    message: &'a str,
    http_status: &'a str,
}

/// The HTTP status for a gRPC code, as in grpc-gateway's `HTTPStatusFromCode`.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's "Client Closed Request", which has no standard name.
        Code::Cancelled => StatusCode::from_u16(499).expect("the status is valid"),
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The response for a rejected request.
pub fn plain(status: &Status) -> Response {
    let error = &shortened(status.message());
    let code = status.code() as i32;
    let body =
        serde_json::to_vec(&Plain { error, message: error, code }).expect("texts and a number");
    json(http_status(status.code()), Body::from(body))
}

/// The last line of a stream that failed.
pub fn in_stream(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let error = StreamError {
        code: status.code() as i32,
        grpc_code: status.code() as i32,
        http_code: http.as_u16(),
        message: &shortened(status.message()),
        http_status: http.canonical_reason().unwrap_or_default(),
    };
    serde_json::to_vec(&InStream { error }).expect("texts and numbers")
}

/// A response with a JSON body.
pub fn json(status: StatusCode, body: Body) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// The response for an unknown path.
pub async fn not_found() -> Response {
    plain(&Status::not_found("Not Found"))
}

/// The response for a method other than POST.
pub async fn wrong_method() -> Response {
    plain(&Status::unimplemented("Method Not Allowed"))
}

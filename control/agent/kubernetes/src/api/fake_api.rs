//! An API server in a closure, for tests.

use std::convert::Infallible;

use http::{Request, Response};
use kube::{Client, client::Body};
use serde_json::json;

/// A client whose requests `answer` serves, by path and query. With a code of failure, the text is the message.
pub(crate) fn client(answer: impl Fn(&str) -> (u16, String) + Send + 'static) -> Client {
    by_request(move |request| answer(&request.uri().to_string()))
}

/// A client whose `answer` sees the whole request.
pub(crate) fn by_request(
    answer: impl Fn(&Request<Body>) -> (u16, String) + Send + 'static,
) -> Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let (code, text) = answer(&request);
        let body = match code {
            200 => text,
            _ => json!({ "kind": "Status", "status": "Failure", "code": code, "message": text })
                .to_string(),
        };
        let response = Response::builder()
            .status(code)
            .body(Body::from(body.into_bytes()));
        std::future::ready(Ok::<_, Infallible>(response.unwrap()))
    });
    Client::new(service, "default")
}

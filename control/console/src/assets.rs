//! The console's static files.

use std::{fmt, io::Read};

use axum::{
    Router,
    http::{
        HeaderMap, HeaderName, Method, StatusCode,
        header::{
            ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG,
            IF_NONE_MATCH, VARY,
        },
        request::Parts,
    },
    response::{IntoResponse, Redirect, Response},
    routing::{MethodRouter, get},
};
use flate2::read::GzDecoder;

use crate::session::{Denied, digest};

/// The path of the first page.
pub const HOME: &str = "/ui/";

/// The files of `dist/`, compressed by gzip. The binary embeds them, so that a new page rebuilds no other crate.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Assets {
    pub index: &'static [u8],
    pub script: &'static [u8],
    pub style: &'static [u8],
    pub icon: &'static [u8],
}

impl fmt::Debug for Assets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assets").finish_non_exhaustive()
    }
}

impl Assets {
    /// The routes below `/ui`. Any other path there is a view, which the page itself resolves.
    pub fn routes(self) -> Router {
        let index = file(self.index, "text/html; charset=utf-8");
        Router::new()
            .route(
                "/ui/console.js",
                file(self.script, "text/javascript; charset=utf-8"),
            )
            .route(
                "/ui/console.css",
                file(self.style, "text/css; charset=utf-8"),
            )
            .route("/ui/icon.svg", file(self.icon, "image/svg+xml"))
            .route("/ui", index.clone())
            .route(HOME, index.clone())
            .route("/ui/{*view}", index)
    }
}

/// The redirect to [`HOME`], if the request is a browser's for `/`.
pub fn redirect_from_root(request: &Parts) -> Option<Response> {
    let is_root = request.method == Method::GET && request.uri.path() == "/";
    (is_root && mentions(&request.headers, ACCEPT, "text/html"))
        .then(|| Redirect::to(HOME).into_response())
}

fn mentions(headers: &HeaderMap, name: HeaderName, part: &str) -> bool {
    let mut values = headers.get_all(name).iter();
    values.any(|value| value.to_str().is_ok_and(|text| text.contains(part)))
}

fn file(gzip: &'static [u8], content_type: &'static str) -> MethodRouter {
    let hash = digest(gzip);
    get(move |request: HeaderMap| async move {
        // Weak, because both encodings share it.
        let etag = format!("W/\"{hash}\"");
        let headers = [
            (CONTENT_TYPE, content_type),
            (CACHE_CONTROL, "no-cache"),
            (VARY, "accept-encoding"),
            (ETAG, etag.as_str()),
        ];
        if mentions(&request, IF_NONE_MATCH, &hash) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        if mentions(&request, ACCEPT_ENCODING, "gzip") {
            return (headers, [(CONTENT_ENCODING, "gzip")], gzip).into_response();
        }
        let mut plain = Vec::new();
        match GzDecoder::new(gzip).read_to_end(&mut plain) {
            Ok(_) => (headers, plain).into_response(),
            Err(error) => {
                let error = format!("failed to decompress the embedded file: {error}");
                Denied::new(StatusCode::INTERNAL_SERVER_ERROR, error).into_response()
            }
        }
    })
}
